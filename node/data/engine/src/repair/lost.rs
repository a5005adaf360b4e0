//! *Lost* keys, which let a member apply its log past a damaged value.
//!
//! An effect that needs such a value is skipped, and the keys that it writes become lost: their
//! value, expiry and existence are unknown. They are cold entries of a segment that does not exist,
//! so they are saved, found and repaired like damaged values. Only a command that replaces a key
//! unconditionally can use one. Every other key therefore stays correct.

use std::sync::Arc;

use crate::ValueRef;
use crate::apply::{ApplyError, ApplyState};
use crate::call::{Call, CmdError};
use crate::engine::{Engine, Ttl};
use crate::keyspace::place;
use crate::spec::{CommandSpec, Flags, Key};
use crate::tier::{
    ColdKey, ColdRef, Handle, ReadError, SegmentHandle, SegmentInfo, SegmentState, Summary,
};
use crate::types::TypeLimits;
use crate::value::Value;

/// The ID of the segment of all lost keys.
pub const LOST_SEGMENT: u128 = 0;
/// The number of attempts to apply an effect whose read times out.
const ATTEMPTS_MAX: u32 = 30;

#[derive(Debug)]
struct LostSegment;

impl SegmentHandle for LostSegment {
    fn id(&self) -> u128 {
        LOST_SEGMENT
    }

    fn state(&self) -> SegmentState {
        SegmentState::Retired
    }

    fn info(&self) -> SegmentInfo {
        SegmentInfo {
            id: LOST_SEGMENT,
            len: 0,
            checksum: 0,
        }
    }

    fn read_value(&self, _: &[u8], _: u32, _: u32, _: &TypeLimits) -> Result<Value, ReadError> {
        Err(ReadError::Damaged(
            "the key was computed from a damaged value".into(),
        ))
    }
}

pub fn lost_segment() -> Handle {
    Arc::new(LostSegment)
}

pub fn is_lost(cold: &ColdRef) -> bool {
    cold.segment.id() == LOST_SEGMENT
}

/// Returns whether the state of a command's keys afterwards is independent of their state before.
fn overwrites(spec: &CommandSpec, argv: &[&[u8]]) -> bool {
    let is_expiry = |word: &[u8]| {
        ["EX", "PX", "EXAT", "PXAT"]
            .iter()
            .any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
    };
    match (spec.name, argv) {
        ("set", [_, _, _]) | ("setex" | "psetex", _) => true,
        ("set", [_, _, _, option, _]) => is_expiry(option),
        _ => spec.flags.has(Flags::BLIND_WRITE),
    }
}

/// Returns a command's keys with their databases, and how it accesses each.
fn keys_of<'a>(spec: &CommandSpec, argv: &[&'a [u8]], db: u16) -> Vec<(u16, &'a [u8], Key)> {
    let (mut target, mut keys) = (db, Vec::new());
    if let Some(find) = spec.databases {
        find(argv, &mut |_, it| target = u16::try_from(it).unwrap_or(db));
    }
    // The command itself rejects malformed arguments.
    let _ = spec.each_key(argv, &mut |at, flags| {
        let Some(&key) = argv.get(at).filter(|_| !flags.has(Key::NOT_KEY)) else {
            return;
        };
        // `COPY` overwrites a key of the target database, and `MOVE` changes one in both.
        if flags.has(Key::RO) {
            return keys.push((db, key, flags));
        }
        keys.push((target, key, flags));
        if target != db && !flags.has(Key::OW) {
            keys.push((db, key, flags));
        }
    });
    keys
}

impl Engine {
    /// Returns a number that changes whenever a key is lost, or databases are swapped. While it
    /// does not, a key with the same location has had the same value all along.
    pub fn damage_epoch(&self) -> u64 {
        self.tier.damage_epoch
    }

    /// Returns the lost keys on whose value, expiry or existence a command depends.
    #[cold]
    pub(crate) fn lost_needs(&self, spec: &CommandSpec, argv: &[&[u8]], db: u16) -> Vec<ColdKey> {
        if !spec.arity_ok(argv.len()) || overwrites(spec, argv) {
            return Vec::new();
        }
        let keys = keys_of(spec, argv, db).into_iter();
        let cold = keys.filter_map(|(db, key, _)| self.cold_key(db, key));
        cold.filter(|it| is_lost(&it.cold)).collect()
    }

    /// Fails if a command depends on a lost key in any way.
    #[cold]
    pub(crate) fn refuse_lost(
        &mut self,
        spec: &CommandSpec,
        call: &Call<'_>,
    ) -> Result<(), CmdError> {
        let lost = self.lost_needs(spec, call.argv, call.db);
        lost.iter().try_for_each(|it| self.require(it.db, &it.key))
    }

    /// Handles an effect that has failed with `error`, if the cause is an unreadable value.
    #[cold]
    pub(crate) fn apply_despite_damage(
        &mut self,
        mut error: ApplyError,
        argv: &[&[u8]],
        state: &mut ApplyState,
        now_ms: u64,
    ) -> Result<(), ApplyError> {
        for _ in 0..ATTEMPTS_MAX {
            let (ApplyError::Unreadable(failure), true) = (&error, state.may_lose_keys) else {
                break;
            };
            // This node may have the only copy, so a slow disk must not lose it.
            if let ReadError::Damaged(_) = failure.error
                && !self.remove_destination(&failure.key, argv, state.db)
            {
                state.fx.logged_result = None;
                return self.lose_written_keys(argv, state.db).ok_or(error);
            }
            match self.apply_one(argv, state, now_ms) {
                Ok(()) => return Ok(()),
                Err(next) => error = next,
            }
        }
        Err(error)
    }

    /// Removes `damaged` if the effect only puts another value in its place, as `RENAME` does. Even
    /// a conditional one can then be applied, because it is logged only if it has succeeded.
    fn remove_destination(&mut self, damaged: &ColdKey, argv: &[&[u8]], db: u16) -> bool {
        let spec = Engine::command(argv[0]).map(|it| &it.resolve(argv).spec);
        let Some(spec) = spec.filter(|it| it.flags.has(Flags::FOLLOWS_LINKS)) else {
            return false;
        };
        let mut uses = keys_of(spec, argv, db);
        uses.retain(|it| it.0 == damaged.db && *it.1 == *damaged.key);
        match uses[..] {
            [(db, key, flags)] if flags.has(Key::OW) => {
                self.remove(db, place(self.hasher, self.config.cluster, None, key), key);
                true
            }
            _ => false,
        }
    }

    fn links_of(&self, db: u16, key: &[u8]) -> Vec<&[u8]> {
        match self.resident(db, key) {
            Some((ValueRef::Boxed(value), _)) => value.linked_keys(),
            _ => Vec::new(),
        }
    }

    /// Also loses the keys that are linked with them, which later effects can change without naming
    /// them. Returns `None` if the command is unknown.
    fn lose_written_keys(&mut self, argv: &[&[u8]], db: u16) -> Option<()> {
        let spec = &Engine::command(argv.first()?)?.resolve(argv).spec;
        let named = keys_of(spec, argv, db).into_iter();
        let written = named.filter(|it| !it.2.has(Key::RO));
        let mut keys = Vec::from_iter(written.map(|(db, key, flags)| (db, key.to_vec(), flags)));
        while let Some((db, key, flags)) = keys.pop() {
            let key = &key[..];
            // Overwriting a value ends its links.
            if !flags.has(Key::OW) {
                let others = self.links_of(db, key).into_iter();
                let linked = others.filter(|it| self.links_of(db, it).contains(&key));
                keys.extend(linked.map(|it| (db, it.to_vec(), flags)));
            }
            self.tier.damage_epoch += 1;
            let cold = ColdRef {
                segment: lost_segment(),
                offset: self.tier.damage_epoch as u32,
                len: 1,
                summary: Summary::default(),
            };
            self.load_cold_key(db, key, None, &cold);
            self.feed.changed(db, key);
        }
        Some(())
    }

    /// Replaces a damaged or lost key with the same version of it from `source`, and returns whether
    /// it has. If `source` lacks a lost key although it `is_complete`, the key does not exist.
    pub fn repair_value(
        &mut self,
        damaged: &ColdKey,
        source: &mut Engine,
        is_complete: bool,
    ) -> bool {
        let (db, key) = (damaged.db, &damaged.key[..]);
        source.make_database(db);
        let found = source.take(
            db,
            place(source.hasher, source.config.cluster, None, key),
            key,
        );
        if !is_lost(&damaged.cold) {
            return found.is_some_and(|(value, _)| self.replace(damaged, value));
        }
        if found.is_none() && !is_complete {
            return false;
        }
        self.remove(db, place(self.hasher, self.config.cluster, None, key), key);
        if let Some((value, ttl)) = found {
            let expiry = match ttl {
                Ttl::At(at_ms) => Some(at_ms),
                Ttl::Clear | Ttl::Keep => None,
            };
            self.load_key(db, key, expiry, value);
        }
        self.feed.changed(db, key);
        true
    }
}
