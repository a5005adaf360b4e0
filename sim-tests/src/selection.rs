//! Selects what a batch of simulations covers: the subject of each seed, and a sample of the
//! injected bugs.

use crate::plan::Subject;

/// Returns the kind of simulation that a seed runs unless `--subject` overrides it.
pub fn subject_of(seed: u64) -> Subject {
    if seed.is_multiple_of(21) {
        Subject::Shapes
    } else if seed.is_multiple_of(3) {
        Subject::Log
    } else if seed.is_multiple_of(14) {
        Subject::Shapes
    } else if seed.is_multiple_of(7) {
        Subject::Members
    } else if seed.is_multiple_of(10) {
        Subject::Following
    } else if seed % 10 == 6 {
        Subject::Forwarding
    } else if seed % 20 == 8 {
        Subject::Standby
    } else if seed % 4 == 1 {
        Subject::Server
    } else if seed % 4 == 3 {
        Subject::Plain
    } else {
        Subject::Node
    }
}

/// [`subject_of`] repeats after this many seeds.
const PERIOD: u64 = 420;

/// Replaces every second seed of each subject with another of that subject, which `salt` selects.
pub fn explore(seeds: &mut [u64], salt: u32) {
    seeds.sort_by_key(|seed| subject_of(*seed) as u8);
    let stride = (seeds.len() as u64).next_multiple_of(PERIOD);
    for seed in seeds.iter_mut().skip(salt as usize % 2).step_by(2) {
        *seed = seed.wrapping_add(stride * u64::from(salt));
    }
}

/// Picks up to `count` distinct items, starting at `rotation`. They are evenly spaced, so a sample
/// of a list that is grouped by subject covers several subjects.
pub fn sample<T>(items: &[T], count: usize, rotation: u64) -> Vec<&T> {
    let (len, count) = (items.len(), count.min(items.len()));
    let first = rotation.checked_rem(len as u64).unwrap_or(0) as usize;
    (0..count)
        .map(|n| &items[(first + n * len / count) % len])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twenty_seeds_cover_every_subject() {
        use Subject::{Following, Forwarding, Log, Members, Node, Plain, Server, Shapes, Standby};
        for subject in [
            Log, Node, Members, Plain, Following, Server, Shapes, Forwarding, Standby,
        ] {
            assert!(
                (1..=20).map(subject_of).any(|s| s == subject),
                "{subject:?}"
            );
        }
    }

    #[test]
    fn exploring_replaces_half_of_the_seeds_and_keeps_their_subjects() {
        let explored = |salt| {
            let mut seeds: Vec<u64> = (1..=1000).collect();
            explore(&mut seeds, salt);
            seeds
        };
        for salt in [1, 2, u32::MAX] {
            let (fixed, seeds) = (explored(0), explored(salt));
            assert_eq!(seeds.iter().filter(|it| !fixed.contains(it)).count(), 500);
            assert!(
                seeds
                    .into_iter()
                    .map(subject_of)
                    .eq(fixed.into_iter().map(subject_of))
            );
        }
    }

    #[test]
    fn rotation_picks_every_item_equally_often() {
        let items: Vec<usize> = (0..41).collect();
        let mut picks = [0; 41];
        for rotation in u64::MAX - 40..=u64::MAX {
            for item in sample(&items, 4, rotation) {
                picks[*item] += 1;
            }
        }
        assert_eq!(picks, [4; 41]);
    }

    #[test]
    fn a_sample_is_spread_out_and_has_no_duplicates() {
        assert_eq!(sample(&[0, 1, 2, 3, 4, 5], 2, 4), [&4, &1]);
        assert_eq!(sample(&[0, 1, 2], 9, 1), [&1, &2, &0]);
    }
}
