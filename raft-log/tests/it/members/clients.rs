//! Tests of connections for forwarded client commands.

use std::io::ErrorKind;

use holdfast_raft_log::{Role, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::cluster::*;
use crate::common::*;

async fn says(from: &mut Transport, to: &mut Transport) {
    from.write_all(b"PING").await.expect("there is room");
    from.flush().await.expect("there is room");
    let mut said = [0; 4];
    to.read_exact(&mut said).await.expect("it was sent");
    assert_eq!(&said, b"PING");
}

#[test]
fn any_two_members_connect_for_clients() {
    run(async {
        let cluster = Cluster::new(|_| {});
        let nodes = cluster.three(Role::Witness).await;
        let [a, b, c] = &nodes;
        // Forwarded connections are not enabled yet.
        let refused = b.group.connect(name(0)).await.err();
        assert_eq!(
            refused.map(|error| error.kind()),
            Some(ErrorKind::Unsupported)
        );
        let mut accepted = [a.server.clients(), b.server.clients()];
        for node in [a, b] {
            node.server.take_clients(true);
        }
        for (node, to) in [(a, 1), (b, 0), (c, 0)] {
            let connected = node.group.connect(name(to)).await;
            let mut here = connected.expect("it is taken");
            let there = accepted[usize::from(to)].recv().await;
            let mut there = there.expect("it has come");
            says(&mut here, &mut there).await;
            says(&mut there, &mut here).await;
        }
        for node in nodes {
            node.stop().await;
        }
    });
}

#[test]
fn only_the_members_of_a_shard_share_its_key() {
    run(async {
        let cluster = Cluster::new(steady);
        let a = cluster.one().await;
        let key = a.server.shard_key(&SHARD);
        assert!(key.is_some());
        let b = cluster.join(1, Role::Witness).await;
        assert_eq!(b.server.shard_key(&SHARD), key);
        let stranger = cluster.start(2, Role::Data).await;
        assert_eq!(stranger.server.shard_key(&SHARD), None);
        stranger.begin_shard().await;
        assert_ne!(stranger.server.shard_key(&SHARD), key);
    });
}
