//! `HOTKEYS` sessions, which find the keys that take the most CPU time or network traffic.
//!
//! A session sends every command through the observer's slow path, so there is no cost without one.

use crate::connection::ConnId;
use crate::core::Core;
use crate::table::{Entry, Special};
use holdfast_engine::{Key, key_slot};
use holdfast_ids::SlotSet;
use smallvec::SmallVec;
use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hasher};

const BUCKETS: usize = 512;
const CANDIDATES_PER_BUCKET: usize = 4;
/// Longer keys are reported by their prefix, which limits a ranking's names to about 2 MiB.
const KEY_BYTES_MAX: usize = 1024;

/// Nanoseconds of execution, and bytes of requests and replies.
pub(crate) type Usage = [u64; 2];

#[derive(Clone, Debug, Default)]
struct Candidate {
    hash: u64,
    key: Vec<u8>,
    /// The key's weight since it became a candidate, which never exceeds its true weight.
    weight: u64,
    /// `weight`, less that of the keys that have competed for this place.
    lead: u64,
}

/// Finds the heaviest keys in fixed memory. A key without a place reduces the smallest lead in its
/// bucket, and takes that place once the lead is used up, as in a weighted majority vote.
#[derive(Debug)]
pub(crate) struct Ranking {
    buckets: Vec<[Candidate; CANDIDATES_PER_BUCKET]>,
}

impl Ranking {
    pub fn new() -> Ranking {
        Ranking {
            buckets: vec![Default::default(); BUCKETS],
        }
    }

    fn add(&mut self, hash: u64, key: &[u8], weight: u64) {
        let bucket = &mut self.buckets[hash as usize % BUCKETS];
        if let Some(known) = bucket.iter_mut().find(|it| it.hash == hash) {
            known.weight += weight;
            known.lead += weight;
        } else if let Some(weakest) = bucket.iter_mut().min_by_key(|it| it.lead) {
            if weight > weakest.lead {
                (weakest.hash, weakest.weight) = (hash, weight);
                key[..key.len().min(KEY_BYTES_MAX)].clone_into(&mut weakest.key);
            }
            weakest.lead = weakest.lead.abs_diff(weight);
        }
    }

    /// Returns up to `count` keys with their weights, heaviest first.
    pub fn top(&self, count: usize) -> Vec<(&[u8], u64)> {
        let used = self.buckets.iter().flatten().filter(|it| it.weight > 0);
        let mut top: Vec<_> = used.map(|it| (&it.key[..], it.weight)).collect();
        top.sort_unstable_by_key(|(key, weight)| (Reverse(*weight), *key));
        top.truncate(count);
        top
    }
}

fn hash_of(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

/// The process's clocks and counters at the start or end of a session.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reading {
    pub unix_ms: u64,
    pub mono_ms: u64,
    pub user_ms: u64,
    pub system_ms: u64,
    pub net_bytes: u64,
}

impl Reading {
    pub fn of(core: &Core) -> Reading {
        let (system, user) = core.host.cpu_seconds();
        Reading {
            unix_ms: core.now.unix_ms(),
            mono_ms: core.now.mono_ms(),
            user_ms: (user * 1000.0) as u64,
            system_ms: (system * 1000.0) as u64,
            net_bytes: core.stats.bytes_in + core.stats.bytes_out,
        }
    }
}

/// The options and results of one `HOTKEYS START`.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// The requested rankings, in the order of [`Usage`].
    pub rankings: [Option<Ranking>; 2],
    /// The number of keys to report.
    pub count: usize,
    pub duration_ms: Option<u64>,
    /// One in this many commands is ranked.
    pub sample_ratio: u64,
    /// The slots to rank, or `None` for all.
    pub slots: Option<SlotSet>,
    pub start: Reading,
    /// Set when the session stops.
    pub end: Option<Reading>,
    /// The usage of all commands.
    pub all: Usage,
    /// The usage of the commands in `slots`.
    pub selected: Usage,
    /// The usage of the ranked commands.
    pub sampled: Usage,
}

impl Core {
    /// Divides a command's usage among its keys, if a session is running.
    pub(super) fn note_hot_keys(
        &mut self,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        usage: Usage,
    ) {
        let Some(session) = &mut self.observer.hot_keys else {
            return;
        };
        // Count work once: a script as a whole, and a transaction by its commands.
        if session.end.is_some() || id == ConnId::SCRIPT || entry.special == Special::Exec {
            return;
        }
        let add = |total: &mut Usage| *total = [total[0] + usage[0], total[1] + usage[1]];
        add(&mut session.all);
        let mut keys = SmallVec::<&[u8], 8>::new();
        // The command itself has rejected arguments that match no key spec.
        let _ = entry.spec.each_key(argv, &mut |at, flags| {
            keys.extend(argv.get(at).copied().filter(|_| !flags.has(Key::NOT_KEY)));
        });
        let Some(first) = keys.first() else { return };
        if session
            .slots
            .as_ref()
            .is_some_and(|it| !it.contains(key_slot(first)))
        {
            return;
        }
        add(&mut session.selected);
        if session.sample_ratio > 1 && self.rng.below(session.sample_ratio) != 0 {
            return;
        }
        add(&mut session.sampled);
        for key in &keys {
            let hash = hash_of(key);
            for (ranking, used) in session.rankings.iter_mut().zip(usage) {
                if let Some(ranking) = ranking {
                    ranking.add(hash, key, used.div_ceil(keys.len() as u64));
                }
            }
        }
    }

    /// Stops the running session, and keeps its results.
    pub(crate) fn stop_hot_keys(&mut self) {
        let now = Reading::of(self);
        if let Some(session) = &mut self.observer.hot_keys {
            session.end.get_or_insert(now);
        }
        self.observer.update();
    }

    /// Stops the running session if its `DURATION` has elapsed.
    pub(crate) fn expire_hot_keys(&mut self) {
        if let Some(session) = &self.observer.hot_keys
            && session.end.is_none()
            && let Some(duration_ms) = session.duration_ms
            && self.now.mono_ms() >= session.start.mono_ms + duration_ms
        {
            self.stop_hot_keys();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_keys_displace_cold_ones_and_are_never_overestimated() {
        let mut ranking = Ranking::new();
        let mut add = |key: String| ranking.add(hash_of(key.as_bytes()), key.as_bytes(), 1);
        for i in 0..40_000 {
            add(format!("cold{i}"));
            if i >= 20_000 && i % 10 == 0 {
                add(format!("hot{}{}", i % 100, "x".repeat(KEY_BYTES_MAX)));
            }
        }
        let top = ranking.top(10);
        assert_eq!(top.len(), 10);
        for (key, weight) in top {
            assert!(key.starts_with(b"hot") && key.len() == KEY_BYTES_MAX);
            assert!((180..=200).contains(&weight), "{weight}");
        }
    }
}
