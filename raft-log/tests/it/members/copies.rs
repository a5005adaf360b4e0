//! Tests of copies of a member's directory that run alongside the member or in its place.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_raft_log::disk::{Disk, MemDisk, OpenMode, read_all};
use holdfast_raft_log::{ChangeError, Group, GroupConfig, Role};

use super::voters;
use crate::common::cluster::*;
use crate::common::*;

/// Copies a directory to another disk.
async fn copy(from: &MemDisk, to: &MemDisk, dir: PathBuf) {
    to.create_dir_all(&dir).await.unwrap();
    for entry in from.list(&dir).await.unwrap() {
        let path = dir.join(&entry.name);
        if entry.is_dir {
            Box::pin(copy(from, to, path)).await;
            continue;
        }
        let bytes = read_all(from, &path, 1 << 30).await.unwrap();
        let file = to.open(&path, OpenMode::Truncate).await.unwrap();
        file.write_at(0, bytes.into()).await.unwrap();
        file.sync().await.unwrap();
    }
}

#[test]
fn stale_copy_stops_and_the_member_continues() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        assert!(a.write("x").await);
        b.stop().await;
        let old = MemDisk::new();
        copy(&cluster.disk, &old, "/node1".into()).await;
        let b = cluster.start(1, Role::Data).await;
        assert!(a.write("y").await);
        until("b follows", LONG, || b.items().len() == 2).await;
        // Start the copy three times. Its start count first equals the real member's and then
        // exceeds it, and it must be rejected each time.
        for _ in 0..3 {
            let (server, door) = cluster.serve(3).await;
            let app = ListApp {
                list: Arc::default(),
                disk: Arc::new(old.clone()),
            };
            let config: GroupConfig = config(1, Role::Data);
            let ended = Path::new("/node1/superseded");
            if old.stat(ended).await.unwrap().is_some() {
                let list = ListApp {
                    list: Arc::default(),
                    disk: Arc::new(old.clone()),
                };
                let again = Group::start(config.clone(), Arc::new(old.clone()), list, &server);
                let refused = again.await.err().unwrap();
                assert!(refused.to_string().contains("old copy"), "{refused}");
                // The error must mention `rebuild-shard`, because this directory may be the shard's
                // only remaining copy.
                assert!(refused.to_string().contains("rebuild-shard"), "{refused}");
                // Remove the marker, as if the copy had never been rejected.
                old.remove(ended).await.unwrap();
            }
            let copy = Group::start(config, Arc::new(old.clone()), app, &server)
                .await
                .unwrap();
            let mut failure = copy.failed();
            let failed = failure.wait_for(Option::is_some);
            let why = tokio::time::timeout(LONG, failed).await.unwrap().unwrap();
            assert!(why.unwrap().contains("old copy"));
            copy.stop().await;
            server.stop().await;
            door.0.abort();
            let _ = door.0.await;
        }
        assert!(b.group.failed().get().is_none());
        assert!(a.write("z").await);
        until("b still follows", LONG, || b.items().len() == 3).await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A node started from a fresh copy of a running member's directory must stop. It has the member's
/// entire log and history of starts, so only the fact that the original is still running
/// distinguishes it from a normal restart.
#[test]
fn fresh_copy_of_a_running_member_stops() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        assert!(a.write("x").await);
        until("b follows", LONG, || b.items().len() == 1).await;
        for n in [0, 1] {
            let disk = MemDisk::new();
            copy(&cluster.disk, &disk, format!("/node{n}").into()).await;
            let (server, door) = cluster.serve(3).await;
            let disk = Arc::new(disk);
            let app = ListApp {
                list: Arc::default(),
                disk: disk.clone(),
            };
            let twin = Group::start(config(n, Role::Data), disk, app, &server);
            let twin = twin.await.unwrap();
            let mut failure = twin.failed();
            let failed = failure.wait_for(Option::is_some);
            let why = tokio::time::timeout(LONG, failed).await.unwrap().unwrap();
            assert!(why.unwrap().contains("old copy"));
            twin.stop().await;
            server.stop().await;
            door.0.abort();
            let _ = door.0.await;
        }
        assert!(a.group.failed().get().is_none());
        assert!(b.group.failed().get().is_none());
        assert!(a.write("y").await, "the members go on");
        until("b still follows", LONG, || b.items().len() == 2).await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A copy announces its own address for the node, so new connections no longer reach the original.
#[test]
fn copy_that_has_taken_over_the_address_stops() {
    run(async {
        let cluster = Cluster::new(|config| {
            steady(config);
            config.position_save_interval = Duration::from_millis(100);
        });
        let a = cluster.one().await;
        let b = cluster.join(1, Role::Data).await;
        assert!(a.write("x").await);
        until_reported(&b, 0, a.applied_end()).await;
        until_reported(&a, 1, a.applied_end()).await;
        let disk = Arc::new(MemDisk::new());
        copy(&cluster.disk, &disk, "/node1".into()).await;
        // Failed greetings make the leader drop its cached connection to the original.
        let elsewhere = cluster.silence(3).await;
        cluster.book.put(1, elsewhere.local_addr().unwrap());
        for _ in 0..2 {
            let dialed = tokio::time::timeout(LONG, elsewhere.accept()).await;
            drop(dialed.unwrap());
        }
        drop(elsewhere);

        let (server, _door) = cluster.serve(3).await;
        let app = ListApp {
            list: Arc::default(),
            disk: disk.clone(),
        };
        let twin = Group::start(config(1, Role::Data), disk, app, &server);
        let twin = twin.await.unwrap();
        let has_stopped = |group: &Group| group.failed().get().is_some();
        until("one stops", LONG, || {
            has_stopped(&twin) || has_stopped(&b.group)
        })
        .await;
        assert!(!has_stopped(&b.group));
        cluster.heal(1);
        assert!(a.write("y").await);
    });
}

/// A running member must not be replaced by a node with the same name but a different member id, as
/// results from copying its directory before it became a member.
#[test]
fn a_member_that_runs_is_not_replaced_by_another_node_of_its_name() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let relay = cluster.relay(1, 50 << 20).await;
        let [a, b, c] = cluster.three(Role::Witness).await;
        let (server, door) = cluster.serve(3).await;
        let disk = Arc::new(MemDisk::new());
        let app = ListApp {
            list: Arc::default(),
            disk: disk.clone(),
        };
        let mut config: GroupConfig = config(1, Role::Data);
        config.me = id(21);
        let twin = Group::start(config, disk, app, &server).await.unwrap();
        let via = [name(0)];
        let joined = tokio::time::timeout(LONG, twin.join(&via)).await;
        assert!(
            matches!(joined, Ok(Err(ChangeError::Refused(_)))),
            "{joined:?}"
        );

        // Make the member briefly unresponsive, as when it or its leader has just started.
        relay.abort();
        until("b is silent", LONG, || {
            let members = a.group.status().members;
            let b = members.iter().find(|member| member.node == id(1));
            let heard = b.and_then(|member| member.heard);
            heard.is_some_and(|heard| heard > Duration::from_secs(1))
        })
        .await;
        let back = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            (cluster.relay(1, 50 << 20).await,)
        };
        let asked = tokio::time::timeout(LONG, twin.join(&via));
        let (joined, (relay,)) = tokio::join!(asked, back);
        assert!(
            matches!(joined, Ok(Err(ChangeError::Refused(_)))),
            "{joined:?}"
        );
        assert_eq!(voters(&a), [id(0), id(1), id(2)]);
        relay.abort();
        twin.stop().await;
        server.stop().await;
        door.0.abort();
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

#[test]
fn a_copy_that_was_taken_while_the_member_ran_stops() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let [a, b, c] = cluster.three(Role::Witness).await;
        assert!(a.write("x").await);
        let old = MemDisk::new();
        copy(&cluster.disk, &old, "/node1".into()).await;
        assert!(a.write("y").await);
        let end = a.applied_end();
        until("a has heard how far b's log reaches", LONG, || {
            let members = a.group.status().members;
            let b = members.iter().find(|m| m.node == id(1));
            b.and_then(|b| b.greeted).is_some_and(|it| it.end >= end)
        })
        .await;
        b.stop().await;
        let dir = PathBuf::from("/node1");
        cluster.disk.remove_dir_all(&dir).await.unwrap();
        copy(&old, &cluster.disk, dir).await;
        let b = cluster.start(1, Role::Data).await;
        let mut failure = b.group.failed();
        let failed = failure.wait_for(Option::is_some);
        let why = tokio::time::timeout(LONG, failed).await.unwrap().unwrap();
        assert!(why.unwrap().contains("old copy"));
        assert!(a.write("z").await, "the others go on");
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// Members must report their log positions often even with long election timeouts, because a copy
/// taken since the last report is indistinguishable from the member.
#[test]
fn log_positions_are_reported_often_despite_long_election_timeouts() {
    run(async {
        let cluster = Cluster::new(|config| {
            config.election_min = Duration::from_secs(20);
            config.election_max = Duration::from_secs(60);
        });
        let [a, b, c] = cluster.three(Role::Witness).await;
        assert!(a.write("x").await);
        let end = a.applied_end();
        let soon = Duration::from_secs(10);
        until("a has heard how far b's log reaches", soon, || {
            let members = a.group.status().members;
            let b = members.iter().find(|m| m.node == id(1));
            b.and_then(|b| b.greeted).is_some_and(|it| it.end >= end)
        })
        .await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A node restored from a backup taken when it was the shard's only member must not depose the real
/// leader. The risk arises because it knows no peers, and elects itself before any of them contacts
/// it.
#[test]
fn copy_of_a_former_sole_member_does_not_depose_the_leader() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let disk = MemDisk::new();
        // Of two leaders in the same term, the one with the higher id wins.
        let a = cluster.start_on(&disk, 0, Role::Data, id(9)).await.unwrap();
        a.begin_shard().await;
        let old = MemDisk::new();
        copy(&disk, &old, "/node0".into()).await;
        let b = cluster.join(1, Role::Data).await;
        let c = cluster.join(2, Role::Witness).await;
        a.stop().await;
        until("b leads", LONG, || b.leadership().is_some()).await;
        let leadership = b.leadership();

        // Keep the copy unreachable until it has become leader.
        cluster.cut(0);
        let a = cluster.start_on(&old, 0, Role::Data, id(9)).await.unwrap();
        until("the copy leads", LONG, || a.leadership().is_some()).await;
        let relay = cluster.relay(0, 50 << 20).await;
        let mut failure = a.group.failed();
        let failed = failure.wait_for(Option::is_some);
        let why = tokio::time::timeout(LONG, failed).await.unwrap().unwrap();
        assert!(why.unwrap().contains("old copy"));
        assert_eq!(b.leadership(), leadership, "b leads on");
        assert!(b.write("x").await);
        relay.abort();
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A slow member may be the only one that can detect a copy, so a restarted node must wait for it,
/// but not forever.
#[test]
fn restarted_node_waits_briefly_for_a_silent_member() {
    const GRACE: Duration = Duration::from_secs(1);
    run(async {
        let cluster = Cluster::new(|config| config.election_max = GRACE * 4);
        let [a, b, c] = cluster.three(Role::Witness).await;
        b.stop().await;
        assert!(a.write("x").await);
        c.stop().await;
        let _silent = cluster.silence(2).await;
        let began = Instant::now();
        let b = cluster.start(1, Role::Data).await;
        until("b follows", LONG, || b.items() == ["x"]).await;
        assert!(began.elapsed() >= GRACE);
        a.stop().await;
        b.stop().await;
    });
}

async fn until_reported(to: &Node, from: u8, end: u64) {
    until("the position is reported", LONG, || {
        let members = to.group.status().members;
        let from = members.iter().find(|m| m.node == id(from));
        from.and_then(|it| it.greeted)
            .is_some_and(|it| it.end >= end)
    })
    .await;
}

async fn failure(node: &Node) -> String {
    until("it stops", LONG, || node.group.failed().get().is_some()).await;
    node.group.failed().get().unwrap()
}

/// Commits "x" on nodes 0 and 1 while node 2 is down, and stops node 0. Returns node 1, and a copy
/// of node 0 from before the write, which only node 1 can detect.
async fn outdated_copy(cluster: &Cluster) -> (Node, MemDisk) {
    let [a, b, c] = cluster.three(Role::Data).await;
    until_reported(&a, 2, a.applied_end()).await;
    c.stop().await;
    let old = MemDisk::new();
    copy(&cluster.disk, &old, "/node0".into()).await;
    assert!(a.write("x").await);
    until_reported(&b, 0, a.applied_end()).await;
    until("b applies x", LONG, || b.items() == ["x"]).await;
    a.stop().await;
    (b, old)
}

#[test]
fn reported_commit_keeps_an_accepted_copy_from_losing_a_write() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let (b, old) = outdated_copy(&cluster).await;
        // Node 2 receives b's report, but not its entries.
        let group = b.group.clone();
        let _deferral = group.defer_candidacy();
        let c = cluster.start(2, Role::Data).await;
        until_reported(&c, 1, b.applied_end()).await;
        b.stop().await;

        let a = cluster.start_on(&old, 0, Role::Data, id(0)).await.unwrap();
        let term = || a.group.status().term.max(c.group.status().term);
        let before = term();
        until("several elections fail", LONG, || {
            assert_eq!(a.leadership().or(c.leadership()), None);
            term() > before + 3
        })
        .await;
        let b = cluster.start(1, Role::Data).await;
        assert!(failure(&a).await.contains("old copy"));
        until("c has the write", LONG, || c.items() == ["x"]).await;
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

#[test]
fn late_discovery_of_a_copy_reports_the_loss() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let (b, old) = outdated_copy(&cluster).await;
        let (of_a, of_c) = (cluster.apart(), cluster.apart());
        for (view, n) in [(&cluster, 0), (&cluster, 2), (&of_a, 1), (&of_c, 1)] {
            view.cut(n);
        }
        let a = of_a.start_on(&old, 0, Role::Data, id(0)).await.unwrap();
        let group = a.group.clone();
        let _deferral = group.defer_candidacy();
        let c = of_c.start(2, Role::Data).await;
        until("c leads", LONG, || c.leadership().is_some()).await;
        assert!(c.write("y").await);

        of_c.heal(1);
        let why = failure(&b).await;
        assert!(why.contains("leader lacks entries"), "{why}");
        assert_eq!(b.items(), ["x"]);
        of_a.heal(1);
        let why = failure(&a).await;
        assert!(why.contains("already participating"), "{why}");
        for node in [a, b, c] {
            node.stop().await;
        }
    });
}

/// A member that crashes recognizes a stale copy only by the positions that it has saved.
#[test]
fn positions_of_other_members_are_saved_periodically() {
    run(async {
        let cluster = Cluster::new(|config| {
            steady(config);
            config.position_save_interval = Duration::from_millis(100);
        });
        let a = cluster.one().await;
        let _b = cluster.join(1, Role::Data).await;
        let saved_end = || {
            let text = String::from_utf8(cluster.disk.content(Path::new("/node0/lives"))?).ok()?;
            let line = text.lines().find(|it| it.starts_with(&id(1).to_string()))?;
            line.rsplit(' ').next()?.parse::<u64>().ok()
        };
        for item in ["x", "y"] {
            assert!(a.write(item).await);
            let end = a.group.status().appended.map(|index| index + 1);
            until("a has saved b's position", LONG, || saved_end() >= end).await;
        }
    });
}
