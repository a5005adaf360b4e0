//! The listpack encoding of a sorted set: alternating members and scores, in order. Scores are
//! stored as text, so searches probe few of them and readers parse only those that they need.

use super::{Entry, Score};
use crate::types::limits::TypeLimits;
use crate::types::listpack::{Listpack, MAX_BYTES};
use holdfast_resp::format_double;
use smallvec::SmallVec;

/// Returns the entry at position `at` and the position of the next one.
#[inline]
pub(super) fn entry(lp: &Listpack, at: usize) -> (Entry<'_>, Option<usize>) {
    let (member, at) = lp.get_and_next(at);
    let (score, next) = lp.get_and_next(at.expect("a score follows its member"));
    ((member, Score::of(score)), next)
}

/// Returns the position of the entry before position `at`.
#[inline]
pub(super) fn prev(lp: &Listpack, at: usize) -> Option<usize> {
    lp.prev(lp.prev(at)?)
}

/// The positions of the first entries of a listpack, which are found on demand.
#[derive(Default)]
pub(super) struct Positions(SmallVec<u32, 128>);

impl Positions {
    /// Returns the position of the entry at `rank`, which must exist.
    pub fn get(&mut self, lp: &Listpack, rank: usize) -> usize {
        let mut last = self.0.last().map(|at| *at as usize);
        self.0.extend((self.0.len()..rank + 1).map(|_| {
            last = match last {
                Some(at) => lp.next(at).and_then(|at| lp.next(at)),
                None => lp.first(),
            };
            last.expect("a rank is below the length") as u32
        }));
        self.0[rank] as usize
    }
}

/// Returns the rank and position of the first entry that does not satisfy `pred`. The entries that
/// do must form a prefix.
pub(super) fn partition(lp: &Listpack, pred: impl Fn(Entry<'_>) -> bool) -> (usize, usize) {
    let holds = |at: usize| pred(entry(lp, at).0);
    // Check both ends first, because most sorted sets grow at one end.
    let Some(mut high_at) = prev(lp, lp.end()).filter(|last| !holds(*last)) else {
        return (lp.len() / 2, lp.end());
    };
    let (mut positions, mut low, mut high) = (Positions::default(), 0, lp.len() / 2 - 1);
    let mut probe = 0;
    while low < high {
        match positions.get(lp, probe) {
            at if holds(at) => low = probe + 1,
            at => (high, high_at) = (probe, at),
        }
        probe = low.midpoint(high);
    }
    (high, high_at)
}

/// Inserts a member that must not be present.
pub(super) fn insert(lp: &mut Listpack, member: &[u8], score: f64) {
    let (_, at) = partition(lp, |(other, here)| {
        let here = here.get();
        here < score || here == score && other.bytes(&mut None) < member
    });
    lp.insert_pair(at, member, &format_double(score));
}

/// Packs sorted entries. Returns `None` if they exceed the limits.
pub(super) fn collect<'a>(
    entries: impl ExactSizeIterator<Item = Entry<'a>>,
    limits: &TypeLimits,
) -> Option<Listpack> {
    let mut lp = (entries.len() <= limits.zset_entries).then(Listpack::new)?;
    for (member, score) in entries {
        if member.byte_len() > limits.zset_value || lp.byte_len() + member.byte_len() > MAX_BYTES {
            return None;
        }
        lp.push_pair(member.bytes(&mut None), score.text(&mut None));
    }
    Some(lp)
}
