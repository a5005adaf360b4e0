//! Tests of proposals: ordering, application and rejection.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{App, Committed, Group, ProposeError, Role, SnapshotInfo, SnapshotTask};

use crate::common::cluster::*;
use crate::common::*;

/// An app that reads each batch back from the log during `apply`, as a state rebuild does. It fails
/// on the payload `poison`.
struct Rereader {
    inner: ListApp,
    group: Arc<OnceLock<Group>>,
    reread: Arc<Mutex<usize>>,
}

impl App for Rereader {
    async fn apply(&mut self, entries: Vec<Committed>) -> io::Result<()> {
        if entries
            .iter()
            .any(|e| e.payload.as_deref() == Some(b"poison"))
        {
            return Err(io::Error::other("refused"));
        }
        if let (Some(group), Some(first), Some(last)) =
            (self.group.get(), entries.first(), entries.last())
        {
            let mut next = first.index;
            while next <= last.index {
                let read = group
                    .read_committed(next, last.index + 1, 16)
                    .await
                    .map_err(io::Error::other)?;
                for entry in &read {
                    let given = &entries[(entry.index - first.index) as usize];
                    assert_eq!((entry.id(), &entry.payload), (given.id(), &given.payload));
                    next = entry.index + 1;
                }
                *self.reread.lock().unwrap() += read.len();
                if read.is_empty() {
                    return Err(io::Error::other(format!("entry {next} is missing")));
                }
            }
        }
        self.inner.apply(entries).await
    }

    async fn begin_snapshot(&mut self, path: PathBuf) -> io::Result<SnapshotTask> {
        self.inner.begin_snapshot(path).await
    }

    async fn install_snapshot(&mut self, snapshot: SnapshotInfo) -> io::Result<()> {
        self.inner.install_snapshot(snapshot).await
    }
}

#[test]
fn entries_are_readable_during_apply_and_apply_errors_stop_the_group() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let (server, door) = cluster.serve(0).await;
        let list: Arc<Mutex<List>> = Arc::default();
        let disk: Arc<MemDisk> = Arc::new(cluster.disk.clone());
        let (cell, reread) = (Arc::new(OnceLock::new()), Arc::new(Mutex::new(0)));
        let app = Rereader {
            inner: ListApp {
                list: list.clone(),
                disk: disk.clone(),
            },
            group: cell.clone(),
            reread: reread.clone(),
        };
        let config = config(0, Role::Data);
        let group = Group::start(config, disk, app, &server).await.unwrap();
        assert!(cell.set(group.clone()).is_ok());
        group.initialize().await.unwrap();
        let node = Node {
            group,
            server,
            door,
            list,
        };
        until("it leads", LONG, || node.leadership().is_some()).await;
        let leadership = node.leadership().unwrap();
        for i in 0..100 {
            node.group
                .propose(leadership, Bytes::from(format!("x{i}")))
                .unwrap();
        }
        until("all applied", LONG, || node.items().len() == 100).await;
        assert!(*reread.lock().unwrap() >= 100);
        assert_eq!(node.group.failed().get(), None);
        node.group
            .propose(leadership, Bytes::from_static(b"poison"))
            .unwrap();
        until("the group says that it has failed", LONG, || {
            node.group
                .failed()
                .get()
                .is_some_and(|why| why.contains("refused"))
        })
        .await;
        until("the leadership is over", LONG, || {
            node.leadership().is_none()
        })
        .await;
        node.stop().await;
    });
}

#[test]
fn many_proposals_in_flight_keep_their_order() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        let leadership = a.leadership().unwrap();
        let since = Instant::now();
        for i in 0..5000 {
            a.group
                .propose(leadership, Bytes::from(format!("{i}")))
                .unwrap();
        }
        until("all applied", LONG, || a.items().len() == 5000).await;
        println!("5000 proposals in {:?}", since.elapsed());
        let expect: Vec<String> = (0..5000).map(|i| i.to_string()).collect();
        assert_eq!(a.items(), expect);
        until("b too", LONG, || b.items().len() == 5000).await;
        assert_eq!(b.items(), expect);
        assert!(c.items().is_empty() && c.leadership().is_none());
        assert_eq!(a.group.backlog_bytes(), 0);
        let big = "z".repeat(8 << 20);
        assert!(a.write(&big).await);
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

#[test]
fn a_long_entry_reaches_a_member_behind_a_slow_network() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let a = cluster.one().await;
        let relay = cluster.relay(1, 1 << 20).await;
        let b = cluster.join(1, Role::Data).await;
        let leadership = a.leadership().unwrap();
        let long = Bytes::from("x".repeat(3 << 20));
        a.group.propose(leadership, long).unwrap();
        until("it is committed", LONG, || a.items().len() == 1).await;
        assert_eq!(a.leadership(), Some(leadership));
        a.stop().await;
        b.stop().await;
        relay.abort();
    });
}

/// A leader must be replaced if its large packets are silently dropped, even though its small
/// heartbeats still arrive.
#[test]
fn a_leader_whose_entries_get_lost_is_replaced() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let apart = cluster.apart();
        let narrow = [
            apart.relay_until_narrow(1).await,
            apart.relay_until_narrow(2).await,
        ];
        let a = apart.start(0, Role::Data).await;
        a.group.initialize().await.unwrap();
        until("a leads", LONG, || a.leadership().is_some()).await;
        let b = cluster.start(1, Role::Data).await;
        let c = cluster.start(2, Role::Data).await;
        for node in [&b, &c] {
            node.group.join(&[name(0)]).await.unwrap();
        }
        narrow.into_iter().for_each(|narrow| narrow());
        assert!(a.write("short").await);
        let leadership = a.leadership().unwrap();
        let long = Bytes::from("x".repeat(100 << 10));
        a.group.propose(leadership, long).unwrap();
        let leader = || {
            [&b, &c]
                .into_iter()
                .find(|node| node.leadership().is_some())
        };
        until("another one leads", LONG, || leader().is_some()).await;
        assert!(leader().unwrap().write("y").await);
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

#[test]
fn a_refused_proposal_ends_the_leadership_and_leaves_no_gap() {
    run(async {
        let cluster = Cluster::new(|config| config.backlog_bytes_max = 10_000);
        let [a, b, c] = cluster.three(Role::Witness).await;
        let leadership = a.leadership().unwrap();
        let mut taken = 0;
        // The loop never yields, so nothing is committed while it runs.
        let refused = loop {
            match a
                .group
                .propose(leadership, Bytes::from(format!("{taken:0100}")))
            {
                Ok(()) => taken += 1,
                Err(e) => break e,
            }
        };
        assert_eq!(refused, ProposeError::Backlog);
        assert_eq!(taken, 100);
        let again = a.group.propose(leadership, Bytes::from_static(b"after"));
        assert_eq!(again, Err(ProposeError::NotLeader));
        until("another leadership", LONG, || {
            a.leadership().is_some_and(|next| next != leadership)
        })
        .await;
        let next = a.leadership().unwrap();
        assert!(next.first_index > leadership.first_index);
        assert!(a.write("next").await);
        let items = a.items();
        let before: Vec<String> = (0..items.len() - 1).map(|i| format!("{i:0100}")).collect();
        assert_eq!(
            items[..items.len() - 1],
            before,
            "a prefix of what was proposed"
        );
        assert_eq!(items.last().map(String::as_str), Some("next"));
        until("b has the same", LONG, || b.items() == items).await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A leader that stops serving because its backlog limit was exceeded must resume automatically. To
/// resume, it must first commit a blank entry, and that must work even on a slow disk.
#[test]
fn a_leadership_is_followed_by_another_one_though_the_disk_is_slow() {
    run(async {
        let cluster = Cluster::new(|config| config.backlog_bytes_max = 10_000);
        let disk = MemDisk::new();
        let a = cluster.start_on(&disk, 0, Role::Data, id(0)).await;
        let a = a.unwrap();
        a.begin_shard().await;
        let leadership = a.leadership().unwrap();
        disk.slow_syncs(Duration::from_secs(1));
        let refused = a.group.propose(leadership, Bytes::from(vec![b'x'; 20_000]));
        assert_eq!(refused, Err(ProposeError::Backlog));
        until("another leadership", LONG, || {
            a.leadership().is_some_and(|next| next != leadership)
        })
        .await;
        a.stop().await;
    });
}

/// The leader must count the disks that have an entry, because `WAITAOF` depends on that number.
#[test]
fn leader_counts_durable_copies_of_an_entry() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let disk = MemDisk::new();
        let a = cluster.start_on(&disk, 0, Role::Data, id(0)).await;
        let a = a.unwrap();
        a.begin_shard().await;
        let b = cluster.join(1, Role::Data).await;
        let c = cluster.join(2, Role::Data).await;
        disk.hold_syncs(true);
        assert!(a.write("x").await);
        let index = a.applied_end() - 1;
        assert!(!a.group.has_flushed(index));
        until("the others have it", LONG, || a.group.copies(index) == 2).await;
        assert_eq!(a.group.copies(index + 1000), 0);
        disk.hold_syncs(false);
        until("a has it, too", LONG, || a.group.has_flushed(index)).await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

#[test]
fn entries_that_commit_together_are_applied_together() {
    run(async {
        let cluster = Cluster::new(steady);
        let a = cluster.one().await;
        let leadership = a.leadership().unwrap();
        cluster.disk.hold_syncs(true);
        for _ in 0..100 {
            a.group.propose(leadership, Bytes::from("x")).unwrap();
        }
        until("all are appended", LONG, || {
            a.group.status().appended >= Some(leadership.first_index + 100)
        })
        .await;
        cluster.disk.hold_syncs(false);
        until("all are applied", LONG, || a.items().len() == 100).await;
        assert!(a.list.lock().unwrap().largest_batch > 1);
    });
}

#[test]
fn followers_commit_while_the_leaders_disk_lags_a_little() {
    run(async {
        let (cluster, disk) = (Cluster::new(steady), MemDisk::new());
        let a = cluster.start_on(&disk, 0, Role::Data, id(0)).await.unwrap();
        a.begin_shard().await;
        let _b = cluster.join(1, Role::Data).await;
        let _c = cluster.join(2, Role::Witness).await;
        disk.hold_syncs(true);
        a.write_many(5, 1000).await;
        disk.hold_syncs(false);
    });
}

/// The delay lets the witness sync entries in batches.
#[test]
fn entries_for_a_witness_are_delayed_while_the_data_nodes_commit() {
    run(async {
        // The delay outlasts the test, so the witness has to join under another leader.
        let cluster = Cluster::new(|config| {
            steady(config);
            if config.me == id(1) {
                config.witness_delay = Duration::from_secs(3600);
            }
        });
        let [a, b, witness] = cluster.three(Role::Witness).await;
        let began = Instant::now();
        while b.leadership().is_none() {
            let transfer = a.group.transfer_to(name(1)).await;
            assert!(began.elapsed() < LONG, "{transfer:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // The first requests of a stream are not delayed.
        while b.applied_end() < witness.group.status().appended.unwrap() + 50 {
            let written = b.items().len();
            assert!(written < 500, "the witness keeps up");
            assert!(b.write(&written.to_string()).await);
        }
    });
}
