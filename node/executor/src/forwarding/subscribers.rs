//! Subscriber counts, which each node of a durable server replicates to its [peers](super::peers).
//!
//! ```text
//! kind of subscription (1 byte) | subscribers (8 bytes) | channel or pattern
//! ```
//!
//! A frame carries the current count, not a delta. The initial transfer can therefore be spread
//! over many turns and interleaved with updates.

use super::frames::{self, Invalid, NO_CLIENT};
use crate::account::{Account, Charge};
use crate::core::Core;
use crate::pubsub::{Channels, Kind};
use bytes::{Buf, BufMut};
use holdfast_engine::glob;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The kinds of subscription. The index is the code on the wire.
pub(super) const KINDS: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Shard];
/// Sending the initial copy of all subscriber counts pauses while the link has this many bytes
/// queued. This bounds the work per event loop iteration.
const COPY_BYTES_MAX: u64 = 64 << 10;

fn code_of(kind: Kind) -> usize {
    match kind {
        Kind::Channel => 0,
        Kind::Pattern => 1,
        Kind::Shard => 2,
    }
}

/// Approximate memory of a count, without its name.
const ENTRY_BYTES: usize = 48;

/// A channel or pattern, with its number of subscribers.
pub(super) type Count = (Kind, Box<[u8]>, usize);

/// How many subscribers each channel and pattern has at another node.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    by_kind: [BTreeMap<Box<[u8]>, usize>; KINDS.len()],
    bytes: usize,
    charge: Charge,
}

impl Counts {
    pub fn of(&self, kind: Kind) -> &BTreeMap<Box<[u8]>, usize> {
        &self.by_kind[code_of(kind)]
    }

    pub fn subscribers(&self, kind: Kind, name: &[u8]) -> usize {
        self.of(kind).get(name).copied().unwrap_or(0)
    }

    /// Returns how many times the other node delivers a message on `channel`.
    pub fn receivers(&self, channel: &[u8], sharded: bool) -> usize {
        if sharded {
            return self.subscribers(Kind::Shard, channel);
        }
        let patterns = self.of(Kind::Pattern).iter();
        let matching = patterns.filter(|(pattern, _)| glob::matches(pattern, channel));
        self.subscribers(Kind::Channel, channel) + matching.map(|(_, n)| n).sum::<usize>()
    }

    /// Whether any subscription could match a keyspace event. Every pattern is assumed to match.
    pub fn may_match_events(&self) -> bool {
        let from = (Bound::Included(&b"__"[..]), Bound::Unbounded);
        let next = self.of(Kind::Channel).range::<[u8], _>(from).next();
        !self.of(Kind::Pattern).is_empty() || next.is_some_and(|it| it.0.starts_with(b"__"))
    }

    /// Applies the payload of a frame.
    pub(super) fn apply(&mut self, rest: &[u8]) -> Result<(), Invalid> {
        if let Some((kind, name, count)) = Counts::decode(rest)? {
            self.set(kind, name, count);
        }
        Ok(())
    }

    /// Decodes the payload of a frame. Returns `None` for a kind added by a later version.
    pub(super) fn decode(mut rest: &[u8]) -> Result<Option<Count>, Invalid> {
        let kind = KINDS.get(usize::from(rest.try_get_u8()?));
        let count = usize::try_from(rest.try_get_u64_le()?).map_err(|_| Invalid)?;
        Ok(kind.map(|kind| (*kind, rest.into(), count)))
    }

    pub(super) fn set(&mut self, kind: Kind, name: Box<[u8]>, count: usize) {
        let counts = &mut self.by_kind[code_of(kind)];
        let bytes = holdfast_heap::block_bytes(name.len()) + ENTRY_BYTES;
        let old = match count {
            0 => counts.remove(&name),
            _ => counts.insert(name, count),
        };
        self.bytes += bytes * usize::from(count > 0);
        self.bytes -= bytes * usize::from(old.is_some());
        self.charge.resize(self.bytes);
    }

    /// Fails if the counts are large and memory has run out. Closing their link frees them.
    pub(super) fn check_room(&self, core: &Core) -> Result<(), Invalid> {
        if self.bytes > holdfast_resp::UNCHECKED_BYTES && core.host.memory_margin() == 0 {
            tracing::warn!(
                "This node lacks the memory for another node's or proxy's subscriptions"
            );
            return Err(Invalid);
        }
        Ok(())
    }

    /// Charges the memory of the counts to `account` from now on.
    pub(super) fn charge_to(&mut self, account: &Account) {
        self.charge.set(account, self.bytes);
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Count> + use<> {
        self.bytes = 0;
        self.charge.resize(0);
        let all = KINDS.into_iter().zip(std::mem::take(&mut self.by_kind));
        all.flat_map(|(kind, counts)| counts.into_iter().map(move |(name, n)| (kind, name, n)))
    }
}

/// How far this node has got in sending the initial copy of its subscriber counts to another node.
#[derive(Debug, Default)]
pub(super) struct Feed {
    /// Index into [`KINDS`].
    kind: usize,
    last_sent: Option<Box<[u8]>>,
}

impl Feed {
    pub fn is_complete(&self) -> bool {
        self.kind == KINDS.len()
    }

    /// Appends the counts of `changed` and the next part of the initial transfer. `queued` is the
    /// link's current backlog in bytes.
    pub fn send(
        &mut self,
        out: &mut Vec<u8>,
        queued: u64,
        channels: &Channels,
        changed: &[(Kind, Box<[u8]>)],
    ) {
        for (kind, name) in changed {
            let count = channels.of(*kind).get(name).map_or(0, BTreeSet::len);
            put(out, *kind, name, count);
        }
        let end = out.len() + COPY_BYTES_MAX.saturating_sub(queued) as usize;
        while let Some(&kind) = KINDS.get(self.kind).filter(|_| out.len() < end) {
            let from = (self.last_sent.as_deref()).map_or(Bound::Unbounded, Bound::Excluded);
            let mut rest = channels.of(kind).range::<[u8], _>((from, Bound::Unbounded));
            self.last_sent = rest.next().map(|(name, subscribers)| {
                put(out, kind, name, subscribers.len());
                name.clone()
            });
            self.kind += usize::from(self.last_sent.is_none());
        }
    }
}

fn put(out: &mut Vec<u8>, kind: Kind, name: &[u8], count: usize) {
    frames::put(out, frames::Kind::Subscribers, NO_CLIENT, |out| {
        encode_count(out, kind, name, count);
    });
}

pub(super) fn encode_count(out: &mut Vec<u8>, kind: Kind, name: &[u8], count: usize) {
    out.push(code_of(kind) as u8);
    out.put_u64_le(count as u64);
    out.extend_from_slice(name);
}
