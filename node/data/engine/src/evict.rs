//! Access tracking (LRU, LFU) and selection of keys to evict when memory is full.
//!
//! Each entry has 24 bits of access data. Under LFU policies they hold a 16-bit minute timestamp
//! and an 8-bit logarithmic counter. The counter is incremented with a probability that falls as it
//! grows, and decremented once per `lfu-decay-time` without an access. Under all other policies the
//! bits hold the time of the last access in seconds. As in Valkey, the data is not converted when
//! the policy changes; it corrects itself as keys are accessed.
//!
//! To find a victim, the engine samples a few keys from each database, adds the best to a candidate
//! pool that persists between evictions, and evicts the best candidate. The samples are neighbors
//! in one hash table group: hashing makes them a random selection, and they share cache lines.

mod victims;

use crate::call::Call;
use crate::keyspace::Place;
use crate::keyspace::entry::{Entry, NEVER};

/// The criterion by which keys are ranked for eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionRank {
    /// Least recently used first.
    Lru,
    /// Least recently modified first: like `Lru`, but reads do not count as accesses.
    Lrm,
    /// Least frequently used first.
    Lfu,
    /// Earliest expiry first.
    Ttl,
    Random,
}

/// `maxmemory-policy` and related settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eviction {
    /// `None` under `noeviction`.
    pub rank: Option<EvictionRank>,
    /// Whether only keys with an expiry may be evicted (`volatile-…`).
    pub volatile: bool,
    /// `maxmemory-samples`, 1 to 64.
    pub samples: usize,
    /// `lfu-log-factor`
    pub lfu_log_factor: u32,
    /// `lfu-decay-time` in minutes; 0 disables decay.
    pub lfu_decay_minutes: u16,
    /// `lazyfree-lazy-eviction`: victims are propagated as `UNLINK` instead of `DEL`.
    pub lazy: bool,
}

impl Default for Eviction {
    fn default() -> Self {
        Eviction {
            rank: None,
            volatile: false,
            samples: 5,
            lfu_log_factor: 10,
            lfu_decay_minutes: 1,
            lazy: true,
        }
    }
}

/// A key's access information: idle time or LFU counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessNote {
    /// Seconds since the last access.
    IdleSeconds(u64),
    Frequency(u8),
}

/// Mask of an entry's 24 bits of access data.
const ACCESS_MASK: u32 = 0x00ff_ffff;

/// Initial LFU counter, which keeps a new key from being evicted immediately.
const LFU_NEW: u8 = 5;

impl Eviction {
    /// Parses a `maxmemory-policy` name. The remaining fields get their defaults.
    pub fn named(policy: &str) -> Option<Eviction> {
        let (volatile, rank) = match policy.split_once('-') {
            Some(("allkeys", rank)) => (false, rank),
            Some(("volatile", rank)) => (true, rank),
            _ if policy == "noeviction" => return Some(Eviction::default()),
            _ => return None,
        };
        let rank = match rank {
            "lru" => EvictionRank::Lru,
            "lrm" => EvictionRank::Lrm,
            "lfu" => EvictionRank::Lfu,
            "ttl" => EvictionRank::Ttl,
            "random" => EvictionRank::Random,
            _ => return None,
        };
        Some(Eviction {
            rank: Some(rank),
            volatile,
            ..Eviction::default()
        })
    }

    /// Returns whether the policy tracks access frequency instead of access time.
    #[inline]
    pub fn is_lfu(&self) -> bool {
        self.rank == Some(EvictionRank::Lfu)
    }

    /// Decodes an entry's access data under an LRU, LRM or LFU policy. Returns `None` under other
    /// policies.
    pub fn note(&self, access: u32, now_ms: u64) -> Option<AccessNote> {
        match self.rank {
            Some(EvictionRank::Lru | EvictionRank::Lrm) => {
                let idle = ((now_ms / 1000) as u32).wrapping_sub(access) & ACCESS_MASK;
                // An idle time above half the range has wrapped around: the access happened after
                // `now_ms`.
                let idle = if idle > ACCESS_MASK / 2 { 0 } else { idle };
                Some(AccessNote::IdleSeconds(u64::from(idle)))
            }
            Some(EvictionRank::Lfu) => Some(AccessNote::Frequency(self.frequency(access, now_ms))),
            _ => None,
        }
    }

    /// Returns the LFU counter in `access` after applying decay up to `now_ms`.
    pub(crate) fn frequency(&self, access: u32, now_ms: u64) -> u8 {
        let elapsed = minutes(now_ms).wrapping_sub((access >> 8) as u16);
        let periods = elapsed.checked_div(self.lfu_decay_minutes).unwrap_or(0);
        (access as u8).saturating_sub(u8::try_from(periods).unwrap_or(u8::MAX))
    }

    /// Returns the entry's eviction score. Entries with higher scores are evicted first.
    fn score(&self, entry: &Entry, now_ms: u64) -> u64 {
        match self.rank {
            Some(EvictionRank::Lru | EvictionRank::Lrm) => u64::from(entry.idle_s(now_ms)),
            Some(EvictionRank::Lfu) => 255 - u64::from(self.frequency(entry.access(), now_ms)),
            Some(EvictionRank::Ttl) => NEVER - entry.expire_at_ms(),
            Some(EvictionRank::Random) | None => 0,
        }
    }
}

fn minutes(now_ms: u64) -> u16 {
    (now_ms / 60_000) as u16
}

fn counted(frequency: u8, now_ms: u64) -> u32 {
    u32::from(minutes(now_ms)) << 8 | u32::from(frequency)
}

/// Records an access that does not modify the key.
#[inline]
pub(crate) fn read(how: &Eviction, call: &mut Call<'_>, entry: &mut Entry) {
    entry.mark_used();
    if how.rank != Some(EvictionRank::Lrm) {
        accessed(how, call, entry);
    }
}

/// Records an access to a key.
#[inline]
pub(crate) fn accessed(how: &Eviction, call: &mut Call<'_>, entry: &mut Entry) {
    if how.is_lfu() {
        let mut frequency = how.frequency(entry.access(), call.now_ms);
        let above = f64::from(frequency.saturating_sub(LFU_NEW));
        let chance = 1.0 / (above * f64::from(how.lfu_log_factor) + 1.0);
        if frequency < u8::MAX && call.rng.unit() < chance {
            frequency += 1;
        }
        entry.set_access(counted(frequency, call.now_ms));
    } else {
        entry.touch(call.now_ms);
    }
}

/// Initializes the access data of a new key.
#[inline]
pub(crate) fn created(how: &Eviction, now_ms: u64, entry: &mut Entry) {
    if how.is_lfu() {
        entry.set_access(counted(LFU_NEW, now_ms));
    } else {
        entry.touch(now_ms);
    }
}

/// Initializes the access data from `note`, as loaded from a file. If the note does not match the
/// current policy, the key is treated as new.
#[inline]
pub(crate) fn noted(how: &Eviction, note: Option<AccessNote>, now_ms: u64, entry: &mut Entry) {
    match note {
        Some(AccessNote::IdleSeconds(idle)) if !how.is_lfu() => {
            entry.touch(now_ms.saturating_sub(idle.saturating_mul(1000)));
        }
        Some(AccessNote::Frequency(frequency)) if how.is_lfu() => {
            entry.set_access(counted(frequency, now_ms));
        }
        _ => created(how, now_ms, entry),
    }
}

/// A candidate for eviction.
struct Candidate {
    score: u64,
    db: u16,
    place: Place,
    key: Box<[u8]>,
}

/// A randomly chosen place to sample keys from.
#[derive(Clone, Copy)]
struct Draw {
    db: u16,
    slot: usize,
    group: usize,
    /// The position of the first key, modulo the length of the group.
    start: u32,
}

/// What the selection of victims keeps between evictions.
#[derive(Default)]
pub(crate) struct Pool {
    /// The best candidates seen so far, in ascending order of score.
    best: Vec<Candidate>,
    /// The next sample, drawn in advance so that it can be prefetched.
    next: Option<Draw>,
}

const POOL_MAX: usize = 16;

/// Maximum number of unsuccessful sampling rounds before giving up.
const ROUNDS_MAX: usize = 1000;

impl Pool {
    /// Returns the insertion index for `score`, or `None` if the pool is full of candidates that
    /// are at least as good.
    fn place_of(&self, score: u64) -> Option<usize> {
        let at = self.best.partition_point(|c| c.score < score);
        (at > 0 || self.best.len() < POOL_MAX).then_some(at)
    }

    fn add(&mut self, candidate: Candidate) {
        let Some(at) = self.place_of(candidate.score) else {
            return;
        };
        self.best.insert(at, candidate);
        if self.best.len() > POOL_MAX {
            self.best.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_by_name() {
        for name in [
            "allkeys-lru",
            "volatile-lru",
            "volatile-ttl",
            "allkeys-random",
            "volatile-lfu",
        ] {
            let policy = Eviction::named(name).expect(name);
            assert_eq!(policy.volatile, name.starts_with("volatile"));
        }
        assert_eq!(Eviction::named("noeviction"), Some(Eviction::default()));
        assert_eq!(Eviction::named("allkeys-mru"), None);
    }

    #[test]
    fn lfu_counter_decays_over_time() {
        let how = Eviction::named("allkeys-lfu").expect("a policy");
        let noted = counted(20, 100 * 60_000);
        assert_eq!(how.frequency(noted, 100 * 60_000), 20);
        assert_eq!(how.frequency(noted, 107 * 60_000), 13);
        assert_eq!(how.frequency(noted, 200 * 60_000), 0);
        let never = Eviction {
            lfu_decay_minutes: 0,
            ..how
        };
        assert_eq!(never.frequency(noted, 200 * 60_000), 20);
    }

    #[test]
    fn access_note_matches_the_policy() {
        let now_ms = 1_700_000_000_000;
        let second = |back: u64| ((now_ms / 1000 - back) as u32) & ACCESS_MASK;
        let lru = Eviction::named("volatile-lru").expect("a policy");
        for back in [0, 5, 1_000_000] {
            let note = lru.note(second(back), now_ms);
            assert_eq!(note, Some(AccessNote::IdleSeconds(back)));
        }
        let later = second(0).wrapping_add(3) & ACCESS_MASK;
        assert_eq!(lru.note(later, now_ms), Some(AccessNote::IdleSeconds(0)));
        let lfu = Eviction::named("allkeys-lfu").expect("a policy");
        let note = lfu.note(counted(77, now_ms), now_ms);
        assert_eq!(note, Some(AccessNote::Frequency(77)));
        let ttl = Eviction::named("volatile-ttl").expect("a policy");
        assert_eq!(ttl.note(7, now_ms), None);
    }

    #[test]
    fn the_pool_keeps_the_best() {
        let mut pool = Pool::default();
        for score in [5, 1, 9, 3, 7, 30, 2].into_iter().chain(10..25) {
            pool.add(Candidate {
                score,
                db: 0,
                place: Place { slot: 0, hash: 0 },
                key: Box::default(),
            });
        }
        let scores: Vec<u64> = pool.best.iter().map(|c| c.score).collect();
        assert_eq!(scores, (10..25).chain([30]).collect::<Vec<_>>());
        assert!(pool.place_of(10).is_none() && pool.place_of(11).is_some());
    }
}
