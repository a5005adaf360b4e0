//! Tests of group startup: first start, restart and failed start.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{
    App, ChangeError, Committed, Condition, Group, NoApp, Role, SnapshotInfo, SnapshotTask,
    StartError,
};

use crate::common::cluster::*;
use crate::common::*;

#[test]
fn single_node_writes_restarts_and_continues() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.start(0, Role::Data).await;
        assert!(!a.group.is_initialized());
        a.group.initialize().await.unwrap();
        until("a leads", LONG, || a.leadership().is_some()).await;
        assert!(matches!(
            a.group.initialize().await,
            Err(ChangeError::Refused(_))
        ));
        for i in 0..10 {
            assert!(a.write(&format!("x{i}")).await);
        }
        let leadership = a.leadership().unwrap();
        assert!(a.group.lease_valid(leadership));
        let all = a
            .group
            .read_committed(0, a.applied_end(), 1 << 20)
            .await
            .unwrap();
        let own = all.iter().filter(|e| leadership.proposed(id(0), e)).count();
        assert_eq!(own, 10);
        a.stop().await;
        let a = cluster.start(0, Role::Data).await;
        assert!(a.group.is_initialized());
        until("a leads again", LONG, || a.leadership().is_some()).await;
        assert_eq!(
            a.items().len(),
            10,
            "all is applied before the leadership is announced"
        );
        assert!(a.write("y").await);
        a.stop().await;
    });
}

/// An app that fails to load any snapshot.
struct Unloadable(ListApp);

impl App for Unloadable {
    async fn apply(&mut self, entries: Vec<Committed>) -> io::Result<()> {
        self.0.apply(entries).await
    }

    async fn begin_snapshot(&mut self, path: PathBuf) -> io::Result<SnapshotTask> {
        self.0.begin_snapshot(path).await
    }

    async fn install_snapshot(&mut self, _snapshot: SnapshotInfo) -> io::Result<()> {
        Err(io::Error::other("unreadable"))
    }
}

/// A start that fails to load its snapshot must release the directory lock, so that an immediate
/// retry does not find the directory locked.
#[test]
fn failed_start_releases_the_directory_lock() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        assert!(a.write("x").await);
        a.group.request_snapshot();
        until("there is a snapshot", LONG, || {
            a.group.latest_snapshot().is_some()
        })
        .await;
        a.stop().await;

        let (server, door) = cluster.serve(0).await;
        for _ in 0..20 {
            let disk: Arc<MemDisk> = Arc::new(cluster.disk.clone());
            let app = Unloadable(ListApp {
                list: Arc::default(),
                disk: disk.clone(),
            });
            let started = Group::start(config(0, Role::Data), disk, app, &server).await;
            assert!(started.is_err(), "the snapshot was not needed");
            assert!(!matches!(started, Err(StartError::InUse { .. })));
        }
        door.0.abort();
        let _ = door.0.await;
        server.stop().await;
        let a = cluster.start(0, Role::Data).await;
        assert_eq!(a.items(), ["x"]);
        a.stop().await;
    });
}

/// A start that fails on a damaged file other than a snapshot must also release the directory lock.
#[test]
fn start_with_a_damaged_file_releases_the_directory_lock() {
    run(async {
        let cluster = Cluster::new(|_| {});
        cluster.one().await.stop().await;
        for lives in ["/node0/lives", "/node0/lives.copy"] {
            cluster
                .disk
                .set_content(Path::new(lives), b"nothing".to_vec());
        }
        let (server, door) = cluster.serve(0).await;
        for _ in 0..20 {
            let disk: Arc<MemDisk> = Arc::new(cluster.disk.clone());
            let started = Group::start(config(0, Role::Data), disk, NoApp, &server).await;
            assert!(matches!(started, Err(StartError::Corrupt { .. })));
        }
        door.0.abort();
        let _ = door.0.await;
        server.stop().await;
    });
}

/// A restarted voter must vote and store entries while it loads its snapshot and replays its log.
#[test]
fn restarted_node_completes_a_quorum_while_it_loads() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        assert!(a.write("in the snapshot").await);
        until("b has it", LONG, || b.items().len() == 1).await;
        b.group.request_snapshot();
        until("a snapshot", LONG, || b.group.latest_snapshot().is_some()).await;
        // The latest membership is only in the log.
        let c = cluster.join(2, Role::Witness).await;
        assert!(a.write("in the log").await);
        until("b has both", LONG, || b.items().len() == 2).await;
        for node in [b, c, a] {
            node.stop().await;
        }

        let (server, door) = cluster.serve(1).await;
        let disk: Arc<MemDisk> = Arc::new(cluster.disk.clone());
        let app = ListApp {
            list: Arc::default(),
            disk: disk.clone(),
        };
        let list = app.list.clone();
        list.lock().unwrap().is_loading = true;
        let meanwhile = async {
            let a = cluster.start(0, Role::Data).await;
            until("b elects a", LONG, || a.leadership().is_some()).await;
            assert!(a.write("during the load").await);
            let status = server.group(&SHARD).unwrap().status();
            assert_eq!(
                (status.condition, status.applied),
                (Condition::Loading, None)
            );
            assert_eq!(status.members.iter().filter(|it| it.voter).count(), 3);
            list.lock().unwrap().is_loading = false;
            a
        };
        let starting = Group::start(config(1, Role::Data), disk, app, &server);
        let (group, a) = tokio::join!(starting, meanwhile);
        let b = Node {
            group: group.unwrap(),
            server,
            door,
            list,
        };
        until("b has everything", LONG, || b.items() == a.items()).await;
        a.stop().await;
        b.stop().await;

        // A group that is already voting must stop if its load fails.
        let (server, _door) = cluster.serve(1).await;
        for _ in 0..2 {
            let disk: Arc<MemDisk> = Arc::new(cluster.disk.clone());
            let app = Unloadable(ListApp {
                list: Arc::default(),
                disk: disk.clone(),
            });
            let started = Group::start(config(1, Role::Data), disk, app, &server).await;
            assert!(started.is_err_and(|error| error.to_string().contains("unreadable")));
            assert!(server.group(&SHARD).is_none());
        }
    });
}

#[test]
fn a_lease_margin_over_half_the_election_timeout_is_rejected() {
    run(async {
        let cluster = Cluster::new(|config| config.lease_margin = config.election_max * 3 / 4);
        let started = cluster.try_start(0, Role::Data).await;
        assert!(matches!(started, Err(StartError::Config(_))));
    });
}

/// An idle append stream that outlives its group would keep the log's files open.
#[test]
fn stopped_leader_releases_its_disk() {
    run(async {
        let cluster = Cluster::new(steady);
        let (server, _door) = cluster.serve(0).await;
        let (mut config, disk) = (config(0, Role::Data), Arc::new(MemDisk::new()));
        config.election_max = LONG;
        let group = Group::start(config, disk.clone(), NoApp, &server)
            .await
            .unwrap();
        group.initialize().await.unwrap();
        let _replica = cluster.join(1, Role::Data).await;
        let _witness = cluster.join(2, Role::Witness).await;
        group.stop().await;
        drop(group);
        until("its tasks end", LONG, || Arc::strong_count(&disk) == 1).await;
    });
}
