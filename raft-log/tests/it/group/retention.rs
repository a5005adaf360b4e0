//! Tests of a log that keeps entries for a reader.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_raft_log::{
    App, Committed, Group, Retention, RetentionSource, Role, SnapshotInfo, SnapshotTask,
};

use crate::common::cluster::*;
use crate::common::*;

/// An app with a reader that never advances.
struct StuckReader(ListApp);

impl App for StuckReader {
    async fn apply(&mut self, entries: Vec<Committed>) -> io::Result<()> {
        self.0.apply(entries).await
    }

    async fn begin_snapshot(&mut self, path: PathBuf) -> io::Result<SnapshotTask> {
        self.0.begin_snapshot(path).await
    }

    async fn install_snapshot(&mut self, snapshot: SnapshotInfo) -> io::Result<()> {
        self.0.install_snapshot(snapshot).await
    }

    fn retention_source(&self) -> Option<RetentionSource> {
        Some(Arc::new(|_| {
            let (after, undoable) = (Some(0), Vec::new());
            Box::pin(std::future::ready(Some(Retention { after, undoable })))
        }))
    }
}

#[test]
fn retained_entries_are_bounded_and_cause_no_additional_snapshots() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let (server, door) = cluster.serve(0).await;
        let disk = Arc::new(cluster.disk.clone());
        let app = ListApp {
            list: Arc::default(),
            disk: disk.clone(),
        };
        let list = app.list.clone();
        let mut config = config(0, Role::Data);
        steady(&mut config);
        config.segment_bytes = 16 << 10;
        let group = Group::start(config, disk, StuckReader(app), &server).await;
        let a = Node {
            group: group.unwrap(),
            server,
            door,
            list,
        };
        a.begin_shard().await;
        let snapshot = || a.group.status().snapshot;
        a.write_many(20, 4000).await;
        a.group.set_log_bytes_max(64 << 10);
        until("a snapshot", LONG, || snapshot().is_some()).await;
        let first = snapshot();

        assert!(a.write("little").await);
        // The log size is checked five times per second.
        tokio::time::sleep(Duration::from_millis(700)).await;
        assert_eq!(snapshot(), first);
        a.write_many(25, 4001).await;
        until("another snapshot", LONG, || snapshot() > first).await;
        assert!(a.group.status().purged <= Some(0));

        a.write_many(60, 4002).await;
        until("the log is about four times its target size", LONG, || {
            (200 << 10..300 << 10).contains(&a.group.status().log_bytes)
        })
        .await;
        a.stop().await;
    });
}
