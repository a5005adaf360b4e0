//! Tests of operations that wait for replicas: failovers, shutdowns, `WAIT` and `CLUSTER SETSLOT`.

use super::*;

/// Returns whether a replica that is 100 bytes behind accepts its primary's failover request.
fn takes_over(has_stream: bool) -> bool {
    let mut t = Test::new(false);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let stream = adopt_stream(&mut t);
    if has_stream {
        t.ex.upstream
            .note_link(&t.ex.core, t.ex.upstream.last_link(), Stage::Connected);
    }
    let primary = t.connect();
    t.send(primary, &format!("PSYNC {stream} 201 FAILOVER\n"));
    !t.ex.core.follows()
}

/// Checks that a replica that has only the data of an old RDB file refuses its primary's failover
/// request. Otherwise the old primary would replace its newer data with the replica's.
#[test]
fn a_replica_that_has_started_from_an_old_file_does_not_take_over() {
    assert!(!takes_over(false));
    // A connected replica that merely lags does take over, as with `FAILOVER … FORCE`.
    assert!(takes_over(true));
}

/// Checks that `PSYNC FAILOVER` is rejected in a cluster. Otherwise the cluster bus would still
/// list the node as a replica, and treat its stale data as the primary's.
#[test]
fn psync_failover_is_rejected_in_a_cluster() {
    let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
    crate::replication::follow_in_cluster(&mut t.ex, "primary".into(), 6379, false);
    let stream = adopt_stream(&mut t);
    t.ex.upstream
        .note_link(&t.ex.core, t.ex.upstream.last_link(), Stage::Connected);
    let primary = t.connect();
    t.send(primary, &format!("PSYNC {stream} 101 FAILOVER\n"));
    let reply = t.read(primary);
    assert!(reply.contains("Use CLUSTER FAILOVER"), "{reply}");
    assert!(t.ex.core.follows());
}

/// A primary that shuts down appends `CLUSTER FAILOVER` to its stream to name its successor. A
/// replica acts on it only if it is the last command before the link closes. If more commands
/// follow, the replica is catching up from a later primary, and the request is obsolete.
#[test]
fn shutdown_failover_applies_only_at_the_end_of_the_stream() {
    let (mut will, mut incr) = (Vec::new(), Vec::new());
    write::command(
        &mut will,
        &["CLUSTER", "FAILOVER", "FORCE", "REPLICAID", "x"],
    );
    write::command(&mut incr, &["INCR", "n"]);
    for (behind, counts) in [(&[][..], true), (&incr[..], false)] {
        let mut t = Test::with(false, &[("cluster-enabled", "yes")]);
        let (control, mut inbox) = control_queue();
        t.ex.core.control = control;
        crate::replication::follow_in_cluster(&mut t.ex, "primary".into(), 6379, false);
        adopt_stream(&mut t);
        let link = t.ex.upstream.last_link();
        t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
        for bytes in [&will[..], behind] {
            assert!(crate::replication::apply_stream(&mut t.ex, link, bytes).is_some());
        }
        let mut is_told = || {
            let mut messages = std::iter::from_fn(|| inbox.try_recv().ok());
            messages.any(|message| match message {
                ToControl::OfPrimary(argv) => argv.ends_with(&["primary".into(), "6379".into()]),
                _ => false,
            })
        };
        assert!(!is_told(), "it is there still");
        t.ex.upstream.on_link_down(&mut t.ex.core, link);
        assert_eq!(is_told(), counts);
    }
}

#[test]
fn a_primary_keeps_its_data_if_its_successor_lacks_some() {
    for (lacking, follows) in [(0, true), (1, false)] {
        let mut t = Test::new(false);
        let (replica, client) = (t.connect(), t.connect());
        adopt_stream(&mut t);
        t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
        crate::replication::on_replica_ack(&mut t.ex, replica, 100, None);
        t.send(client, "FAILOVER\n");
        let end = t.ex.core.shard.journal.position().0;
        crate::replication::on_replica_ack(&mut t.ex, replica, end, None);
        t.pass(1000);
        assert!(t.ex.core.follows());
        // The failover target was restarted in the meantime, and offers a full sync under a new
        // replication id.
        let start = StreamStart {
            id: "t".repeat(40),
            offset: end - lacking,
        };
        let link = t.ex.upstream.last_link();
        let file = crate::replication::begin_sync(&mut t.ex, link, None, &start);
        assert_eq!((file.is_some(), t.ex.core.follows()), (follows, follows));
    }
}

/// `FAILOVER` waits until the replica has acknowledged the end of the stream, so `WAIT` must not
/// append a `GETACK` meanwhile. A Valkey replica acknowledges only the offset before each `GETACK`.
/// A client that repeated `GET` and `WAIT` could therefore stall the failover, and with it all
/// writes, forever.
#[test]
fn no_client_moves_the_end_of_the_stream_while_a_primary_hands_over() {
    let mut t = Test::new(false);
    let (replica, client) = (t.connect(), t.connect());
    adopt_stream(&mut t);
    t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
    crate::replication::on_replica_ack(&mut t.ex, replica, 90, None);
    t.send(client, "FAILOVER\n");
    let end = t.ex.core.shard.journal.position().0;
    assert!(end > 100, "replicas are asked once");
    t.send(client, "GET k\nWAIT 1 0\n");
    assert_eq!(t.ex.core.shard.journal.position().0, end);
    crate::replication::on_replica_ack(&mut t.ex, replica, end, None);
    t.pass(1000);
    assert!(t.ex.core.follows());
}

/// `FAILOVER` must check whether the replica has caught up before the next periodic `PING` is
/// appended to the stream. Otherwise a replica that acknowledges once per second would always
/// appear to be one `PING` behind.
#[test]
fn failover_is_checked_before_the_next_ping() {
    let mut t = Test::with(false, &[("repl-ping-replica-period", "1")]);
    let (replica, client) = (t.connect(), t.connect());
    adopt_stream(&mut t);
    t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
    crate::replication::on_replica_ack(&mut t.ex, replica, 90, None);
    t.send(client, "FAILOVER\n");
    let end = t.ex.core.shard.journal.position().0;
    crate::replication::on_replica_ack(&mut t.ex, replica, end, None);
    // A `PING` is due.
    t.pass(1000);
    assert!(t.ex.core.follows());
}

/// During a failover, clients are redirected only once the next primary has accepted its role.
/// Until then both nodes are replicas, and would redirect clients back and forth.
#[test]
fn clients_are_redirected_once_the_next_primary_has_accepted() {
    let mut t = Test::new(false);
    let (replica, client, reader) = (t.connect(), t.connect(), t.connect());
    adopt_stream(&mut t);
    t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
    crate::replication::on_replica_ack(&mut t.ex, replica, 100, None);
    t.send(client, "CLIENT CAPA REDIRECT\nFAILOVER\n");
    t.send(reader, "CLIENT CAPA REDIRECT\nREADONLY\n");
    assert_eq!(t.read(client) + &t.read(reader), "+OK\n".repeat(4));
    let end = t.ex.core.shard.journal.position().0;
    crate::replication::on_replica_ack(&mut t.ex, replica, end, None);
    t.pass(1000);
    assert!(t.ex.core.follows());
    t.send(client, "GET k\n");
    t.send(reader, "GET k\n");
    assert_eq!((&t.read(client)[..], &t.read(reader)[..]), ("", "$-1\n"));
    let link = t.ex.upstream.last_link();
    assert!(crate::replication::continue_stream(&mut t.ex, link, None));
    t.pass(0);
    let told = t.read(client);
    assert!(told.starts_with("-REDIRECT "), "{told}");
}

/// The pop that serves a blocked client counts as that client's own write.
#[test]
fn wait_covers_the_pop_of_a_blocking_command() {
    let mut t = Test::new(false);
    let (replica, client, other) = (t.connect(), t.connect(), t.connect());
    adopt_stream(&mut t);
    t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
    crate::replication::on_replica_ack(&mut t.ex, replica, 100, None);
    t.send(client, "BLPOP list 0\n");
    t.send(other, "RPUSH list a\n");
    assert_eq!(t.read(client), "*2\n$4\nlist\n$1\na\n");
    t.send(client, "WAIT 1 0\n");
    assert_eq!(t.read(client), "");
    let end = t.ex.core.shard.journal.position().0;
    crate::replication::on_replica_ack(&mut t.ex, replica, end, None);
    t.pass(1);
    assert_eq!(t.read(client), ":1\n");
}

/// Many `WAIT` commands are answered over several turns, because checking all of them at once would
/// take too long for one turn.
#[test]
fn many_wait_commands_are_answered_incrementally() {
    let mut t = Test::new(false);
    let replica = t.connect();
    adopt_stream(&mut t);
    t.ex.replicas.handshake(replica).stage = primary::Stage::Online;
    crate::replication::on_replica_ack(&mut t.ex, replica, 100, None);
    let clients: Vec<ConnId> = (0..3000).map(|_| t.connect()).collect();
    for id in &clients {
        t.send(*id, "SET k v\nWAIT 1 0\n");
        assert_eq!(t.read(*id), "+OK\n");
    }
    let end = t.ex.core.shard.journal.position().0;
    crate::replication::on_replica_ack(&mut t.ex, replica, end, None);
    let mut waiting = clients.len();
    for _ in 0..4 {
        t.pass(2);
        let left = t.ex.blocked.counts().0;
        assert!(waiting - left <= 1024, "{waiting}, then {left}");
        waiting = left;
    }
    assert_eq!(waiting, 0);
    assert!(clients.iter().all(|id| t.read(*id) == ":1\n"));
}

/// Checks that `WAIT` is unblocked when the node becomes a replica. Otherwise clients in `WAIT`
/// would block forever, or wait for offsets of another replication history.
#[test]
fn wait_is_unblocked_when_the_node_becomes_a_replica() {
    for is_clustered in ["no", "yes"] {
        let mut t = Test::with(false, &[("cluster-enabled", is_clustered)]);
        let client = t.connect();
        t.send(client, "READONLY\nWAIT 1 0\n");
        assert_eq!(t.read(client), "+OK\n");
        crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        t.pass(0);
        let told = t.read(client);
        assert!(told.starts_with("-UNBLOCKED "), "{told}");
    }
}

/// A replica that hangs after the RDB transfer must time out. The stream is buffered for it,
/// without bound if `client-output-buffer-limit` is disabled.
#[test]
fn replica_that_hangs_after_the_rdb_transfer_times_out() {
    for is_loading in [true, false] {
        let mut t = Test::with(false, &[("repl-timeout", "5")]);
        let replica = t.connect();
        adopt_stream(&mut t);
        t.ex.replicas.handshake(replica).stage = primary::Stage::Sent(100);
        for _ in 0..10 {
            t.pass(1000);
            if is_loading {
                t.send(replica, "\n");
            }
        }
        assert_eq!(t.ex.core.conns[replica].close == Close::Open, is_loading);
    }
}

/// A shutdown waits for a replica that is still loading, because writes made since the RDB transfer
/// started may exist nowhere else.
#[test]
fn shutdown_waits_for_a_loading_replica() {
    for stage in [primary::Stage::Sent, primary::Stage::Loading] {
        let mut t = Test::new(false);
        let replica = t.connect();
        adopt_stream(&mut t);
        t.ex.replicas.handshake(replica).stage = stage(100);
        crate::shutdown::begin_shutdown(&mut t.ex, ShutdownOptions::default(), None);
        t.pass(1);
        assert_eq!(t.ex.core.run_state(), RunState::Running);
        let end = t.ex.core.shard.journal.position().0;
        crate::replication::on_replica_ack(&mut t.ex, replica, end, None);
        t.pass(1);
        assert_eq!(t.ex.core.run_state(), RunState::Done);
    }
}

/// A client's pipeline resumes when its `SHUTDOWN` is aborted. The client may send no further input
/// that would trigger its processing.
#[test]
fn client_resumes_after_an_aborted_shutdown() {
    let mut t = Test::new(false);
    let (replica, a, b) = (t.connect(), t.connect(), t.connect());
    adopt_stream(&mut t);
    t.ex.replicas.handshake(replica).stage = primary::Stage::Loading(100);
    t.send(a, "SHUTDOWN\nPING\n");
    assert_eq!(t.read(a), "");
    t.send(b, "SHUTDOWN ABORT\n");
    assert_eq!(t.read(b), "+OK\n");
    let told = t.read(a);
    assert!(told.starts_with("-ERR Errors trying to SHUTDOWN"));
    assert!(told.ends_with("\n+PONG\n"), "{told}");
}

/// A primary asks its replicas to acknowledge a `SETSLOT` immediately, because
/// `valkey-cli --cluster reshard` sends thousands of `SETSLOT` commands sequentially.
#[test]
fn replicas_are_asked_at_once_whether_they_have_a_setslot() {
    let mut t = Test::new(false);
    let replica = t.connect();
    adopt_stream(&mut t);
    let follower = t.ex.replicas.handshake(replica);
    (follower.stage, follower.version) = (primary::Stage::Online, 9 << 16);
    let argv = ["CLUSTER", "SETSLOT", "1", "STABLE"].map(Bytes::from);
    let (upto, count) =
        crate::replication::send_setslot(&mut t.ex, &argv).expect("the stream goes on");
    assert_eq!((upto > 100, count), (true, 1));
    t.pass(0);
    let asked = b"*3\r\n$8\r\nREPLCONF\r\n$6\r\nGETACK\r\n$1\r\n*\r\n".len() as u64;
    assert!(t.ex.core.shard.journal.position().0 >= upto + asked);
}

/// `SETSLOT` is appended to the stream even while no replica is connected. A returning replica
/// resumes the stream, and may be elected later.
#[test]
fn a_setslot_is_in_the_stream_while_no_replica_is_there() {
    let mut t = Test::new(false);
    adopt_stream(&mut t);
    let argv = ["CLUSTER", "SETSLOT", "1", "STABLE"].map(Bytes::from);
    let (upto, count) =
        crate::replication::send_setslot(&mut t.ex, &argv).expect("the stream goes on");
    assert_eq!((upto > 100, count), (true, 0));
}

/// `SETSLOT` is not appended to the stream while writes are paused for a replica's
/// `CLUSTER FAILOVER`, even if it arrived just before that request. The replica waits for exactly
/// the final offset.
#[test]
fn setslot_is_not_appended_during_a_takeover_pause() {
    let mut t = Test::new(false);
    adopt_stream(&mut t);
    let end = crate::replication::pause_for_takeover(&mut t.ex, 1000);
    let argv = ["CLUSTER", "SETSLOT", "1", "STABLE"].map(Bytes::from);
    assert_eq!(crate::replication::send_setslot(&mut t.ex, &argv), None);
    assert_eq!(t.ex.core.shard.journal.position().0, end);
    crate::replication::end_takeover_pause(&mut t.ex);
    assert!(crate::replication::send_setslot(&mut t.ex, &argv).is_some());
}
