//! Versioning of a database's definitions. When two shards differ, the greater version wins.
//!
//! A catalog record counts the changes and stores the random ids of the most recent ones. A flush
//! also counts as a change and keeps the record, so that other shards do not restore the flushed
//! indexes.

use std::collections::BTreeMap;

use holdfast_aggregate::Result;
use holdfast_engine::sha1::{sha1, sha1_of_parts};
use holdfast_engine::{Call, Engine};

use super::wire::{Reader, Writer};
use crate::definitions::{self, Definitions, Name};
use crate::state::State;

/// Number of recent changes to remember.
const HISTORY: usize = 128;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    changes: u64,
    /// A digest of all definitions, or 0 if there are none.
    digest: u64,
    /// The id of the first change. Versions with the same first change belong to the same history.
    origin: u64,
}

/// Cached versions by database, valid until the catalog changes.
pub(crate) type Versions = BTreeMap<u16, Version>;

impl Version {
    pub(super) fn of(engine: &mut Engine, db: u16) -> Version {
        State::with(engine, |state, engine| {
            let known = state.versions.entry(db);
            *known.or_insert_with(|| {
                let count = listed(engine, db).count();
                History::of(engine, db).version(count, listed(engine, db))
            })
        })
    }

    /// Returns whether both versions are equal or descend from the same first change. Definitions
    /// loaded from a standalone server's file have no first change.
    pub(super) fn has_same_origin(self, other: Version) -> bool {
        self.origin == other.origin && self.origin != 0 || self == other
    }

    pub(super) fn write(self, out: &mut Writer) {
        out.number(self.changes);
        out.number(self.digest);
        out.number(self.origin);
    }

    pub(super) fn read(from: &mut Reader<'_>) -> Result<Version> {
        let (changes, digest, origin) = (from.number()?, from.number()?, from.number()?);
        Ok(Version {
            changes,
            digest,
            origin,
        })
    }
}

pub(super) fn digest(bytes: &[u8]) -> u64 {
    shortened(sha1(bytes))
}

fn shortened(hash: [u8; 20]) -> u64 {
    hash.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// Iterates in order over the names and bodies of a database's definitions.
fn listed(engine: &Engine, db: u16) -> impl Iterator<Item = (&[u8], &[u8])> {
    let all = Definitions::of(engine, db).list(&Name::all());
    all.filter(|it| !Name::is_version(it.0))
}

/// The version record stored in the catalog.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    changes: u64,
    /// The id of the first change.
    origin: u64,
    /// The ids and replies of recent changes, oldest first. A reply is `OK` or a count.
    last: Vec<(u64, Vec<u8>)>,
}

impl History {
    pub fn of(engine: &Engine, db: u16) -> History {
        let body = Definitions::of(engine, db).get(&Name::version());
        let read = body.and_then(|it| History::read(&mut Reader::new(it)).ok());
        read.unwrap_or_default()
    }

    fn read(from: &mut Reader<'_>) -> Result<History> {
        let (changes, origin) = (from.number()?, from.number()?);
        let last = from.list(|it| Ok((it.number()?, it.bytes()?.to_vec())))?;
        Ok(History {
            changes,
            origin,
            last,
        })
    }

    /// Returns the version of `count` definitions. The digest covers their encoding in a [`Set`].
    fn version<'a>(
        &self,
        count: usize,
        all: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Version {
        let mut head = Writer::default();
        head.count(count);
        let encoded = all.map(|(name, body)| {
            let mut out = Writer(Vec::with_capacity(name.len() + body.len() + 10));
            out.bytes(name);
            out.bytes(body);
            out.0
        });
        Version {
            changes: self.changes,
            origin: self.origin,
            digest: match count {
                0 => 0,
                _ => shortened(sha1_of_parts(std::iter::once(head.0).chain(encoded))).max(1),
            },
        }
    }

    fn to_body(&self) -> Vec<u8> {
        let mut out = Writer::default();
        out.number(self.changes);
        out.number(self.origin);
        out.list(&self.last, |out, (change, reply)| {
            out.number(*change);
            out.bytes(reply);
        });
        out.0
    }

    /// Returns the recorded reply of a change, or `None` if it is not among the recent changes.
    pub fn reply_to(&self, change: u64) -> Option<&[u8]> {
        let found = self.last.iter().find(|it| it.0 == change);
        found.map(|it| &it.1[..])
    }

    /// Returns whether this history definitely lacks the latest change of `other`.
    fn has_lost(&self, other: &History) -> bool {
        let is_near = self.changes.saturating_sub(other.changes) < HISTORY as u64;
        is_near
            && other
                .last
                .last()
                .is_some_and(|it| self.reply_to(it.0).is_none())
    }

    /// Records a change to the selected database's definitions.
    pub fn add(mut self, engine: &mut Engine, call: &mut Call<'_>, change: u64, reply: &[u8]) {
        if self.last.is_empty() {
            self.origin = change;
        }
        self.changes = self.changes.saturating_add(1);
        self.last.push((change, reply.to_vec()));
        self.last.drain(..self.last.len().saturating_sub(HISTORY));
        definitions::define(engine, call, &Name::version(), &self.to_body());
    }
}

/// All definitions of a database.
pub(super) struct Set<'a> {
    history: History,
    /// Names and bodies, sorted by name.
    all: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> Set<'a> {
    pub fn of(engine: &'a Engine, db: u16) -> Set<'a> {
        Set {
            history: History::of(engine, db),
            all: listed(engine, db).collect(),
        }
    }

    fn version(&self) -> Version {
        self.history
            .version(self.all.len(), self.all.iter().copied())
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Writer(self.history.to_body());
        out.list(&self.all, |out, (name, body)| {
            out.bytes(name);
            out.bytes(body);
        });
        out.0
    }

    pub fn parse(bytes: &'a [u8]) -> Result<Set<'a>> {
        let from = &mut Reader::new(bytes);
        let history = History::read(from)?;
        let all = from.list(|it| Ok((it.bytes()?, it.bytes()?)))?;
        Ok(Set { history, all })
    }

    /// Replaces the selected database's definitions with this set, unless the local ones are newer.
    /// A shard without slots replaces even newer definitions if they descend from a different first
    /// change. `is_new` indicates that this set's latest change was just made.
    ///
    /// Returns `false` if the local definitions are newer and lack this set's latest change.
    pub fn install(
        &self,
        engine: &mut Engine,
        call: &mut Call<'_>,
        is_new: bool,
        has_slots: bool,
    ) -> bool {
        let (present, offered) = (Version::of(engine, call.db), self.version());
        if present >= offered && (has_slots || present.has_same_origin(offered)) {
            return present == offered || !History::of(engine, call.db).has_lost(&self.history);
        }
        self.replace(engine, call, is_new);
        true
    }

    /// Like `install`, but replaces the definitions unconditionally.
    pub fn replace(&self, engine: &mut Engine, call: &mut Call<'_>, is_new: bool) {
        let mut old: BTreeMap<&[u8], &[u8]> = Set::of(engine, call.db).all.into_iter().collect();
        let mut changed = self.all.clone();
        changed.retain(|(name, body)| old.remove(name) != Some(body));
        let gone: Vec<Name> = old.keys().map(|name| Name::all().with(name)).collect();
        for name in &gone {
            definitions::remove(engine, call, name);
        }
        for (name, body) in changed {
            let name = Name::all().with(name);
            let is_absent = !Definitions::of(engine, call.db).has(&name);
            let is_added = is_new && is_absent;
            // Replicas skip the backfill of a new `SKIPINITIALSCAN` index. This index is new only
            // to this shard and must include existing documents, so define it without the option
            // first.
            let schema = (name.of_index()).and_then(|_| definitions::schema_in(body));
            if let Some(mut schema) =
                schema.filter(|it| it.skip_initial_scan && is_absent && !is_new)
            {
                schema.skip_initial_scan = false;
                definitions::define(engine, call, &name, &definitions::body_of(&schema));
            }
            definitions::define(engine, call, &name, body);
            if let Some(index) = name.of_index().filter(|_| is_added) {
                crate::commands::indexes::start(engine, call.db, index, call.now_ms);
            }
        }
        definitions::define(engine, call, &Name::version(), &self.history.to_body());
    }
}

/// Removes the version record that a flush left on a shard without slots. The flush may have
/// happened in another cluster, and must not cause this cluster's indexes to be dropped.
pub(super) fn forget_flush(engine: &mut Engine, call: &mut Call<'_>) {
    let has_version = Definitions::of(engine, call.db).has(&Name::version());
    if has_version && Version::of(engine, call.db).digest == 0 {
        definitions::remove(engine, call, &Name::version());
    }
}

/// Iterates over the databases that have definitions or a version record.
pub(super) fn databases(engine: &Engine) -> impl Iterator<Item = u16> {
    let all = (0..=u16::MAX).take(engine.databases_len());
    all.filter(|db| {
        Definitions::of(engine, *db)
            .list(&Name::all())
            .next()
            .is_some()
    })
}

/// Returns the version records that the databases should have after a flush.
pub(super) fn after_flush(engine: &Engine) -> Vec<Vec<u8>> {
    let text = |db| {
        let mut history = History::of(engine, db);
        let has_any = listed(engine, db).next().is_some();
        history.changes = history.changes.saturating_add(u64::from(has_any));
        Name::version().text(db, &history.to_body())
    };
    databases(engine).map(text).collect()
}
