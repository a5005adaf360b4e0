//! Tests of a durable shard that has been made a replica of an external server with `REPLICAOF`.
//! The shard's leader receives that server's replication stream and writes it to the shard's log
//! ([`crate::replication::replica`]).

mod promotion;

use super::Test;
use crate::config;
use crate::connection::{Close, ConnId, Wait};
use crate::core::files::Loaded;
use crate::core::routing::{Endpoint, Routing};
use crate::journal::quorum::QuorumJournal;
use crate::migration::exec::PauseId;
use crate::persistence::rdb::aux_fields::StreamStart;
use crate::persistence::rdb::load::SyncEnd;
use crate::replication::primary::Stage;
use crate::replication::replica::{Stage as LinkStage, Taken};
use holdfast_engine::{LoadBatch, LoadHead};
use holdfast_ids::{JobId, MemberId, NodeId, ShardId, SlotRanges};
use holdfast_raft_log::{Committed, Leadership, LeadershipId};
use holdfast_rdb::DumpCodec;
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::origin::{Origin, Reached};
use holdfast_shard::replica::Replica;
use holdfast_shard::state::ShardState;
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::sync::Arc;

/// The id of the first replication link.
pub(crate) const LINK: u64 = 1;
const INCR: &[u8] = b"*2\r\n$4\r\nINCR\r\n$1\r\nk\r\n";

pub(crate) fn leader(level: Level) -> Test {
    let mut t = Test::with(false, &[("durability", "quorum")]);
    lead(&mut t, level, 1);
    t
}

/// Makes the node the leader of a shard with an empty log.
fn lead(t: &mut Test, level: Level, term: u64) {
    lead_with(t, ShardSlots::new(ShardId([9; 20])), level, term);
}

/// Like [`lead`], with the given slot state in the log.
fn lead_with(t: &mut Test, slots: ShardSlots, level: Level, term: u64) {
    let replica = Replica::new(MemberId([1; 20]), slots).at_level(level);
    let journal = QuorumJournal::new(replica, Default::default());
    t.ex.set_journal(journal.into());
    let first_index = 0;
    crate::durability::take_leadership(
        &mut t.ex,
        Leadership::Leader(LeadershipId { term, first_index }),
    );
}

/// Returns the leader of a cluster shard that owns `slots` and has no data.
fn leader_with_slots(slots: Option<SlotRanges>) -> Test {
    let settings = [("durability", "quorum"), ("cluster-enabled", "yes")];
    let mut t = Test::with(false, &settings);
    let mut shard = ShardSlots::new(ShardId([9; 20]));
    if let Some(slots) = slots {
        let assign = SlotRecord::Assign { slots, taken: 1 };
        assert!(shard.apply(&assign).is_ok());
    }
    lead_with(&mut t, shard, Level::NEWEST, 1);
    t
}

/// Returns a newly elected leader of a shard whose log says that the shard replicates from the
/// external server `origin`.
fn next_leader(origin: Origin) -> Test {
    let mut t = Test::with(false, &[("durability", "quorum")]);
    let shard = ShardSlots::new(ShardId([9; 20]));
    let replica = Replica::new(MemberId([1; 20]), shard).at_level(Level::NEWEST);
    let journal = QuorumJournal::new(
        replica.with_state(ShardState {
            origin: Some(origin),
            ..ShardState::default()
        }),
        Default::default(),
    );
    t.ex.set_journal(journal.into());
    let (term, first_index) = (2, 0);
    crate::durability::take_leadership(
        &mut t.ex,
        Leadership::Leader(LeadershipId { term, first_index }),
    );
    t
}

/// Sends `line` on a new connection and returns the reply.
pub(crate) fn ask(t: &mut Test, line: &str) -> String {
    let id: ConnId = t.connect();
    t.send(id, line);
    t.read(id)
}

/// Feeds one chunk of the primary's RDB file, after which the stream resumes at offset 100.
pub(crate) fn take(t: &mut Test, piece: Loaded) -> Taken {
    let start = StreamStart {
        id: "s".repeat(40),
        offset: 100,
    };
    crate::replication::log_file_piece(&mut t.ex, LINK, piece, &start)
}

/// Returns an RDB chunk with one key whose value has the given length.
fn key_of(t: &Test, bytes: usize) -> Loaded {
    let mut batch = LoadBatch::new(t.ex.core.engine.placer());
    let head = LoadHead {
        db: 0,
        key: b"k",
        expire_at_ms: None,
        access: None,
    };
    batch.push_str(&head, &vec![b'v'; bytes]);
    Loaded::Keys(batch)
}

#[test]
fn a_durable_shard_takes_the_data_of_a_primary_and_no_writes() {
    let mut t = leader(Level::NEWEST);
    assert_eq!(ask(&mut t, "REPLICAOF primary 6379\n"), "", "not committed");
    assert!(matches!(take(&mut t, Loaded::Accepted), Taken::Piece(None)));
    let mut batch = LoadBatch::new(t.ex.core.engine.placer());
    let head = LoadHead {
        db: 0,
        key: b"k",
        expire_at_ms: None,
        access: None,
    };
    batch.push_str(&head, b"1");
    let taken = take(&mut t, Loaded::Keys(batch));
    assert!(matches!(taken, Taken::Piece(Some(_))), "{taken:?}");
    assert!(ask(&mut t, "GET k\n").starts_with("-LOADING "));
    let taken = take(&mut t, Loaded::End);
    assert!(matches!(taken, Taken::End(SyncEnd::Loaded)), "{taken:?}");

    let at = crate::replication::apply_stream(&mut t.ex, LINK, &[INCR, b"*1\r\n$4\r\n"].concat());
    let at = at.expect("the link is wanted");
    assert_eq!(at.executed, 100 + INCR.len() as u64);
    assert_eq!(at.offset, 0, "nothing is committed");
    assert!(ask(&mut t, "SET k 7\n").starts_with("-READONLY "));
    assert_eq!(ask(&mut t, "GET k\n"), "", "it waits for the commit");
    let info = ask(&mut t, "INFO replication\n");
    assert!(info.contains("master_host:primary\n"));
    // The operator must not stop the primary yet.
    assert!(info.contains("master_link_status:down\n"), "{info}");
    assert!(ask(&mut t, "ROLE\n").ends_with("\nsync\n:-1\n"));

    // After losing leadership, this node leaves replication to the next leader.
    let (leader, term) = (None, 2);
    crate::durability::take_leadership(&mut t.ex, Leadership::Follower { leader, term });
    assert_eq!(
        crate::replication::apply_stream(&mut t.ex, LINK, INCR),
        None
    );
    let taken = take(&mut t, Loaded::Accepted);
    assert!(matches!(taken, Taken::End(SyncEnd::GivenUp)), "{taken:?}");
}

/// A shard that follows an external primary rejects `DEBUG POPULATE`, although it is not flagged as
/// a write. The primary's RDB file may contain the same keys.
#[test]
fn debug_populate_is_rejected_while_following_a_primary() {
    let settings = [("durability", "quorum"), ("enable-debug-command", "yes")];
    let mut t = Test::with(false, &settings);
    lead(&mut t, Level::NEWEST, 1);
    ask(&mut t, "REPLICAOF primary 6379\n");
    let refused = ask(&mut t, "DEBUG POPULATE 1\n");
    assert!(refused.starts_with("-READONLY "), "{refused}");
}

/// A long value from the external primary's RDB file is appended to the log no faster than the log
/// commits. Exceeding the limit on uncommitted bytes would make the leader step down, and the next
/// leader would fail on the same file.
#[test]
fn a_long_value_of_a_file_is_logged_as_fast_as_it_is_committed() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    let piece = key_of(&t, 20 << 20);
    let taken = take(&mut t, piece);
    assert!(matches!(taken, Taken::Piece(Some(_))), "{taken:?}");
    let taken = take(&mut t, Loaded::End);
    assert!(matches!(taken, Taken::Later(Loaded::End)), "{taken:?}");
    let (in_flight, _) = t.ex.quorum().expect("a log").replica().pending_bytes();
    assert!(in_flight < 10 << 20, "{in_flight}");
}

/// An element that is too long for one entry makes the rest fall back to one `RESTORE`.
#[test]
fn a_large_collection_of_a_file_is_logged_in_steps() {
    for last_bytes in [1, 2 << 20] {
        let mut source = Test::new(false);
        ask(&mut source, &format!("RPUSH l {:01000}\n", 0).repeat(2000));
        let (core, last) = (&mut source.ex.core, vec![b'e'; last_bytes]);
        core.execute_quietly(0, &[b"RPUSH", b"l", &last]);
        core.execute_quietly(0, &[b"EXPIRE", b"l", b"99"]);
        let (value, expire_at_ms) = core.engine.resident(0, b"l").expect("a list");

        let mut t = leader(Level::NEWEST);
        ask(&mut t, "REPLICAOF primary 6379\n");
        take(&mut t, Loaded::Accepted);
        let mut batch = LoadBatch::new(t.ex.core.engine.placer());
        let head = LoadHead {
            db: 0,
            key: b"l",
            expire_at_ms,
            access: None,
        };
        batch.push(&head, value.to_value());
        take(&mut t, Loaded::Keys(batch));
        let steps = (0..99).position(|_| matches!(take(&mut t, Loaded::End), Taken::End(_)));
        assert!(steps >= Some(3), "{steps:?}");
        assert_eq!(t.ex.core.engine.digest(), core.engine.digest());
    }
}

/// When the log rejects a proposal, the leader starts a new period of leadership within the same
/// Raft term. This discards the parts of a long value that were already logged. The value must then
/// be logged again from the start, or the full sync would never finish.
#[test]
fn a_long_value_is_logged_again_in_another_leadership() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    let starts = [0, t.ex.core.shard.journal.position().0];
    take(&mut t, Loaded::Accepted);
    t.ex.flush_effects();
    for (start, index) in starts.into_iter().zip(1..) {
        let entry = Entry::new(start, Body::Effects(Default::default()));
        let entry = Committed {
            index,
            term: 1,
            leader: MemberId([1; 20]),
            payload: entry.encode(Level::NEWEST).ok(),
        };
        assert!(crate::durability::apply_committed(&mut t.ex, [entry].into()).is_plain());
    }
    let piece = key_of(&t, 20 << 20);
    take(&mut t, piece);
    let logs = |t: &mut Test| {
        let taken = take(t, Loaded::End);
        assert!(matches!(taken, Taken::Later(Loaded::End)), "{taken:?}");
        t.ex.quorum().expect("a log").replica().pending_bytes().1 > 0
    };
    assert!(logs(&mut t));
    let (term, first_index) = (1, 9);
    let leadership = Leadership::Leader(LeadershipId { term, first_index });
    assert!(
        !crate::durability::take_leadership(&mut t.ex, leadership),
        "nothing is to be rebuilt"
    );
    assert!(logs(&mut t));
}

/// A chunk of the replication stream that is slow to execute is executed in time slices. Otherwise
/// the leader would stall and be replaced before it had logged anything, and the next leader would
/// stall on the same chunk.
#[test]
fn slow_stream_chunk_is_executed_incrementally() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    t.slice_scripts();
    let piece = INCR.repeat(5);
    let end = 100 + piece.len() as u64;
    let begun = crate::replication::apply_stream(&mut t.ex, LINK, &piece);
    let begun = begun.expect("the link is wanted");
    assert!(begun.is_held && begun.executed < end, "{begun:?}");
    for _ in 0..4 {
        assert!(crate::replication::apply_stream(&mut t.ex, LINK, b"").is_some());
    }
    let ended = crate::replication::apply_stream(&mut t.ex, LINK, b"").expect("the link is wanted");
    assert_eq!((ended.executed, ended.is_held), (end, false));
}

/// A blocked `XREAD` must be woken when its stream arrives in the external primary's RDB file. It
/// cannot rely on the next write to that key, which may not come for a long time.
#[test]
fn a_reader_gets_what_has_come_with_the_file() {
    let mut primary = Test::new(false);
    let id = primary.connect();
    primary.send(id, "XADD s 1-1 f v\n");
    primary.read(id);
    primary.send(id, "DUMP s\n");
    let parts: Vec<&[u8]> = primary.ex.core.conns[id].out.ready().collect();
    let reply = parts.concat();
    let payload = reply.splitn(2, |byte| *byte == b'\n').nth(1);
    let payload = payload.and_then(|bytes| bytes.strip_suffix(b"\r\n"));
    let stream = DumpCodec::default().decode(payload.expect("a string"));

    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    ask(&mut t, "XREAD BLOCK 0 STREAMS s 0\n");
    assert!(!t.ex.blocked.is_empty());
    take(&mut t, Loaded::Accepted);
    let mut batch = LoadBatch::new(t.ex.core.engine.placer());
    let head = LoadHead {
        db: 0,
        key: b"s",
        expire_at_ms: None,
        access: None,
    };
    batch.push(&head, stream.expect("a stream"));
    take(&mut t, Loaded::Keys(batch));
    take(&mut t, Loaded::End);
    assert!(t.ex.blocked.is_empty());
}

/// A script from the external primary may call a command by its original name, or by the name that
/// `rename-command` gives it here, because the primary may or may not use the same renaming. The
/// log always gets the original name, because the other members may not know the new one.
#[test]
fn a_script_of_the_primary_may_call_renamed_commands() {
    let renames = ["--rename-command", "INCR", "bump"];
    let mut config = config::from_args(&renames).expect("a command that there is");
    config.force("durability", "quorum").expect("a directive");
    let mut t = Test::of(false, config);
    lead(&mut t, Level::NEWEST, 1);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    let mut eval = Vec::new();
    let script = "redis.call('bump', 'n') redis.call('incr', 'n')";
    holdfast_resp::write::command(&mut eval, &["EVAL", script, "0"]);
    assert!(crate::replication::apply_stream(&mut t.ex, LINK, &eval).is_some());
    let logged = String::from_utf8_lossy(t.ex.core.fx.bytes()).into_owned();
    assert!(!logged.contains("bump"), "{logged}");
    assert_eq!(logged.matches("incr").count(), 2, "{logged}");
    assert_eq!(t.ex.core.stats.unexpected_errors, 0);
}

/// A script from the primary is logged as its effects, because other members may lack the script,
/// and their clocks differ.
#[test]
fn a_script_of_the_primary_is_logged_as_what_it_writes() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    let mut eval = Vec::new();
    let script = "redis.call('set', 'made', 1) redis.call('set', 'too', 1)";
    holdfast_resp::write::command(&mut eval, &["EVAL", script, "0"]);
    let at = crate::replication::apply_stream(&mut t.ex, LINK, &eval);
    assert_eq!(at.map(|at| at.executed), Some(100 + eval.len() as u64));
    let logged = String::from_utf8_lossy(t.ex.core.fx.bytes()).into_owned();
    assert!(
        logged.contains("MULTI") && logged.contains("made"),
        "{logged}"
    );
    assert!(!logged.contains("redis.call"), "{logged}");

    // The offset advances past the script only once its effects are complete.
    t.slice_scripts();
    let mut long = Vec::new();
    let script = "for i = 1, 10000 do end redis.call('set', 'late', 1)";
    holdfast_resp::write::command(&mut long, &["EVAL", script, "0"]);
    let begun =
        crate::replication::apply_stream(&mut t.ex, LINK, &long).expect("the link is wanted");
    assert!(begun.is_held && t.ex.scripts.is_paused());
    t.finish_scripts();
    let ended = crate::replication::stream_at(&mut t.ex, LINK).expect("the link is wanted");
    assert_eq!(ended.executed, begun.executed + long.len() as u64);
    assert!(t.ex.core.key_exists(0, b"late"));
}

/// A script from the primary that is interrupted by a leadership change must not advance the
/// offset, so that the next leader requests it again.
#[test]
fn a_script_that_is_cut_off_with_the_leadership_does_not_count() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    t.slice_scripts();
    let script = "redis.call('set', 'a', 1) for i = 1, 10000 do end redis.call('set', 'b', 1)";
    let mut eval = Vec::new();
    holdfast_resp::write::command(&mut eval, &["EVAL", script, "0"]);
    let begun =
        crate::replication::apply_stream(&mut t.ex, LINK, &eval).expect("the link is wanted");
    assert!(t.ex.scripts.is_paused());
    let (leader, term) = (None, 2);
    let leadership = Leadership::Follower { leader, term };
    crate::durability::end_script_of_other_leadership(&mut t.ex, leadership);
    t.finish_scripts();
    assert!(!t.ex.core.key_exists(0, b"b"));
    // Nor may the script be started again in the time before the executor processes the leadership
    // change.
    assert_eq!(crate::replication::apply_stream(&mut t.ex, LINK, b""), None);
    assert!(!t.ex.scripts.is_paused());
    assert_eq!(t.ex.upstream.executed_offset(&t.ex.core), begun.executed);
}

/// Renamed or disabled commands that a script from the primary calls are logged under their
/// original names. The other members do not know the names from `rename-command`, and would stop at
/// such an entry.
#[test]
fn what_a_script_of_the_primary_calls_is_logged_by_its_own_name() {
    let names = ["--rename-command", "INCR", "bump"];
    let none = ["--rename-command", "APPEND", ""];
    let mut config = config::from_args(&[names, none].concat()).expect("commands that there are");
    config.force("durability", "quorum").expect("a directive");
    let mut t = Test::of(false, config);
    lead(&mut t, Level::NEWEST, 1);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    let mut eval = Vec::new();
    let script = "redis.call('bump', 'n') redis.call('append', 'k', 'v')";
    holdfast_resp::write::command(&mut eval, &["EVAL", script, "0"]);
    assert!(crate::replication::apply_stream(&mut t.ex, LINK, &eval).is_some());
    assert_eq!(t.ex.core.stats.unexpected_errors, 0);
    let logged = String::from_utf8_lossy(t.ex.core.fx.bytes()).to_lowercase();
    assert!(
        logged.contains("incr") && logged.contains("append") && !logged.contains("bump"),
        "{logged}"
    );
}

/// A shard takes over slots from its external primary only once it has applied the primary's
/// replication stream up to the final offset. It refuses if that offset belongs to a different
/// replication id.
#[test]
fn a_shard_succeeds_its_primary_once_it_has_the_whole_stream() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    let taken = take(&mut t, Loaded::End);
    assert!(matches!(taken, Taken::End(SyncEnd::Loaded)), "{taken:?}");
    let slots = SlotRanges::single(7);
    let mut succeed = |id: &str, offset| {
        let id = id.repeat(40);
        crate::replication::succeed_primary(&mut t.ex, &StreamStart { id, offset }, &slots, 9)
    };
    assert_eq!(succeed("s", 101), Ok(None));
    assert!(succeed("x", 100).is_err());
    let proposed = succeed("s", 100);
    assert!(succeed("s", 100).is_err(), "it follows nobody");
    assert!(!t.ex.core.role().has_primary());

    let record = proposed.expect("it can").expect("it has all");
    assert!(t.ex.awaits_outcome(record));
    // Simulate that the log entry proposing the takeover was overwritten by another leader, and
    // that this node was then re-elected. It must no longer wait for that entry.
    lead(&mut t, Level::NEWEST, 3);
    assert!(!t.ex.awaits_outcome(record));
}

/// A shard cannot import slots and follow an external primary at the same time. An import first
/// deletes the keys in its slots, including those received from the primary.
#[test]
fn slot_imports_and_following_exclude_each_other() {
    let stage = SlotRecord::Stage {
        job: JobId([1; 20]),
        slots: SlotRanges::single(7),
        source: ShardId([2; 20]),
        source_node: NodeId([3; 20]),
        epochs: Default::default(),
    };
    let mut t = leader(Level::NEWEST);
    assert!(crate::migration::propose_slots(&mut t.ex, stage.clone()));
    let refused = ask(&mut t, "REPLICAOF primary 6379\n");
    assert!(refused.contains("being migrated"), "{refused}");

    let mut t = leader(Level::NEWEST);
    let (slots, taken) = (SlotRanges::single(7), 9);
    let assign = SlotRecord::Assign { slots, taken };
    assert_eq!(crate::migration::slot_change_refusal(&t.ex, &assign), None);
    ask(&mut t, "REPLICAOF primary 6379\n");
    assert!(t.ex.core.role().has_primary());
    assert!(!crate::migration::propose_slots(&mut t.ex, stage));
    assert!(crate::migration::slot_change_refusal(&t.ex, &assign).is_some());
}

/// A cluster shard that owns no slots rejects `REPLICAOF`. Otherwise it would copy an external
/// server's data and be promoted without any error, but then refuse all clients because it owns
/// none of their keys' slots.
#[test]
fn a_shard_without_slots_follows_primaries_of_its_cluster_only() {
    let mut t = leader_with_slots(None);
    let refused = ask(&mut t, "REPLICAOF primary 6379\n");
    assert!(refused.contains("CLUSTER ADDSLOTSRANGE"), "{refused}");
    assert!(!t.ex.core.role().has_primary());
    let followed = crate::replication::replicate_by_log(&mut t.ex, "primary".into(), 6379);
    assert!(followed.is_ok(), "{followed:?}");

    let mut t = leader_with_slots(Some(SlotRanges::all()));
    assert_eq!(ask(&mut t, "REPLICAOF primary 6379\n"), "", "not committed");
    assert!(t.ex.core.role().has_primary());
    let slots = SlotRanges::all();
    let refused = crate::migration::slot_change_refusal(&t.ex, &SlotRecord::Unassign { slots });
    assert!(refused.is_some_and(|why| why.contains("REPLICAOF NO ONE")));
}

/// Replication stops if the primary uses a database that the shard lacks. Keys in that database
/// would be unreachable here, and the shard's replicas would not receive them.
#[test]
fn a_shard_stops_where_its_primary_uses_a_database_that_it_lacks() {
    let command = |line: &str| {
        let mut bytes = Vec::new();
        let words: Vec<&str> = line.split(' ').collect();
        holdfast_resp::write::command(&mut bytes, &words);
        bytes
    };
    let transaction = ["MULTI", "INCR k", "SELECT 16", "INCR k", "EXEC"];
    for lines in [&["SELECT 16"][..], &["MOVE k 16"], &transaction] {
        let mut t = leader(Level::NEWEST);
        ask(&mut t, "REPLICAOF primary 6379\n");
        take(&mut t, Loaded::Accepted);
        take(&mut t, Loaded::End);
        let known = [INCR, &command("SELECT 15"), INCR].concat();
        let lacking: Vec<u8> = lines.iter().flat_map(|line| command(line)).collect();
        let reached = 100 + known.len() as u64;
        // The commands that need the missing database are sent again, as after a reconnect, and
        // fail again.
        for stream in [[&known[..], &lacking].concat(), lacking] {
            assert_eq!(
                crate::replication::apply_stream(&mut t.ex, LINK, &stream),
                None,
                "{lines:?}"
            );
            assert_eq!(
                t.ex.upstream.executed_offset(&t.ex.core),
                reached,
                "{lines:?}"
            );
            t.ex.upstream.on_link_down(&mut t.ex.core, LINK);
            assert!(crate::replication::continue_stream(&mut t.ex, LINK, None));
        }
    }
}

#[test]
fn a_shard_without_memory_stops_before_its_primarys_next_write() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    let full = Box::new(super::memory_room::Overdrawn(32.into()));
    let roomy = std::mem::replace(&mut t.ex.core.host, full);
    assert_eq!(
        crate::replication::apply_stream(&mut t.ex, LINK, INCR),
        None
    );
    assert_eq!(t.ex.upstream.executed_offset(&t.ex.core), 100);
    let full_sync = take(&mut t, Loaded::Accepted);
    assert!(matches!(full_sync, Taken::End(_)), "the copy stays");
    t.ex.core.host = roomy;
    t.ex.upstream.on_link_down(&mut t.ex.core, LINK);
    assert!(crate::replication::continue_stream(&mut t.ex, LINK, None));
    assert!(crate::replication::apply_stream(&mut t.ex, LINK, INCR).is_some());
    assert!(t.ex.core.key_exists(0, b"k"));
}

/// A transaction cannot be repeated, because its earlier commands have taken effect.
#[test]
fn a_primarys_write_that_runs_out_of_memory_is_repeated_unless_in_a_transaction() {
    use crate::replication::{apply_stream, continue_stream};
    let encode = |lines: &[&str]| {
        let mut bytes = Vec::new();
        for line in lines {
            holdfast_resp::write::command(&mut bytes, &Vec::from_iter(line.split(' ')));
        }
        bytes
    };
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    let tight = || Box::new(super::memory_room::Overdrawn(0.into()));
    let roomy = std::mem::replace(&mut t.ex.core.host, tight());
    let write = encode(&["SETRANGE large 8000000 x"]);
    assert_eq!(apply_stream(&mut t.ex, LINK, &write), None);
    assert_eq!(t.ex.upstream.executed_offset(&t.ex.core), 100);
    t.ex.core.host = roomy;
    t.ex.upstream.on_link_down(&mut t.ex.core, LINK);
    assert!(continue_stream(&mut t.ex, LINK, None));
    assert!(apply_stream(&mut t.ex, LINK, &write).is_some());
    assert!(t.ex.core.key_exists(0, b"large"));
    assert_eq!(t.ex.upstream.unapplied(&t.ex.core), 0);

    t.ex.core.host = tight();
    let transaction = encode(&["MULTI", "INCR k", "SETRANGE other 8000000 x", "EXEC"]);
    apply_stream(&mut t.ex, LINK, &transaction);
    let end = 100 + (write.len() + transaction.len()) as u64;
    assert_eq!(t.ex.upstream.executed_offset(&t.ex.core), end);
    assert_eq!(t.ex.upstream.unapplied(&t.ex.core), 1);
}

/// A standalone shard logs its primary's `FLUSHSLOT` as deletions of keys, because the other
/// members can apply only per-key commands.
#[test]
fn a_shard_without_a_cluster_empties_a_slot_like_its_primary() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    let mut flush = Vec::new();
    let slot = holdfast_engine::key_slot(b"k").to_string();
    holdfast_resp::write::command(&mut flush, &["CLUSTER", "FLUSHSLOT", &slot]);
    assert!(crate::replication::apply_stream(&mut t.ex, LINK, &[INCR, &flush].concat()).is_some());
    assert!(!t.ex.core.key_exists(0, b"k"));
    let logged = String::from_utf8_lossy(t.ex.core.fx.bytes()).into_owned();
    assert!(
        logged.contains("UNLINK") && !logged.contains("FLUSHSLOT"),
        "{logged}"
    );
}

/// A shard counts as following an external primary only once its applied log names that primary. It
/// is not enough that the log has reached the position at which the change was proposed, because
/// another leader may have written a different entry there.
#[test]
fn a_shard_follows_once_its_log_says_so() {
    let mut t = leader(Level::NEWEST);
    let upto = crate::replication::replicate_by_log(&mut t.ex, "primary".into(), 6379);
    let upto = upto.expect("it is empty");
    assert!(!t.ex.is_logged_to_follow("primary", 6379, upto));
    let origin = Origin {
        host: "primary".into(),
        port: 6379,
        reached: Reached::Nothing,
        is_unrelated: false,
    };
    for (origin, follows) in [(None, false), (Some(origin), true)] {
        let shard = ShardSlots::new(ShardId([9; 20]));
        let replica = Replica::restored(MemberId([1; 20]), shard, upto, None);
        let replica = replica.with_state(ShardState {
            origin,
            ..ShardState::default()
        });
        let journal = QuorumJournal::new(replica, Default::default());
        t.ex.set_journal(journal.into());
        assert_eq!(t.ex.is_logged_to_follow("primary", 6379, upto), follows);
    }
}

/// After a rebuild, a waiting `REPLICAOF` must not run before the leader starts serving. Otherwise
/// the log would name an external primary while this leader still accepted client writes, and the
/// next leader would overwrite those writes with the primary's data.
#[test]
fn parked_replicaof_runs_only_once_the_leader_serves() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "SET k v\n");
    t.ex.flush_effects();
    let (term, first_index) = (2, 0);
    let leadership = Leadership::Leader(LeadershipId { term, first_index });
    assert!(
        crate::durability::take_leadership(&mut t.ex, leadership),
        "what it has written is lost"
    );
    let client = t.connect();
    let words = [&b"REPLICAOF"[..], b"other", b"6379"].map(Into::into);
    t.ex.park(client, Wait::Route, words.into());

    let shard = ShardSlots::new(ShardId([9; 20]));
    let replica = Replica::new(MemberId([1; 20]), shard).at_level(Level::NEWEST);
    let engine = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
    assert!(crate::durability::install_state(&mut t.ex, engine, replica).is_some());
    assert!(!t.ex.core.role().has_primary());
    t.ex.retry_woken();
    assert_eq!(t.read(client), "", "not committed");
    assert_eq!(t.ex.core.role(), crate::core::role::NodeRole::CopyingLeader);
}

/// A leader that is removed from its shard stops replicating from its external primary. Other
/// removed members may still follow this leader, and they notice their own removal only when its
/// messages stop. If it kept logging the primary's writes, its messages would never stop.
#[test]
fn a_leader_that_was_removed_follows_nobody() {
    let mut t = next_leader(Origin {
        host: "primary".into(),
        port: 6379,
        reached: Reached::Nothing,
        is_unrelated: false,
    });
    assert!(t.ex.core.role().has_primary());
    crate::durability::on_removed(&mut t.ex);
    assert!(!t.ex.core.role().has_primary());
    assert!(
        t.ex.core.shard.journal.origin().is_some(),
        "the log says the same"
    );
    let (term, first_index) = (3, 0);
    crate::durability::take_leadership(
        &mut t.ex,
        Leadership::Leader(LeadershipId { term, first_index }),
    );
    assert!(!t.ex.core.role().has_primary(), "it is elected again");
    for line in ["REPLICAOF other 6379\n", "REPLICAOF NO ONE\n"] {
        let refused = ask(&mut t, line);
        assert!(refused.starts_with("-CLUSTERDOWN "), "{refused}");
    }
}

/// A leader that is removed from its shard disconnects its external replicas, which would otherwise
/// serve stale data forever.
#[test]
fn nobody_follows_a_leader_that_was_removed() {
    let mut t = leader(Level::NEWEST);
    let outside = t.connect();
    t.ex.replicas.handshake(outside).stage = Stage::Online;
    crate::durability::on_removed(&mut t.ex);
    assert_eq!(t.ex.core.conns[outside].close, Close::Now);
}

/// Checks that the previous primary's offset is not acknowledged to a new primary. Otherwise the
/// new primary would count the shard as having writes that it has not received (`WAIT`).
#[test]
fn previous_primarys_offset_is_not_acknowledged_to_the_new_one() {
    let reached = Reached::Place {
        stream: "b".repeat(40),
        offset: 1000,
        db: 0,
        refused: 0,
    };
    let mut t = next_leader(Origin {
        host: "primary".into(),
        port: 6379,
        reached,
        is_unrelated: false,
    });
    take(&mut t, Loaded::Accepted);
    take(&mut t, Loaded::End);
    let at = crate::replication::apply_stream(&mut t.ex, LINK, b"");
    let at = at.expect("the link is wanted");
    assert_eq!((at.executed, at.offset), (100, 0));
}

/// `REPLICAOF` rejects an empty host, because the log uses an empty host to mean "no primary". A
/// later leader would conclude that replication had ended, and serve the partly synced data.
#[test]
fn a_shard_follows_no_server_without_a_name() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    take(&mut t, Loaded::Accepted);
    let refused = ask(&mut t, "REPLICAOF \"\" 6379\n");
    assert!(refused.starts_with("-ERR Invalid master host"), "{refused}");
    assert_eq!(t.ex.followed(), Some(("primary".into(), 6379)));
}

/// A shard that replicates from an external primary accepts no replicas. Two servers that replicate
/// from each other would exchange the same commands forever.
#[test]
fn nobody_follows_a_shard_that_follows() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    let refused = ask(&mut t, "PSYNC ? -1\n");
    assert!(refused.starts_with("-NOMASTERLINK "), "{refused}");
}

/// A shard that replicates from an external primary reports `slave_priority:0`, so that Sentinel
/// never selects it for a failover. The shard would refuse the promotion, and the failed primary's
/// clients would be left waiting.
#[test]
fn no_sentinel_chooses_a_shard_that_follows() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "REPLICAOF primary 6379\n");
    let info = ask(&mut t, "INFO replication\n");
    assert!(info.contains("\nslave_priority:0\n"), "{info}");
}

/// `INFO` lists a replica outside the shard as `follower0`, not as `slave0`. This hides it from a
/// Sentinel that monitors the shard, which would otherwise reconfigure it.
#[test]
fn a_server_outside_of_the_shard_is_not_listed_as_its_replica() {
    let mut t = leader(Level::NEWEST);
    let outside = t.connect();
    t.ex.replicas.handshake(outside).stage = Stage::Online;
    let info = ask(&mut t, "INFO replication\n");
    assert!(info.contains("\nconnected_slaves:0\n"), "{info}");
    assert!(info.contains("\nfollower0:ip="), "{info}");
    assert!(!info.contains("\nslave0:"), "{info}");
}

/// Checks that a standalone shard with keys rejects `REPLICAOF`, as a cluster shard with slots
/// does.
#[test]
fn replicaof_is_rejected_if_a_standalone_shard_has_keys() {
    let mut t = leader(Level::NEWEST);
    ask(&mut t, "SET k 1\n");
    let refused = ask(&mut t, "REPLICAOF primary 6379\n");
    assert!(refused.contains("FLUSHALL"), "{refused}");
    ask(&mut t, "FLUSHALL\nREPLICAOF primary 6379\n");
    assert!(t.ex.core.role().has_primary());
}

/// `REPLICAOF` is rejected while a slot is being imported with `MIGRATE`. The full sync would
/// delete the keys imported so far, and their source has already deleted its copies.
#[test]
fn replicaof_is_rejected_while_a_slot_is_importing() {
    let settings = [("durability", "quorum"), ("cluster-enabled", "yes")];
    let mut t = Test::with(false, &settings);
    let mut slots = ShardSlots::new(ShardId([9; 20]));
    let (slot, node) = (7, NodeId([8; 20]));
    let open = SlotRecord::SetImporting { slot, node };
    assert!(slots.apply(&open).is_ok());
    lead_with(&mut t, slots, Level::NEWEST, 1);
    let refused = crate::replication::follow_refusal(&mut t.ex, Some("primary"));
    assert!(refused.is_some_and(|why| why.contains("being migrated")));
    assert_eq!(crate::replication::follow_refusal(&mut t.ex, None), None);
}

/// A shard on several machines rejects `REPLICAOF` with a local address. On the next leader, that
/// address would refer to a different server.
#[test]
fn a_shard_on_several_machines_follows_no_local_address() {
    let mut t = leader(Level::NEWEST);
    let mut is_refused = |ips: [&str; 2], host: &str| {
        let nodes = [1, 2].map(|n| NodeId([n; 20]));
        let endpoint = |(node, ip): (NodeId, &str)| Endpoint {
            node,
            ip: ip.into(),
            host: ip.into(),
            host_v6: ip.into(),
            port: 7000,
            tls_port: 0,
        };
        let endpoints = nodes.into_iter().zip(ips).map(endpoint).collect();
        let mut routing = Routing::new(nodes[0], endpoints, std::iter::empty());
        routing.shard.extend(nodes);
        t.ex.core.shard.routing = Some(Arc::new(routing));
        crate::replication::follow_refusal(&mut t.ex, Some(host)).is_some()
    };
    let apart = ["10.0.0.1", "10.0.0.2"];
    for host in ["127.0.0.1", "localhost", "::1"] {
        assert!(is_refused(apart, host), "{host}");
        // Both nodes are on this machine, whichever address they use for it.
        assert!(!is_refused(["127.0.0.1"; 2], host), "{host}");
        assert!(!is_refused(["10.0.0.1", "127.0.0.1"], host), "{host}");
    }
    assert!(!is_refused(apart, "10.0.0.1"));
}

/// A durable shard rejects `FAILOVER`, because its data is durable on the quorum but not on an
/// external replica.
#[test]
fn a_durable_shard_is_not_handed_to_a_follower() {
    let mut t = leader(Level::NEWEST);
    let refused = ask(&mut t, "FAILOVER\n");
    assert!(refused.contains("durability quorum"), "{refused}");
}

/// The periodic `PING` for external replicas goes through the log, so it is suspended during a
/// leadership transfer. The next leader might not receive that entry, and this node would then have
/// to rebuild its data from the log.
#[test]
fn nothing_is_logged_for_followers_while_a_shard_is_handed_over() {
    let mut t = leader(Level::NEWEST);
    let conn = t.connect();
    let (id, offset) = ("s".repeat(40), t.ex.core.shard.journal.position().0);
    t.ex.replicas
        .adopt_stream(&mut t.ex.core, StreamStart { id, offset });
    let now_s = t.ex.core.now.unix_us / 1_000_000;
    let follower = t.ex.replicas.handshake(conn);
    (follower.stage, follower.acked_at_s) = (Stage::Online, now_s);
    let is_pinged = |t: &mut Test| {
        let before = t.ex.core.shard.journal.position();
        t.pass(11_000);
        t.ex.core.shard.journal.position() > before
    };
    crate::migration::pause_slots(&mut t.ex, PauseId::HandOver, &SlotRanges::all());
    assert!(!is_pinged(&mut t));
    crate::migration::resume_slots(&mut t.ex, PauseId::HandOver);
    assert!(is_pinged(&mut t));
}

/// A shard rejects `REPLICAOF` while one of its members runs a version that does not support it. If
/// that member became leader, it would accept client writes instead of replicating.
#[test]
fn a_shard_with_a_member_of_an_older_version_follows_nobody() {
    let mut t = leader(Level::FUNCTIONS);
    let refused = ask(&mut t, "REPLICAOF primary 6379\n");
    assert!(refused.contains("newest version"), "{refused}");
    assert!(!t.ex.core.role().has_primary());
}
