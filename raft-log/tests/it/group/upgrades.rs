//! Tests of mixed-version groups, and of features that activate once all members are upgraded.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use holdfast_raft_log::Role;

use crate::common::cluster::*;
use crate::common::*;

/// Every member must switch to salted segments, including witnesses, because their logs also
/// contain client data.
#[test]
fn all_members_switch_to_salted_segments() {
    run(async {
        let cluster = Cluster::new(|config| config.level = 4);
        let [a, b, w] = cluster.three(Role::Witness).await;
        let leadership = a.leadership().unwrap();
        for node in 0..3 {
            // Only the switch to salted segments creates a second segment this early.
            let file = format!("/node{node}/{:016x}.log", 1);
            until(&file, LONG, || {
                let one_more = Bytes::from_static(b"x");
                a.group.propose(leadership, one_more).unwrap();
                cluster.disk.content(Path::new(&file)).is_some()
            })
            .await;
        }
        for node in [a, b, w] {
            node.stop().await;
        }
    });
}

/// Members must refuse unencrypted connections once all of them are upgraded. Only older versions
/// do not encrypt, so an unencrypted peer may be an attacker posing as an older member.
#[test]
fn members_require_encryption_once_all_are_upgraded() {
    run(async {
        let cluster = Cluster::new(|config| config.level = 5);
        cluster.older.lock().unwrap().extend([0, 1, 2]);
        let mut nodes = Vec::from(cluster.three(Role::Data).await);
        let mut written = Vec::new();
        // A node that has seen an older member accepts unencrypted connections for another minute,
        // so restart each node twice.
        for (upgraded, n) in [(1, 0), (2, 1), (3, 2), (3, 0), (3, 1), (3, 2)] {
            nodes.remove(0).stop().await;
            cluster.older.lock().unwrap().remove(&n);
            nodes.push(cluster.start(n, Role::Data).await);
            let says_so = |node: &Node| {
                let members = node.group.status().members;
                let levels = members.iter().map(|member| member.member.level);
                levels.filter(|level| *level == 5).count() == upgraded
            };
            until("the log says so", LONG, || nodes.iter().all(says_so)).await;
            let leader = || nodes.iter().find(|node| node.leadership().is_some());
            until("one leads", LONG, || leader().is_some()).await;
            let text = written.len().to_string();
            written.push(text.clone());
            assert!(leader().unwrap().write(&text).await);
            let has_all = |node: &Node| node.items() == written;
            until("all have it", LONG, || nodes.iter().all(has_all)).await;
        }
        nodes.remove(0).stop().await;
        // Give the older node an empty address book, so that it opens no connections. It is only
        // emulated by this build, so its outgoing connections would be encrypted, unlike those of a
        // real older version.
        let mut outdated = cluster.apart();
        outdated.book = AddressBook::default();
        outdated.older.lock().unwrap().insert(0);
        let older = outdated.start(0, Role::Data).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!older.group.status().is_led());
        older.stop().await;
        let upgraded = cluster.start(0, Role::Data).await;
        until("it follows", LONG, || upgraded.group.status().is_led()).await;
        nodes.push(upgraded);
        for node in nodes {
            node.stop().await;
        }
    });
}

/// The last member of an older version must learn of its removal, even if it asks only after the
/// others have begun to require encryption.
#[test]
fn last_older_member_learns_of_its_removal() {
    run(async {
        let cluster = Cluster::new(|config| config.level = 5);
        cluster.older.lock().unwrap().insert(0);
        let [older, b, c] = cluster.three(Role::Data).await;
        older.group.transfer_to(name(1)).await.unwrap();
        until("b leads", LONG, || b.leadership().is_some()).await;
        b.group.remove_member(name(0)).await.unwrap();
        older.group.leave().await.unwrap();
        for node in [older, b, c] {
            node.stop().await;
        }
    });
}
