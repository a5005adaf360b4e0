//! Tests of the links between the nodes of a durable server when they are full, dead or obsolete.

use super::durable_server::{Server, endpoints, name};
use crate::connection::forward_queue::COMMAND_BYTES_MAX;
use crate::connection::forwarded_client::WINDOW_BYTES;
use crate::core::routing::Routing;
use crate::mailbox::ToExecutor;
use holdfast_ids::SLOTS;
use std::sync::Arc;

#[test]
fn the_unanswered_commands_of_a_client_are_bounded() {
    // Tracking disables the fast path.
    for tracking in ["off", "on"] {
        let mut server = Server::new();
        let client = server.connect(1);
        assert_eq!(
            server.say(client, &format!("CLIENT TRACKING {tracking}")),
            "+OK"
        );
        server.stall(&[(1, 0)]);
        server.ask(client, &format!("SET k {}\n", "v".repeat(4000)).repeat(200));
        assert_eq!(server.backlog_bytes() / COMMAND_BYTES_MAX, 1);
        server.stall(&[]);
        assert_eq!(server.read(client), "+OK\n".repeat(200));
    }
}

#[test]
fn a_reply_waits_until_its_link_has_room() {
    let mut server = Server::new();
    server.say_at(0, &format!("SETRANGE k {WINDOW_BYTES} x"));
    server.stall(&[(0, 1)]);
    for _ in 0..(64 << 20) / WINDOW_BYTES {
        server.say_at(1, "GET k");
    }
    let (client, full) = (server.connect(1), server.backlog_bytes());
    server.say(client, "EXISTS k");
    assert_eq!(server.backlog_bytes(), full);
    server.stall(&[]);
    assert_eq!(server.output(client), ":1");
}

#[test]
fn keyspace_events_take_at_most_half_of_a_link() {
    let mut server = Server::new();
    server.say_at(0, "CONFIG SET notify-keyspace-events EA");
    server.say_at(1, "SUBSCRIBE __keyevent@0__:set");
    server.wait(200);
    server.stall(&[(0, 1)]);
    let (writer, mut set) = (server.connect(0), Vec::new());
    let key = "{k}.".repeat(1 << 18);
    holdfast_resp::write::command(&mut set, &["SET", &key, "v"].map(str::as_bytes));
    for _ in 0..36 {
        server.nodes[0].t.send_bytes(writer.1, &set);
        assert_eq!(server.output(writer), "+OK");
    }
    assert_eq!(server.backlog_bytes() >> 20, 32);
}

#[test]
fn a_dead_peer_is_dialled_less_often_until_it_returns() {
    let mut server = Server::new();
    server.say_at(2, "SUBSCRIBE news");
    server.kill(2);
    server.wait(1000);
    assert_eq!(server.say_at(0, "PUBSUB NUMSUB news"), "*2 $4 news :0");
    server.nodes[2].dialled = 0;
    server.wait(1000);
    assert_eq!(server.nodes[2].dialled, 4, "twice by each node");
    server.nodes[2].is_alive = true;
    server.wait(500);
    assert_eq!(server.say_at(0, "PUBSUB NUMSUB news"), "*2 $4 news :1");
}

#[test]
fn the_subscribers_of_a_removed_or_failed_node_are_not_counted() {
    for is_removed in [true, false] {
        let mut server = Server::new();
        server.say_at(1, "SUBSCRIBE a");
        server.say_at(2, "SUBSCRIBE b");
        assert_eq!(server.say_at(0, "PUBSUB NUMSUB a b"), "*4 $1 a :1 $1 b :1");
        let mut members = endpoints();
        members.retain(|it| !is_removed || it.node != name(2));
        let mut routing = Routing::new(name(0), members, (0..SLOTS).map(|slot| (slot, 0)));
        routing.failed.extend((!is_removed).then(|| name(2)));
        routing.state_ok = true;
        server.nodes[2].is_alive = false;
        server.nodes[0]
            .t
            .ex
            .on_message(ToExecutor::Routing(Arc::new(routing)));
        server.wait(100);
        assert_eq!(server.say_at(0, "PUBSUB NUMSUB a b"), "*4 $1 a :1 $1 b :0");
    }
}
