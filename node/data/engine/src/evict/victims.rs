//! Selects and deletes eviction victims.

use super::{AccessNote, Candidate, Draw, Eviction, EvictionRank, Pool, ROUNDS_MAX, noted};
use crate::effects::{Cause, Effects};
use crate::engine::Engine;
use crate::events::EventClass;
use crate::keyspace::entry::{Entry, NEVER};
use crate::keyspace::slabs::prefetch_lines;
use crate::keyspace::{Db, place};
use crate::rng::Rng;

/// Elements of a large victim that one call of [`Engine::evict_one`] frees.
const FREE_PER_EVICTION: usize = 256;

impl Engine {
    /// Sets a key's access data from `RESTORE` options or a file. If `note` does not match the
    /// current policy, the key is treated as new.
    pub fn set_access(&mut self, db: u16, key: &[u8], note: AccessNote, now_ms: u64) {
        let how = self.config.eviction;
        let place = place(self.hasher, self.config.cluster, None, key);
        let space = self.dbs.get_mut(usize::from(db));
        let Some(entry) = space.and_then(|db| db.find_mut(place, key)) else {
            return;
        };
        noted(&how, Some(note), now_ms, entry);
    }

    /// Returns a key's access information under the current policy, for use in `RESTORE` and files.
    pub fn access_note(&self, db: u16, key: &[u8], now_ms: u64) -> Option<AccessNote> {
        let how = &self.config.eviction;
        let place = place(self.hasher, self.config.cluster, None, key);
        let entry = self.dbs.get(usize::from(db))?.find(place, key)?;
        Some(if how.is_lfu() {
            AccessNote::Frequency(how.frequency(entry.access(), now_ms))
        } else {
            AccessNote::IdleSeconds(u64::from(entry.idle_s(now_ms)))
        })
    }

    /// Evicts the best victim under the current policy and propagates the deletion. Returns the
    /// number of bytes freed, or `None` if no key is eligible.
    ///
    /// A large victim is freed over several calls, which evict no other key.
    ///
    /// `allocated` returns the process's current allocator usage. Memory used to record the
    /// eviction is not counted, since it is released soon afterwards.
    pub fn evict_one(
        &mut self,
        now_ms: u64,
        rng: &mut Rng,
        fx: &mut Effects,
        allocated: impl Fn() -> u64,
    ) -> Option<u64> {
        // A copy for a paused task is not data.
        let used = |engine: &Engine| {
            (allocated() + engine.entry_bytes() as u64)
                .saturating_sub(engine.retained.bytes() as u64)
        };
        if self.garbage.evicted.is_some() {
            let before = used(self);
            self.free_evicted(FREE_PER_EVICTION);
            return Some(before.saturating_sub(used(self)));
        }
        let how = self.config.eviction;
        let victim = match how.rank {
            None => None,
            Some(EvictionRank::Random) => self.random_victim(&how, rng),
            Some(_) => self.best_victim(&how, now_ms, rng),
        };
        let Candidate { db, place, key, .. } = victim?;
        fx.begin_unit();
        let (before, queued) = (used(self), self.garbage.values.len());
        self.remove(db, place, &key);
        if self.garbage.values.len() > queued {
            self.garbage.evicted = self.garbage.values.pop();
            self.free_evicted(FREE_PER_EVICTION);
        }
        let freed = before.saturating_sub(used(self));
        self.stats.evicted_keys += 1;
        fx.touch(db, &key);
        fx.notify(EventClass::EVICTED, "evicted", db, &key);
        let verb: &[u8] = if how.lazy { b"UNLINK" } else { b"DEL" };
        fx.propagate_deletion(db, &[verb, &key], Cause::Eviction);
        fx.end_unit();
        if let Some(next) = self.evictable.next {
            self.prefetch_sample(&how, next);
        }
        Some(freed)
    }

    /// Frees about `elements` elements of the last large victim. Returns whether more remain.
    pub(crate) fn free_evicted(&mut self, elements: usize) -> bool {
        let evicted = &mut self.garbage.evicted;
        if evicted.take_if(|it| !it.discard(elements)).is_some() {
            self.stats.lazy_freed += 1;
        }
        evicted.is_some()
    }

    fn is_evictable(&self, how: &Eviction, candidate: &Candidate) -> bool {
        // The candidate's slot may have been hidden since it was sampled.
        if self.is_hidden(candidate.place.slot) {
            return false;
        }
        self.dbs
            .get(usize::from(candidate.db))
            .and_then(|db| db.find(candidate.place, &candidate.key))
            .is_some_and(|entry| !how.volatile || entry.expire_at_ms() != NEVER)
    }

    /// Returns whether the database has any evictable keys. Keys in hidden slots are never evicted.
    fn has_victims(&self, how: &Eviction, space: &Db) -> bool {
        let hidden = self.hidden.as_ref();
        match how.volatile {
            true => space.has_volatile(hidden),
            false => space.len() > hidden.map_or(0, |hidden| space.count_in(hidden)),
        }
    }

    fn best_victim(&mut self, how: &Eviction, now_ms: u64, rng: &mut Rng) -> Option<Candidate> {
        // Retry if a round finds no victim. That happens if the pooled candidates are gone or a
        // sampled group no longer has volatile keys, and each such candidate or group fails only
        // once. Only keys in hidden slots can fail repeatedly, hence the limit on rounds.
        for _ in 0..ROUNDS_MAX {
            let mut pool = std::mem::take(&mut self.evictable);
            for db in 0..self.dbs.len() {
                self.sample(how, db as u16, now_ms, rng, &mut pool);
            }
            let mut best = None;
            while let Some(candidate) = pool.best.pop() {
                if self.is_evictable(how, &candidate) {
                    best = Some(candidate);
                    break;
                }
            }
            // Prefetch the groups of the next eviction's sample and of its likely victim.
            if let Some(next) = pool.best.last() {
                self.dbs[usize::from(next.db)].prefetch_groups(&[next.place]);
            }
            pool.next = best.as_ref().and_then(|it| self.draw(how, it.db, rng));
            if let Some(next) = pool.next {
                prefetch_lines(self.group_of(next));
            }
            self.evictable = pool;
            if best.is_some() {
                return best;
            }
            if !self.dbs.iter().any(|space| self.has_victims(how, space)) {
                break;
            }
        }
        None
    }

    /// Samples keys from a database into `pool`, using as few groups as needed to reach the sample
    /// count.
    fn sample(&mut self, how: &Eviction, db: u16, now_ms: u64, rng: &mut Rng, pool: &mut Pool) {
        let space = &self.dbs[usize::from(db)];
        if space.len() == 0 || how.volatile && space.expiries_len() == 0 {
            return;
        }
        let mut seen = 0;
        for _ in 0..how.samples {
            let draw = pool.next.take_if(|it| it.db == db).or_else(|| {
                let draw = self.draw(how, db, rng);
                draw.inspect(|draw| self.prefetch_sample(how, *draw))
            });
            if let Some(draw) = draw.filter(|it| !self.is_hidden(it.slot as u16)) {
                seen += self.sample_group(how, draw, now_ms, pool);
            }
            if seen >= how.samples {
                break;
            }
        }
    }

    fn draw(&self, how: &Eviction, db: u16, rng: &mut Rng) -> Option<Draw> {
        let space = &self.dbs[usize::from(db)];
        let (slot, group) = match how.volatile {
            true => space.volatile_group(self.hidden.as_ref(), rng),
            false => space.random_group(rng),
        }?;
        let start = rng.next_u64() as u32;
        Some(Draw {
            db,
            slot,
            group,
            start,
        })
    }

    /// Returns the entries of the drawn group, or none if it no longer exists.
    fn group_of(&self, draw: Draw) -> &[Entry] {
        let table = self.dbs[usize::from(draw.db)].table(draw.slot);
        table.map_or(&[], |table| table.entries(draw.group))
    }

    /// Returns the entries of the drawn group in the order in which they are sampled.
    fn drawn(&self, draw: Draw) -> impl Iterator<Item = &Entry> {
        let entries = self.group_of(draw);
        let (before, after) = entries.split_at(draw.start as usize % entries.len().max(1));
        after.iter().chain(before)
    }

    /// Prefetches as many entries as a sample is expected to read. Each would be a cache miss.
    fn prefetch_sample(&self, how: &Eviction, draw: Draw) {
        let space = &self.dbs[usize::from(draw.db)];
        let count = match how.volatile {
            true => how.samples * space.len() / space.expiries_len().max(1),
            false => how.samples,
        };
        self.drawn(draw).take(count).for_each(Entry::prefetch_head);
    }

    /// Samples keys from one group into `pool`. Returns the number sampled.
    fn sample_group(&mut self, how: &Eviction, draw: Draw, now_ms: u64, pool: &mut Pool) -> usize {
        let Draw {
            db, slot, group, ..
        } = draw;
        let entries = self.drawn(draw);
        let eligible = entries.filter(|entry| !how.volatile || entry.expire_at_ms() != NEVER);
        let mut seen = 0;
        for entry in eligible.take(how.samples) {
            seen += 1;
            let score = how.score(entry, now_ms);
            if pool.place_of(score).is_none() {
                continue;
            }
            let place = place(
                self.hasher,
                self.config.cluster,
                Some(slot as u16),
                entry.key(),
            );
            if !pool
                .best
                .iter()
                .any(|c| c.place.hash == place.hash && c.db == db)
            {
                let key = entry.key().into();
                pool.add(Candidate {
                    score,
                    db,
                    place,
                    key,
                });
            }
        }
        if how.volatile && seen == 0 {
            // The group has no volatile keys left, so prevent it from being selected again.
            self.dbs[usize::from(db)].settle_group(slot, group);
        }
        seen
    }

    fn random_victim(&mut self, how: &Eviction, rng: &mut Rng) -> Option<Candidate> {
        // Visit the databases round-robin.
        for _ in 0..self.dbs.len() {
            self.evict_db = (self.evict_db + 1) % self.dbs.len();
            for _ in 0..ROUNDS_MAX {
                let mut pool = Pool::default();
                self.sample(
                    &Eviction { samples: 1, ..*how },
                    self.evict_db as u16,
                    0,
                    rng,
                    &mut pool,
                );
                if let Some(candidate) = pool.best.pop() {
                    return Some(candidate);
                }
                if !self.has_victims(how, &self.dbs[self.evict_db]) {
                    break;
                }
            }
        }
        None
    }
}
