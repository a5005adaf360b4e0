//! Compares the primary's data with each replica's, one short range at a time.
//!
//! 1. The primary digests a [range](holdfast_engine::compare) between two commands. Its memory
//!    includes its uncommitted entries, so the [`Probe`] names the last of those.
//! 2. The replica digests the same range when it has applied exactly that entry. The probe takes
//!    one hop, and the next entry needs a commit, so the probe nearly always arrives in time.
//!    Otherwise, or if the entry never commits, the range is tried again.
//! 3. If the sums differ, the primary probes smaller parts of the range, and finally lists their
//!    keys. A key is thus reported only after at least two probes have failed.
//! 4. Both nodes remember such a key, so that a failover does not hide it. They recheck it until all
//!    its items have been equal again.
//!
//! Nothing is logged, no write waits, and no data is changed.

mod pair;
#[cfg(test)]
mod tests;
pub mod wire;

use crate::replica::Replica;
use holdfast_engine::Engine;
use holdfast_engine::compare::{Budget, Cursor, KeyDigest, Range, member_order};
use holdfast_ids::MemberId;
use holdfast_raft_log::EntryId;
use pair::{DIFFERENCES_MAX, LISTED_KEYS_MAX, Pair};
pub use pair::{Difference, State};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use wire::{Outcome, Probe, ProbeReply, ProbedKey, decode_cursor, encode_cursor};

/// Estimated time of one digest at the primary. The simulator's data sets are small.
const PROBE_NS: usize = if cfg!(madsim) { 5_000 } else { 400_000 };
/// Longer key names are truncated.
pub const NAME_BYTES_MAX: usize = 128;

/// A data node's comparisons, as the primary or as a replica. All times are monotonic.
#[derive(Debug, Default)]
pub struct Comparison {
    pairs: BTreeMap<MemberId, Pair>,
    /// The number of keys, and of complete passes, compared with any member.
    pub keys: u64,
    pub passes: u64,
}

/// A probe that awaits its reply.
#[derive(Debug)]
pub struct Sent {
    pub probe: Probe,
    range: Range,
    keys: usize,
}

/// Returns whether `replica` is before, at or beyond the state that `probe` reflects. Another
/// history counts as beyond.
pub fn position_for(replica: &Replica, probe: &Probe) -> Ordering {
    let entry = probe.entry.as_ref().and_then(wire::decode_entry);
    let is_exact =
        replica.position().0 == probe.position && replica.pending_len() == 0 && !replica.is_ahead();
    match replica.last_applied().zip(entry) {
        Some((last, entry)) if last == entry && is_exact => Ordering::Equal,
        Some((last, entry)) if last.index < entry.index => Ordering::Less,
        _ => Ordering::Greater,
    }
}

/// Returns the last entry that the primary has proposed. If Raft inserts an entry of its own, the
/// index is too low, and no replica has the primary's position there.
pub fn last_proposed(replica: &Replica) -> Option<EntryId> {
    let (leadership, last) = (replica.serving()?, replica.last_applied()?);
    Some(match replica.pending_len() as u64 {
        0 => last,
        pending => EntryId {
            term: leadership.term,
            leader: replica.me(),
            index: last.index + pending,
        },
    })
}

impl Comparison {
    /// Forgets all members but `peers`, the shard's other data nodes.
    pub fn retain(&mut self, peers: &[MemberId]) {
        self.pairs.retain(|peer, _| peers.contains(peer));
    }

    pub fn differences(&self) -> impl Iterator<Item = &Difference> {
        self.pairs.values().flat_map(|pair| &pair.differences)
    }

    pub fn state(&self, peer: MemberId, now_ms: u64) -> State {
        let pair = self.pairs.get(&peer);
        pair.map_or(State::Waiting, |pair| pair.state(now_ms))
    }

    /// Returns when the next probe for `peer` is due.
    pub fn due_ms(&self, peer: MemberId) -> u64 {
        self.pairs.get(&peer).map_or(0, Pair::due_ms)
    }

    /// Digests the next range for `peer`. All effects must have been proposed.
    pub fn probe(
        &mut self,
        peer: MemberId,
        (engine, replica): (&Engine, &Replica),
        now_ms: u64,
        unix_ms: u64,
    ) -> Option<Sent> {
        if engine.has_lost() {
            return None;
        }
        // Unlike effects, slot records change memory only when they commit.
        let entry = last_proposed(replica).filter(|_| replica.pending_records().is_empty())?;
        let pair = self.pairs.entry(peer).or_default();
        let plan = pair.plan(now_ms, replica.position().0)?;
        pair.probed_ms.get_or_insert(now_ms);
        let mut range = Range {
            from: plan.from,
            to: plan.to,
            now_ms: unix_ms,
            has_member_order: !pair.lacks_member_order,
        };
        let (ns, keys) = (PROBE_NS, plan.keys);
        let (digests, reached) = engine.digest_range(&range, Budget { ns, keys });
        range.to = reached;
        let is_listed = plan.keys <= LISTED_KEYS_MAX;
        let probe = Probe {
            entry: Some(wire::encode_entry(entry)),
            position: replica.position().0,
            key_order: engine.key_order().unwrap_or(0),
            member_order: range.has_member_order.then(member_order),
            from: encode_cursor(range.from),
            to: encode_cursor(range.to),
            now_ms: unix_ms,
            sum: (!is_listed).then(|| sum(&digests)),
            keys: digests.iter().filter(|_| is_listed).map(listed).collect(),
            is_recheck: plan.is_recheck,
        };
        let keys = completed(&digests, &range);
        Some(Sent { probe, range, keys })
    }

    /// Answers a probe. `engine` must be [at its position](position_for).
    pub fn answer(
        &mut self,
        primary: MemberId,
        engine: &Engine,
        probe: &Probe,
        now_ms: u64,
    ) -> ProbeReply {
        // A replica is compared only with the primary, which thus decides about earlier findings.
        let mut pair = self.pairs.remove(&primary).unwrap_or_default();
        let earlier = std::mem::take(&mut self.pairs).into_values();
        earlier
            .flat_map(|it| it.differences)
            .for_each(|it| pair.add(it));
        let pair = self.pairs.entry(primary).or_insert(pair);
        let mut reply = ProbeReply::default();
        // Lost keys are known to differ until they are repaired.
        if engine.has_lost() {
            return reply;
        }
        let ends = decode_cursor(&probe.from).zip(decode_cursor(&probe.to));
        let Some((from, to)) = ends.filter(|_| engine.key_order() == Some(probe.key_order)) else {
            pair.suspend(State::Incompatible, now_ms);
            reply.set_outcome(Outcome::Incompatible);
            return reply;
        };
        reply.member_order = Some(member_order());
        pair.lacks_member_order = probe.member_order != reply.member_order;
        if pair.lacks_member_order && probe.member_order.is_some() {
            return reply;
        }
        let range = Range {
            from,
            to,
            now_ms: probe.now_ms,
            has_member_order: !pair.lacks_member_order,
        };
        // The same data can cost more in another encoding, and this node may have far more.
        let (ns, keys) = (2 * PROBE_NS, usize::MAX);
        let (digests, reached) = engine.digest_range(&range, Budget { ns, keys });
        if reached != to || probe.sum.is_some_and(|theirs| theirs != sum(&digests)) {
            reply.set_outcome(Outcome::Unclear);
            reply.reached = encode_cursor(reached);
            return reply;
        }
        if probe.sum.is_none() {
            reply.differing = differing(&digests, &probe.keys);
        }
        if pair.on_compared(&range, &reply.differing, probe, now_ms) {
            self.keys += completed(&digests, &range) as u64;
            self.passes += u64::from(to == Cursor::END);
        }
        let suspect = pair.differences.first();
        reply.suspect = suspect
            .map(|it| encode_cursor(it.unchecked))
            .unwrap_or_default();
        reply.set_outcome(Outcome::Compared);
        reply
    }

    /// Handles the reply to a probe. `None` means that the member's release has no comparison.
    pub fn on_reply(
        &mut self,
        peer: MemberId,
        sent: &Sent,
        reply: Option<ProbeReply>,
        now_ms: u64,
    ) {
        let Some(pair) = self.pairs.get_mut(&peer) else {
            return;
        };
        let Some(reply) = reply else {
            return pair.suspend(State::Unsupported, now_ms);
        };
        if let Some(order) = reply.member_order {
            pair.lacks_member_order = order != member_order();
        }
        match reply.outcome() {
            Outcome::Missed => {}
            Outcome::Incompatible => pair.suspend(State::Incompatible, now_ms),
            Outcome::Disabled => pair.suspend(State::Off, now_ms),
            Outcome::Unclear => {
                let reached = decode_cursor(&reply.reached).unwrap_or(sent.range.to);
                pair.narrow(sent, reached);
            }
            Outcome::Compared => {
                pair.peer_suspect = decode_cursor(&reply.suspect);
                if pair.on_compared(&sent.range, &reply.differing, &sent.probe, now_ms) {
                    self.keys += sent.keys as u64;
                    self.passes += u64::from(sent.range.to == Cursor::END);
                }
            }
        }
    }
}

fn sum(digests: &[KeyDigest<'_>]) -> u64 {
    digests
        .iter()
        .fold(0, |sum, it| sum.wrapping_add(it.digest))
}

/// Returns the number of keys that end in the range.
fn completed(digests: &[KeyDigest<'_>], range: &Range) -> usize {
    digests.partition_point(|it| it.key < range.to.key)
}

fn listed(key: &KeyDigest<'_>) -> ProbedKey {
    ProbedKey {
        cursor: encode_cursor(Cursor::before(key.key)),
        name: key
            .name
            .get(..NAME_BYTES_MAX)
            .unwrap_or(key.name)
            .to_vec()
            .into(),
        digest: key.digest,
    }
}

/// Returns the first keys that only one side has, or whose digests differ.
fn differing(own: &[KeyDigest<'_>], theirs: &[ProbedKey]) -> Vec<ProbedKey> {
    let own = own.iter().take(theirs.len() + DIFFERENCES_MAX).map(listed);
    let mut keys = BTreeMap::new();
    for key in own.chain(theirs.iter().cloned()) {
        if keys.remove(&key.cursor).as_ref() != Some(&key) {
            keys.insert(key.cursor.clone(), key);
        }
    }
    keys.into_values().take(DIFFERENCES_MAX).collect()
}
