//! When the append-only file is synced, and what waits for a slow or full disk.

use super::*;

/// The synced position must advance under continuous writes, even if new data is always appended
/// before the sync thread reports the start of a sync.
#[test]
fn synced_position_advances_under_continuous_writes() {
    let (mut t, disk) = node_on_slow_disk();
    for given in 1..=10 {
        append(&mut t, b"x", 100 * given);
        disk.syncing.store(given - 1, Ordering::Relaxed);
        disk.finish();
    }
    assert_eq!(t.ex.aof.synced(), Some(JournalPos(900)));
}

/// Returns a client with so many replies waiting for the disk that its next command is blocked.
fn client_with_many_replies(t: &mut Test) -> ConnId {
    let id = t.connect();
    let c = &mut t.ex.core.conns[id];
    for at in 0..HELD_PER_CONNECTION_MAX {
        c.out.buf.push(b'.');
        c.out.hold(at, JournalPos(1), HeldKind::Write, 0, 0);
    }
    t.ex.core.holding.add(c);
    id
}

#[test]
fn resumed_client_is_answered_only_after_its_write_is_synced() {
    let (mut t, disk) = node_on_slow_disk();
    let id = client_with_many_replies(&mut t);
    t.send(id, "SET k v\n");
    assert_eq!(t.read(id), "");
    disk.synced.store(1, Ordering::Relaxed);
    t.pass(0);
    assert_eq!(t.read(id), ".".repeat(HELD_PER_CONNECTION_MAX));
    assert_eq!(t.ex.next_deadline_ms(), t.now.mono_ms());
    t.pass(0);
    assert_eq!(t.read(id), "");
    disk.finish();
    t.pass(0);
    assert_eq!(t.read(id), "+OK\n");
}

/// A push message queued between two replies must not cause output to be sent early. The sync of
/// the first write may release only that write's reply and invalidation, not any output of the
/// second write.
#[test]
fn push_message_does_not_release_a_reply_before_its_sync() {
    let (mut t, disk) = node_on_slow_disk();
    let id = t.connect();
    t.send(id, "HELLO 3\nCLIENT TRACKING ON BCAST\n");
    t.read(id);
    t.send(id, "SET k 1\n");
    t.send(id, "SET k 2\n");
    for _ in 0..2 {
        assert_eq!(t.read(id), "");
        disk.finish();
        t.pass(0);
        assert_eq!(t.read(id), "+OK\n>2\n$10\ninvalidate\n*1\n$1\nk\n");
    }
}

/// A half-closed client still gets the replies that wait for a sync. A client that pipes in
/// commands half-closes its connection after the last one.
#[test]
fn half_closed_client_is_still_served() {
    let (mut t, disk) = node_on_slow_disk();
    let id = client_with_many_replies(&mut t);
    t.send(id, "SET k v\n");
    assert!(!t.ex.on_input_over(id));
    disk.synced.store(1, Ordering::Relaxed);
    t.pass(0);
    assert_eq!(t.read(id), ".".repeat(HELD_PER_CONNECTION_MAX));
    assert!(
        !t.ex.is_over(id),
        "its command is executed in the next turn"
    );
    t.pass(0);
    disk.finish();
    t.pass(0);
    assert_eq!(t.read(id), "+OK\n");
    assert!(t.ex.is_over(id));
}

/// Clients whose replies were released by one sync also share the next sync. Otherwise the clients
/// would split into two alternating groups, one writing while the other waits for a sync.
#[test]
fn clients_that_one_sync_has_answered_share_the_next_one() {
    let (mut t, disk) = node_on_slow_disk();
    let [a, b, c] = [(); 3].map(|()| t.connect());
    t.send(a, "SET k 1\n");
    let first = disk.syncing();
    assert!(first > 0, "one alone waits for nobody");
    t.send(b, "SET k 2\n");
    t.send(c, "SET k 3\n");
    assert_eq!(disk.syncing(), first, "the disk is busy");
    disk.finish();
    t.pass(0);
    assert_eq!(t.read(a), "+OK\n");
    let second = disk.syncing();
    assert!(second > first);
    t.send(a, "SET k 4\n");
    disk.finish();
    t.pass(0);
    assert_eq!((t.read(b), t.read(c)), ("+OK\n".into(), "+OK\n".into()));
    assert_eq!(t.ex.next_deadline_ms(), t.now.mono_ms());
    t.send(b, "SET k 5\n");
    assert_eq!(disk.syncing(), second, "others may write, too");
    t.pass(0);
    assert_eq!(disk.syncing() - second, second - first);
    disk.finish();
    t.pass(0);
    assert_eq!((t.read(a), t.read(b)), ("+OK\n".into(), "+OK\n".into()));
}

/// The executor delays an `fsync` so that more clients' writes can share it. The delay is bounded,
/// even if a new client writes in every event loop iteration.
#[test]
fn a_sync_waits_for_further_clients_only_for_a_moment() {
    let (mut t, disk) = node_on_slow_disk();
    let [a, b] = [(); 2].map(|()| t.connect());
    t.ex.on_bytes(a, b"SET k v\r\n");
    t.send(b, "SET k v\n");
    let turns = (1..10).find(|_| {
        assert_eq!(disk.syncing(), 0);
        t.now.mono_us += 500;
        let id = t.connect();
        t.send(id, "SET k v\n");
        disk.syncing() > 0
    });
    assert_eq!(turns, Some(4));
}

#[test]
fn a_write_waits_while_the_disk_is_behind_and_runs_when_it_has_caught_up() {
    let (mut t, disk) = node_on_slow_disk();
    let id = t.connect();
    append(&mut t, &vec![0; 33 << 20], 100);
    t.drive(1, 0);
    t.send(id, "SET k v\n");
    t.drive(1, 0);
    assert_eq!(t.ex.core.engine.stored_len(), 0);
    for _ in 0..4 {
        disk.finish();
        t.drive(1, 0);
    }
    assert_eq!(t.read(id), "+OK\n");
}

/// A replica pauses the replication stream while its disk is slow, because nothing else limits the
/// data waiting to be written to disk.
#[test]
fn slow_disk_applies_backpressure_to_the_stream() {
    let (mut t, files, _) = node(&[("appendonly", "yes"), ("appendfsync", "always")]);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    files.is_stuck.store(true, Ordering::Relaxed);
    let at = crate::replication::apply_stream(&mut t.ex, link, long_write().as_bytes());
    assert!(at.is_some_and(|at| at.is_held));
    files.is_stuck.store(false, Ordering::Relaxed);
    assert!(crate::replication::stream_at(&mut t.ex, link).is_some_and(|at| !at.is_held));
}

/// Returns a write that exceeds the limit on data waiting for the disk.
fn long_write() -> String {
    let value = "v".repeat(65 << 20);
    let len = value.len();
    format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${len}\r\n{value}\r\n")
}

/// A replica pauses the replication stream while its disk is full, because data that the disk
/// cannot accept stays in memory.
#[test]
fn full_disk_applies_backpressure_to_the_stream() {
    let (mut t, ..) = node(&[]);
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let link = t.ex.upstream.last_link();
    t.ex.upstream.note_link(&t.ex.core, link, Stage::Connected);
    let disk = Arc::<Disk>::default();
    crate::persistence::begin_logging(
        &mut t.ex,
        Box::new(Behind {
            given: 0,
            disk: disk.clone(),
        }),
    );
    t.ex.aof.set_state(AofState::On);
    let at = crate::replication::apply_stream(&mut t.ex, link, long_write().as_bytes());
    assert!(at.is_some_and(|at| at.is_held));
    disk.synced.store(u64::MAX, Ordering::Relaxed);
    assert!(crate::replication::stream_at(&mut t.ex, link).is_some_and(|at| !at.is_held));
}

/// Data that waits for a full disk must not cause evictions. Each eviction would add its own
/// deletion to the pending data.
#[test]
fn no_key_is_evicted_for_what_waits_for_a_full_disk() {
    let (mut t, files, _) = node(&[]);
    crate::persistence::begin_logging(
        &mut t.ex,
        Box::new(Behind {
            given: 0,
            disk: Arc::default(),
        }),
    );
    t.ex.aof.set_state(AofState::On);
    let id = t.connect();
    t.send(id, "SET k v\n");
    t.ex.write_to_sinks(Piece::of_file(&vec![b'x'; 8 << 20]));
    files.used_memory.store(8 << 20, Ordering::Relaxed);
    t.send(
        id,
        "CONFIG SET maxmemory-policy allkeys-random maxmemory 1mb\n",
    );
    t.send(id, "SET more v\nDBSIZE\n");
    assert_eq!(t.read(id), "+OK\n+OK\n+OK\n:2\n");
}

/// A replica must not save while an RDB file from its primary is waiting to be loaded. The save
/// would overwrite that file, and the replica would load its own old data instead.
#[test]
fn nothing_is_saved_until_a_primarys_file_is_loaded() {
    let (mut t, ..) = node(&[("save", "1 1")]);
    t.ex.persist.enable();
    let id = t.connect();
    t.send(id, "SET k v\n");
    crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
    let link = t.ex.upstream.last_link();
    t.pass(5000);
    assert!(t.ex.persist.is_saving());
    assert!(
        !crate::replication::make_way_for_sync(&mut t.ex, link + 1),
        "it is another link's"
    );
    assert!(crate::replication::make_way_for_sync(&mut t.ex, link));
    t.pass(5000);
    assert!(!t.ex.persist.is_saving());
    t.send(id, "BGSAVE\nSAVE\n");
    let loading = "-LOADING Valkey is loading the dataset in memory\n";
    assert_eq!(t.read(id), format!("+OK\n{loading}{loading}"));
    // The file is never loaded, because the link fails.
    t.ex.upstream.on_link_down(&mut t.ex.core, link);
    t.pass(5000);
    assert!(t.ex.persist.is_saving());
}

/// Checks that a runtime change of `appendfsync` takes effect. Otherwise the kernel would buffer
/// for half a minute what the operator wants synced every second.
#[test]
fn appendfsync_can_be_changed_at_runtime() {
    let (mut t, files, _) = node(&[("appendonly", "yes")]);
    assert_eq!(t.ex.begin_persistence(), Ok(()));
    let id = t.connect();
    for (policy, rests) in [("no", true), ("everysec", false), ("always", false)] {
        t.send(id, &format!("CONFIG SET appendfsync {policy}\n"));
        assert_eq!(t.read(id), "+OK\n");
        assert_eq!(files.rests.load(Ordering::Relaxed), rests, "{policy}");
    }
}

/// `WAITAOF` counts a write only once it is synced, because data that is only in the page cache is
/// lost in a power failure.
#[test]
fn a_write_counts_as_logged_once_it_is_synced() {
    let (mut t, ..) = node(&[("appendfsync", "everysec")]);
    let disk = Arc::<Disk>::default();
    crate::persistence::begin_logging(
        &mut t.ex,
        Box::new(Behind {
            given: 0,
            disk: disk.clone(),
        }),
    );
    t.ex.aof.set_state(AofState::On);
    let client = t.connect();
    t.send(client, "SET k v\nWAITAOF 1 0 0\n");
    t.pass(10);
    assert_eq!(t.read(client), "+OK\n");
    disk.synced.store(u64::MAX, Ordering::Relaxed);
    t.pass(10);
    assert_eq!(t.read(client), "*2\n:1\n:0\n");
}

#[test]
fn a_turn_visits_a_waiting_client_only_if_its_reply_may_be_ready() {
    let (mut t, _disk) = node_on_slow_disk();
    let id = client_with_many_replies(&mut t);
    t.pass(0);
    t.ex.core.conns[id].out.drop_held();
    t.pass(0);
    assert_eq!(t.ex.core.holding.len(), 1, "a visit would have removed it");

    let c = &mut t.ex.core.conns[id];
    c.out.buf.push(b'!');
    c.out.hold(0, JournalPos(0), HeldKind::Write, 0, 0);
    t.ex.core.holding.add(c);
    t.pass(0);
    assert_eq!(t.read(id), "!");
}
