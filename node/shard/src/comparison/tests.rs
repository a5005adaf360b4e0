use super::*;
use holdfast_engine::{BadPayload, EngineConfig, StrValue, Value, ValueCodec, ValueRef};
use holdfast_ids::ShardId;
use holdfast_raft_log::{Committed, Leadership, LeadershipId};
use holdfast_slot_migration::ShardSlots;

const A: MemberId = MemberId([1; 20]);
const B: MemberId = MemberId([2; 20]);

struct NoCodec;

impl ValueCodec for NoCodec {
    fn dump(&self, _: ValueRef<'_>) -> Vec<u8> {
        Vec::new()
    }

    fn load(&self, _: &[u8]) -> Result<Value, BadPayload> {
        Err(BadPayload::VersionOrChecksum)
    }
}

fn engine(seed: u64, keys: usize) -> Engine {
    let config = EngineConfig {
        hash_seed: [seed, 1],
        shares_cursors: true,
        ..EngineConfig::default()
    };
    let mut engine = Engine::new(config, Box::new(NoCodec));
    for n in 0..keys {
        engine.load_key(
            0,
            n.to_string().as_bytes(),
            None,
            Value::Str(StrValue::Int(1)),
        );
    }
    engine
}

/// Returns a member that has applied the first entry of leader `A`.
fn log(me: MemberId) -> Replica {
    let mut replica = Replica::new(me, ShardSlots::new(ShardId([9; 20])));
    commit(&mut replica, 0, 1, None);
    if me == A {
        let _ = replica.on_leadership(Leadership::Leader(LeadershipId {
            term: 1,
            first_index: 0,
        }));
    }
    replica
}

fn commit(replica: &mut Replica, index: u64, term: u64, payload: Option<bytes::Bytes>) {
    replica
        .on_committed(&Committed {
            index,
            term,
            leader: A,
            payload,
        })
        .unwrap();
}

#[derive(Default)]
struct Shard {
    primary: Comparison,
    replica: Comparison,
    now_ms: u64,
}

impl Shard {
    /// Compares for ten seconds. Returns the number of differences, on which both nodes must agree.
    fn run(&mut self, primary: &Engine, replica: &Engine) -> usize {
        for _ in 0..100 {
            self.now_ms += 100;
            if let Some(sent) = self.primary.probe(B, (primary, &log(A)), self.now_ms, 0) {
                let reply = self.replica.answer(A, replica, &sent.probe, self.now_ms);
                self.primary.on_reply(B, &sent, Some(reply), self.now_ms);
            }
        }
        let count = self.primary.differences().count();
        assert_eq!(count, self.replica.differences().count());
        count
    }
}

#[test]
fn a_probe_matches_only_the_entry_that_the_primary_has_executed() {
    let mut primary = log(A);
    let write = primary.propose_effects(b"write").unwrap().payload;
    let sent = Comparison::default().probe(B, (&engine(0, 0), &primary), 0, 0);
    let probe = sent.unwrap().probe;
    for (term, expected) in [(1, Ordering::Equal), (2, Ordering::Greater)] {
        let mut replica = log(B);
        assert_eq!(position_for(&replica, &probe), Ordering::Less);
        commit(&mut replica, 1, term, Some(write.clone()));
        assert_eq!(position_for(&replica, &probe), expected);
        commit(&mut replica, 2, term, None);
        assert_eq!(position_for(&replica, &probe), Ordering::Greater);
    }
}

#[test]
fn a_probe_does_not_match_an_entry_that_raft_has_inserted_before_the_write() {
    let (mut primary, mut replica) = (log(A), log(B));
    let _ = primary.propose_effects(b"write").unwrap();
    let sent = Comparison::default().probe(B, (&engine(0, 0), &primary), 0, 0);
    let probe = sent.unwrap().probe;
    commit(&mut replica, 1, 1, None);
    assert_eq!(position_for(&replica, &probe), Ordering::Greater);
}

#[test]
fn the_differences_of_a_member_are_forgotten_when_it_leaves() {
    let mut shard = Shard::default();
    assert_eq!(shard.run(&engine(0, 9), &engine(0, 8)), 1);
    shard.primary.retain(&[B]);
    assert_eq!(shard.primary.differences().count(), 1);
    shard.primary.retain(&[]);
    assert_eq!(shard.primary.differences().count(), 0);
}

#[test]
fn missing_and_surplus_keys_are_found_and_cleared() {
    for (own, other) in [(9000, 9001), (9002, 9000), (0, 9000), (9000, 0)] {
        let (mut shard, primary) = (Shard::default(), engine(0, own));
        let expected = own.abs_diff(other).min(DIFFERENCES_MAX);
        assert_eq!(shard.run(&primary, &engine(0, other)), expected);
        // The primary restarts.
        shard.primary = Comparison::default();
        assert_eq!(shard.run(&primary, &primary), 0);
        assert!(shard.primary.passes > 0 && shard.primary.keys >= own as u64);
    }
}

#[test]
fn a_large_key_stays_reported_while_its_equal_parts_are_compared() {
    let [primary, replica] = [1, 2].map(|last| {
        let (mut engine, mut bytes) = (engine(0, 0), vec![0; 6 << 20]);
        bytes[3 << 20] = last;
        engine.load_key(0, b"k", None, Value::Str(StrValue::Bytes(bytes)));
        engine
    });
    let mut shard = Shard::default();
    assert_eq!(shard.run(&primary, &replica), 1);
    assert_eq!(shard.run(&primary, &primary), 0);
}

#[test]
fn members_with_other_seeds_are_visibly_not_compared() {
    let mut shard = Shard::default();
    assert_eq!(shard.run(&engine(1, 9), &engine(2, 9)), 0);
    assert_eq!(shard.primary.state(B, shard.now_ms), State::Incompatible);
    assert_eq!(shard.primary.passes, 0);
}

#[test]
fn missed_probes_stall_the_comparison_until_one_succeeds() {
    let (mut shard, data) = (Shard::default(), engine(0, 9));
    assert_eq!(shard.run(&data, &data), 0);
    // The last result has expired by the first probe.
    shard.now_ms += 600_000;
    for expected in [State::Waiting, State::Waiting, State::Stalled] {
        shard.now_ms += 60_000;
        let (primary, now_ms) = (&mut shard.primary, shard.now_ms);
        let sent = primary.probe(B, (&data, &log(A)), now_ms, 0).unwrap();
        let mut reply = ProbeReply::default();
        reply.set_outcome(Outcome::Missed);
        primary.on_reply(B, &sent, Some(reply), now_ms);
        assert_eq!(primary.state(B, now_ms), expected);
    }
    assert_eq!(shard.run(&data, &data), 0);
    assert_eq!(shard.primary.state(B, shard.now_ms), State::Running);
    let later_ms = shard.now_ms + 600_000;
    assert_eq!(shard.primary.state(B, later_ms), State::Waiting);
}
