//! The `OWNED_SLOTS` extension of `PING`, `PONG` and `MEET`: the slots that the sender's shard owns
//! according to its log.
//!
//! After many migrations a shard may own alternating slots, and every message repeats all of them.
//! They are therefore grouped by epoch, of which there are few:
//!
//! ```text
//!  0  u64  taken
//!  8  20B  by
//! 28  u32  moves
//! 32  u32  runs    number of slot ranges
//! 36  u32  reserved
//! 40  …    { u16 first | u16 last } for each range, zero-padded to a multiple of 8;
//!          if runs is 0, a bitmap of all slots, as in the header
//! ```
//!
//! No slot appears under two epochs. Earlier releases receive the claims individually
//! (`SLOT_CLAIMS`).

use crate::claim::{SlotClaim, SlotClaims};
use holdfast_ids::{BITMAP_LEN, SLOTS, ShardId, SlotEpoch, SlotSet};

const HEAD_LEN: usize = 40;
const RUN_LEN: usize = 4;

/// The slots of one epoch.
struct Group<'a> {
    epoch: [u8; 32],
    slots: Slots<'a>,
}

enum Slots<'a> {
    Runs(&'a [[u8; RUN_LEN]]),
    Bitmap(&'a [u8; BITMAP_LEN]),
}

/// Splits off the first group. Returns `None` if it is truncated or malformed.
fn split(data: &[u8]) -> Option<(Group<'_>, &[u8])> {
    let (head, rest) = data.split_first_chunk::<HEAD_LEN>()?;
    let (epoch, runs) = head.split_first_chunk()?;
    let runs = u32::from_be_bytes(*runs.first_chunk()?) as usize;
    let (slots, rest) = match runs {
        0 => {
            let (bitmap, rest) = rest.split_first_chunk()?;
            (Slots::Bitmap(bitmap), rest)
        }
        1..=SLOTS_MAX => {
            let (all, rest) = rest.split_at_checked((runs * RUN_LEN).next_multiple_of(8))?;
            let (all, _) = all.as_chunks();
            (Slots::Runs(&all[..runs]), rest)
        }
        _ => return None,
    };
    let epoch = *epoch;
    Some((Group { epoch, slots }, rest))
}

const SLOTS_MAX: usize = SLOTS as usize;

fn groups(mut data: &[u8]) -> impl Iterator<Item = Option<Group<'_>>> {
    std::iter::from_fn(move || {
        if data.is_empty() {
            return None;
        }
        let Some((group, rest)) = split(data) else {
            data = &[];
            return Some(None);
        };
        data = rest;
        Some(Some(group))
    })
}

impl Group<'_> {
    fn taken(&self) -> u64 {
        let taken = self.epoch.first_chunk().copied();
        u64::from_be_bytes(taken.unwrap_or_default())
    }

    fn epoch(&self) -> SlotEpoch {
        let [by @ .., a, b, c, d] = &self.epoch[8..] else {
            unreachable!("an epoch has 32 bytes");
        };
        SlotEpoch {
            taken: self.taken(),
            by: ShardId(by.try_into().unwrap_or_default()),
            moves: u32::from_be_bytes([*a, *b, *c, *d]),
        }
    }

    /// Returns the group's slots, or `None` if a range is invalid.
    fn slots(&self) -> Option<SlotSet> {
        let runs = match self.slots {
            Slots::Bitmap(bitmap) => return Some(SlotSet::from_bitmap(bitmap)),
            Slots::Runs(runs) => runs,
        };
        let run = |[a, b, c, d]: &[u8; RUN_LEN]| {
            let (first, last) = (u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d]));
            (first <= last && last < SLOTS).then_some((first, last))
        };
        let runs: Option<Vec<_>> = runs.iter().map(run).collect();
        Some(SlotSet::from_ranges(runs?))
    }
}

/// Returns whether `data` is a valid encoding of one shard's claims. No slot may appear twice,
/// which bounds the decoded size.
pub(super) fn is_valid(data: &[u8]) -> bool {
    let mut all = SlotSet::new();
    groups(data).all(|group| {
        let Some(slots) = group.and_then(|group| group.slots()) else {
            return false;
        };
        let is_new = !slots.intersects(&all);
        all.extend(&slots);
        is_new
    })
}

/// Returns the greatest [`SlotEpoch::taken`].
pub fn max_taken(data: &[u8]) -> u64 {
    let taken = groups(data).flatten().map(|group| group.taken());
    taken.max().unwrap_or(0)
}

/// Decodes the output of [`encode_owned`] as claims of the shard `owner`.
pub fn decode_owned(data: &[u8], owner: ShardId) -> SlotClaims {
    let mut claims = Vec::new();
    for group in groups(data).flatten() {
        let (epoch, slots) = (group.epoch(), group.slots().unwrap_or_default());
        let claim = |(first, last)| SlotClaim {
            first,
            last,
            epoch,
            owner,
        };
        claims.extend(slots.ranges().map(claim));
    }
    claims.sort_unstable_by_key(|claim| claim.first);
    SlotClaims::sorted(claims)
}

/// Encodes the claims of one shard.
pub fn encode_owned(claims: &[SlotClaim]) -> Vec<u8> {
    let mut by_epoch: Vec<&SlotClaim> = claims.iter().collect();
    by_epoch.sort_by_key(|claim| claim.epoch);
    let mut out = Vec::new();
    for claims in by_epoch.chunk_by(|a, b| a.epoch == b.epoch) {
        let epoch = claims[0].epoch;
        let is_bitmap = claims.len() * RUN_LEN > BITMAP_LEN;
        let runs = if is_bitmap { 0 } else { claims.len() as u32 };
        out.extend_from_slice(&epoch.taken.to_be_bytes());
        out.extend_from_slice(&epoch.by.0);
        out.extend_from_slice(&epoch.moves.to_be_bytes());
        out.extend_from_slice(&runs.to_be_bytes());
        out.extend_from_slice(&[0; 4]);
        let runs = claims.iter().map(|claim| (claim.first, claim.last));
        if is_bitmap {
            SlotSet::from_ranges(runs).write_bitmap(&mut out);
            continue;
        }
        for (first, last) in runs {
            out.extend_from_slice(&first.to_be_bytes());
            out.extend_from_slice(&last.to_be_bytes());
        }
        out.resize(out.len().next_multiple_of(8), 0);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: ShardId = ShardId::NONE;

    fn claim(first: u16, last: u16, taken: u64) -> SlotClaim {
        let (by, moves) = (ShardId([7; 20]), 3);
        SlotClaim {
            first,
            last,
            epoch: SlotEpoch { taken, by, moves },
            owner: OWNER,
        }
    }

    #[test]
    fn claims_round_trip_in_order() {
        let few = vec![claim(0, 9, 5), claim(10, 10, 4), claim(12, 16383, 5)];
        let many: Vec<_> = (0..SLOTS)
            .map(|slot| claim(slot, slot, 1 + u64::from(slot % 2)))
            .collect();
        for (claims, len) in [(few, 2 * 48), (many, 2 * (40 + 2048)), (Vec::new(), 0)] {
            let data = encode_owned(&claims);
            assert_eq!(data.len(), len);
            assert!(is_valid(&data));
            assert!(decode_owned(&data, OWNER).iter().eq(&claims));
            let taken = claims.iter().map(|claim| claim.epoch.taken).max();
            assert_eq!(max_taken(&data), taken.unwrap_or(0));
        }
    }

    #[test]
    fn encoding_matches_documented_layout() {
        let data = encode_owned(&[claim(5, 258, 9)]);
        let mut expected = vec![0, 0, 0, 0, 0, 0, 0, 9];
        expected.extend([7; 20]);
        expected.extend([0, 0, 0, 3, 0, 0, 0, 1, 0, 0, 0, 0]);
        expected.extend([0, 5, 1, 2, 0, 0, 0, 0]);
        assert_eq!(data, expected);
    }

    #[test]
    fn invalid_encodings_are_rejected() {
        let good = encode_owned(&[claim(5, 9, 1)]);
        let twice = [good.clone(), encode_owned(&[claim(9, 9, 2)])].concat();
        let cut = good[..good.len() - 8].to_vec();
        let with = |at: usize, byte: u8| {
            let mut data = good.clone();
            data[at] = byte;
            data
        };
        // Too many ranges, missing ranges, `first > last`, and a slot out of range.
        let bad = [with(32, 1), with(35, 9), with(41, 10), with(42, 0x40)];
        for data in bad.into_iter().chain([twice, cut]) {
            assert!(!is_valid(&data), "{data:?}");
        }
    }
}
