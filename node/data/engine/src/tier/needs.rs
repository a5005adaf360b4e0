//! Finds the cold values that a command reads, and reads those that its caller has not fetched.

use super::{ColdKey, IdMap, Pin, ReadFailure, UNREADABLE};
use crate::apply::each_effect;
use crate::call::{Call, CmdError, CmdResult, Mode};
use crate::engine::Engine;
use crate::spec::{Command, CommandSpec, Flags, Key};

/// Returns whether a command may read the values of its keys.
#[inline]
fn reads_values(spec: &CommandSpec, argv: &[&[u8]]) -> bool {
    if spec.flags.has(Flags::VALUE_ON_REQUEST) {
        return crate::commands::strings::set_reads_value(argv);
    }
    !spec.flags.has_any(Flags::NO_VALUE.and(Flags::WATCHES))
}

/// Calls `each` with the keys that a command names.
#[inline]
fn each_key<'a>(spec: &CommandSpec, argv: &[&'a [u8]], mut each: impl FnMut(&'a [u8])) {
    let mut found = |at: usize, flags: Key| {
        if let Some(key) = argv.get(at).filter(|_| !flags.has(Key::NOT_KEY)) {
            each(key);
        }
    };
    if let Some(at) = spec.only_key() {
        found(at, spec.keys[0].flags);
    } else if spec.arity_ok(argv.len()) && spec.each_key(argv, &mut found).is_err() {
        // A malformed command may read a key before it notices its error.
        (1..argv.len()).for_each(|at| found(at, Key::NONE));
    }
}

/// Removes the duplicates from `keys[start..]`, and returns the size of the remaining records.
fn deduplicate(keys: &mut Vec<ColdKey>, start: usize) -> u64 {
    if keys.len() > start + 1 {
        let mut seen = IdMap::default();
        let is_known = |it: &mut ColdKey| {
            seen.insert((it.cold.segment.id(), it.cold.offset), ())
                .is_some()
        };
        keys.extract_if(start.., is_known).for_each(drop);
    }
    keys[start..].iter().map(|it| u64::from(it.cold.len)).sum()
}

impl Engine {
    /// Returns the key if its value is cold, even if it has expired.
    pub fn cold_key(&self, db: u16, key: &[u8]) -> Option<ColdKey> {
        let entry = self.entry(db, key).filter(|it| it.is_cold())?;
        Some(self.slabs.segments.cold_key(db, entry))
    }

    /// Appends the cold keys that a command reads, and returns the total size of their records.
    pub fn cold_needs(
        &self,
        spec: &CommandSpec,
        argv: &[&[u8]],
        db: u16,
        now_ms: u64,
        mode: Mode,
        out: &mut Vec<ColdKey>,
    ) -> u64 {
        let start = out.len();
        if self.has_lost() {
            out.extend(self.lost_needs(spec, argv, db));
        }
        if self.has_cold() && reads_values(spec, argv) {
            each_key(spec, argv, |key| {
                if let Some(entry) = self.entry(db, key).filter(|it| it.is_cold())
                    && (entry.expire_at_ms() >= now_ms || !mode.honors_expiry())
                {
                    out.push(self.slabs.segments.cold_key(db, entry));
                }
            });
        }
        deduplicate(out, start)
    }

    /// Like [`cold_needs`](Self::cold_needs), for effects that start in `db`, which is updated.
    /// Also pins all keys that they read.
    pub fn cold_needs_of_effects(
        &mut self,
        effects: &[u8],
        db: &mut u16,
        pin: Option<&Pin>,
        out: &mut Vec<ColdKey>,
    ) -> u64 {
        let start = out.len();
        each_effect(effects, db, |db, spec, argv| {
            self.cold_needs(spec, argv, db, 0, Mode::Apply, out);
            if let Some(pin) = pin {
                self.pin_command(pin, spec, argv);
            }
        });
        deduplicate(out, start)
    }

    /// Returns the cold keys that derived state waits for.
    pub fn derived_cold_needs(&self) -> Vec<ColdKey> {
        let mut keys = Vec::new();
        let mut each = |db, key: &[u8]| keys.extend(self.cold_key(db, key));
        self.feed.derived.each_awaited(&mut each);
        deduplicate(&mut keys, 0);
        keys
    }

    /// Pins all keys whose values a command reads.
    pub fn pin_command(&mut self, pin: &Pin, spec: &CommandSpec, argv: &[&[u8]]) {
        if reads_values(spec, argv) {
            each_key(spec, argv, |key| self.pin(pin, key));
        }
    }

    /// Makes a key's value resident, blocking the thread if it is cold.
    ///
    /// # Errors
    ///
    /// Fails without any change if the value cannot be read.
    pub fn load_cold(&mut self, db: u16, key: &[u8]) -> Result<(), ReadFailure> {
        if let Some(key) = self.cold_key(db, key) {
            self.install(&key, key.read(&self.config.limits)?);
        }
        Ok(())
    }

    /// Like [`load_cold`](Self::load_cold), for a command that has not changed anything yet.
    ///
    /// # Errors
    ///
    /// Returns the command's reply, and keeps the cause for [`Engine::take_read_failure`].
    #[cold]
    pub fn require(&mut self, db: u16, key: &[u8]) -> Result<(), CmdError> {
        self.load_cold(db, key).map_err(|failure| {
            self.tier.failure = Some(failure);
            CmdError::Static(UNREADABLE)
        })
    }

    /// Like [`require`](Self::require), for a command that reads any number of keys in turn. Frees
    /// the value that the previous call has read.
    #[inline]
    pub(crate) fn require_briefly(&mut self, call: &Call<'_>, key: &[u8]) -> Result<(), CmdError> {
        if !self.has_cold() || !self.is_cold(call, key) {
            return Ok(());
        }
        if let Some((db, key)) = self.tier.borrowed.replace((call.db, key.into())) {
            self.cool_key(db, &key);
        }
        self.require(call.db, key)
    }

    /// Returns the cause of the latest [`UNREADABLE`] reply since the last call.
    pub fn take_read_failure(&mut self) -> Option<ReadFailure> {
        self.tier.failure.take()
    }

    /// Returns how many cold or cached values writes have used since the last call. A replay of
    /// these writes would read them from the disk.
    pub fn take_replay_reads(&mut self) -> u64 {
        std::mem::take(&mut self.tier.replay_reads)
    }

    fn is_cold(&self, call: &Call<'_>, key: &[u8]) -> bool {
        self.peek_entry(call, key).is_some_and(|it| it.is_cold())
    }

    /// Runs a command with the values that it reads in memory.
    #[inline(never)]
    pub(crate) fn run_tiered(&mut self, command: &Command, call: &mut Call<'_>) -> CmdResult {
        let spec = &command.spec;
        if self.tier.is_eager() {
            each_key(spec, call.argv, |key| self.tier.touch(key));
        }
        if self.has_lost() {
            self.refuse_lost(spec, call)?;
        }
        if !reads_values(spec, call.argv) {
            return (command.run)(self, call);
        }
        // A fast read of one key fails on a cold value and can be repeated, which saves a lookup.
        if spec.flags.has(Flags::READONLY.and(Flags::FAST))
            && let Some(&key) = spec.only_key().and_then(|at| call.argv.get(at))
        {
            let (start, hits) = (call.reply.len(), self.stats.keyspace_hits);
            let result = (command.run)(self, call);
            if result.is_ok() || !self.is_cold(call, key) {
                return result;
            }
            call.reply.truncate(start);
            self.stats.keyspace_hits = hits;
        }
        self.tier.borrowed = None;
        let mut result = Ok(());
        each_key(spec, call.argv, |key| {
            let Some(entry) = self.peek_entry(call, key) else {
                return;
            };
            let (is_cold, is_cached) = (entry.is_cold(), entry.is_cached());
            let is_replayed = spec.flags.has(Flags::WRITE) && (is_cold || is_cached);
            self.tier.replay_reads += u64::from(is_replayed);
            if result.is_ok() && is_cold {
                result = self.require(call.db, key);
            }
        });
        result?;
        (command.run)(self, call)
    }
}
