//! Tests of a record table's segments.

use super::*;
use std::collections::BTreeSet;

#[test]
fn secret_factors_prevent_crafted_collisions() {
    // Craft colliding keys: each ends with a public hash factor. The hash XORs that word with
    // the factor and multiplies by the resulting zero, which cancels the rest of the key.
    let key = |n: u64| [n.to_le_bytes(), PUBLIC[1].to_le_bytes()].concat();
    let hashes = |factors: &[u64; 3]| {
        let all = (0..1000).map(|n| hash_by(factors, &key(n)));
        all.collect::<BTreeSet<u64>>().len()
    };
    assert_eq!(hashes(&PUBLIC), 1);
    let secret = [
        0x243f_6a88_85a3_08d3,
        0x1319_8a2e_0370_7344,
        0xa409_3822_299f_31d0,
    ];
    assert_eq!(hashes(&secret), 1000);
}

#[test]
fn probing_in_groups_matches_probing_slot_by_slot() {
    let mut rng = crate::rng::Rng::new(6);
    for _ in 0..20_000 {
        let mut segment = Segment::new(0, 0, SLOTS_MIN << rng.index(4));
        let (len, gaps) = (segment.tags.len(), 2 + rng.index(30));
        let tags = [1, 2, 0x7f, 0x80, 0x81, 0xff];
        segment
            .tags
            .fill_with(|| tags[rng.index(6)] * u8::from(rng.index(gaps) > 0));
        segment.tags[rng.index(len)] = 0;
        let hash = rng.next_u64() << 8 | u64::from(tags[rng.index(6)]);
        let is_wanted = |slot: usize| slot.is_multiple_of(3);
        let mut slots = (segment.home(hash)..).map(|slot| slot % len);
        let plain = slots.find_map(|slot| match segment.tags[slot] {
            0 => Some(Err(slot)),
            t => (t == tag(hash) && is_wanted(slot)).then_some(Ok(slot)),
        });
        assert_eq!(Some(segment.probe(hash, is_wanted)), plain);
    }
}
