//! The search state of an engine: all its indexes, kept in sync with the catalog and the keyspace.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_engine::catalog::{Kind, Scoped};
use holdfast_engine::derived::{Cache, Derived, Request};
use holdfast_engine::task::Tasks;
use holdfast_engine::{CommandSpec, Engine};
use holdfast_heap::{Mover, Relocate};
use holdfast_index::Scratch;

use crate::aggregate::Cursors;
use crate::commands::indexes::early_deletions;
use crate::definitions::{Definitions, Name, schema_in, split_part};
use crate::live::Live;
use crate::rows::{Class, needs_documents};
use crate::saved::Saving;
use crate::settings::Settings;
use crate::shards::version::Versions;
use crate::sliced::Paused;

/// Work budget of one background step between commands.
const STEP_US: usize = 100;
/// The memory that the key queues of a database's indexes may take even if the host has no room.
const QUEUES_BYTES: usize = 4 << 20;
const LOGGED_NAME_BYTES: usize = 128;

/// An index and the definitions it was built from.
struct Built {
    live: Live,
    body: Vec<u8>,
    synonyms: BTreeSet<Vec<u8>>,
}

impl Built {
    /// Applies additive definition changes in place. Returns `false` if the index must be rebuilt
    /// instead.
    fn follow(&mut self, definitions: Definitions<'_>, name: &[u8], body: &[u8]) -> bool {
        if self.body != body {
            if !schema_in(body).is_some_and(|schema| self.live.extend(&schema)) {
                return false;
            }
            self.body = body.to_vec();
        }
        let mut count = 0;
        for (synonym, _) in definitions.list(&Name::synonyms(name)) {
            count += 1;
            self.add_synonym(synonym);
        }
        count == self.synonyms.len() && !self.live.is_lost()
    }

    /// Returns whether the index is valid and its definitions have not changed.
    fn is_current(&self, definitions: Definitions<'_>, name: &[u8]) -> bool {
        let synonyms = definitions.list(&Name::synonyms(name)).map(|it| it.0);
        !self.live.is_lost()
            && definitions.get(&Name::index(name)) == Some(&self.body[..])
            && synonyms.eq(self.synonyms.iter().map(Vec::as_slice))
    }

    fn add_synonym(&mut self, synonym: &[u8]) {
        if !self.synonyms.contains(synonym) {
            self.synonyms.insert(synonym.to_vec());
            if let Some((group, word)) = split_part(synonym) {
                self.live.index_mut().add_synonyms(group, &[word]);
            }
        }
    }
}

/// Indexes by database and name.
#[derive(Default)]
pub(crate) struct Indexes(BTreeMap<u16, BTreeMap<Vec<u8>, Built>>);

impl Indexes {
    pub fn get(&mut self, db: u16, name: &[u8]) -> Option<&mut Live> {
        Some(&mut self.0.get_mut(&db)?.get_mut(name)?.live)
    }

    /// Handles one added or replaced definition. Returns `false` if it defines an index, which
    /// requires a full sync.
    fn note_put(&mut self, full_name: &[u8]) -> bool {
        let Some((db, name)) = Scoped::split_name(full_name) else {
            return false;
        };
        if let Some((index, synonym)) = Name::split_synonym(name)
            && let Some(built) = self.0.get_mut(&db).and_then(|it| it.get_mut(index))
        {
            built.add_synonym(synonym);
        }
        !Name::is_index(name)
    }

    /// Iterates over all indexes, each with its database and name.
    pub fn named(&mut self) -> impl Iterator<Item = (u16, &[u8], &mut Live)> {
        self.0.iter_mut().flat_map(|(db, named)| {
            named
                .iter_mut()
                .map(|(name, it)| (*db, &name[..], &mut it.live))
        })
    }

    /// Iterates over the indexes of one database, or of all databases if `db` is `None`.
    fn of(&mut self, db: Option<u16>) -> impl Iterator<Item = &mut Live> {
        let dbs = self.0.range_mut(db.unwrap_or(0)..=db.unwrap_or(u16::MAX));
        dbs.flat_map(|(_, named)| named.values_mut().map(|it| &mut it.live))
    }
}

/// The engine's derived state for search.
#[derive(Default)]
pub(crate) struct State {
    pub indexes: Indexes,
    pub settings: Settings,
    pub cursors: Cursors,
    pub paused: Paused,
    pub scratch: Scratch,
    pub versions: Versions,
    pub saving: Saving,
    /// The catalog change count that the indexes reflect. `None` forces a sync, for example after
    /// an index is invalidated.
    synced: Option<u64>,
    /// Dropped or replaced indexes that are waiting to be freed.
    retired: Vec<Built>,
    /// The index at which the next step starts, for round-robin fairness.
    next: usize,
    /// Describes the first index that lacked memory at the last step.
    shortage: Option<String>,
}

impl State {
    /// Syncs the state with the catalog and the configuration, then calls `f` with it.
    pub fn with<R>(engine: &mut Engine, f: impl FnOnce(&mut State, &mut Engine) -> R) -> R {
        engine.with_derived(|state: &mut State, engine| {
            state.sync(engine);
            state.settings.follow(engine.config());
            f(state, engine)
        })
    }

    /// Creates, updates and drops indexes to match the catalog.
    pub fn sync(&mut self, engine: &Engine) {
        let catalog = engine.catalog.of(Kind::Search);
        let before = self.synced.replace(catalog.changes());
        if before == self.synced {
            return;
        }
        self.versions.clear();
        self.paused.discard(|db, name| {
            let built = self.indexes.0.get(&db).and_then(|it| it.get(name));
            !built.is_some_and(|it| it.is_current(Definitions::of(engine, db), name))
        });
        let put = before.and_then(|changes| catalog.put_since(changes));
        if put.is_some_and(|names| names.iter().all(|it| self.indexes.note_put(it))) {
            return;
        }
        let (retired, is_cached) = (self.retired.len(), self.saving.is_enabled);
        let mut old = std::mem::take(&mut self.indexes).0;
        for db in (0..=u16::MAX).take(engine.databases_len()) {
            let definitions = Definitions::of(engine, db);
            for (name, body) in definitions.list(&Name::indexes()) {
                let mut built = old.get_mut(&db).and_then(|named| named.remove(name));
                let outdated = built.take_if(|it| !it.follow(definitions, name, body));
                self.retired.extend(outdated);
                if let Some(built) = built.or_else(|| build(engine, db, name, body, is_cached)) {
                    let named = self.indexes.0.entry(db).or_default();
                    named.insert(name.to_vec(), built);
                }
            }
        }
        for (db, named) in old {
            for (name, built) in named {
                self.cursors.drop_index(db, &name);
                self.retired.push(built);
            }
        }
        for built in &self.retired[retired..] {
            self.saving.on_retired(&built.live);
        }
    }
}

/// Creates an empty index with a pending backfill. Returns `None` if the definition cannot be
/// decoded.
fn build(engine: &Engine, db: u16, name: &[u8], body: &[u8], is_cached: bool) -> Option<Built> {
    let [seed, _] = engine.config().hash_seed;
    let mut built = Built {
        live: Live::new(db, schema_in(body)?, seed, engine.derived_memory())?,
        body: body.to_vec(),
        synonyms: BTreeSet::new(),
    };
    built.follow(Definitions::of(engine, db), name, body);
    if is_cached {
        built.live.expect_saved_graphs();
    }
    Some(built)
}

impl Derived for State {
    fn is_active(&self) -> bool {
        !self.indexes.0.is_empty() || !self.retired.is_empty() || self.cursors.len() > 0
    }

    fn on_key(&mut self, db: u16, key: &[u8]) {
        let count = self.indexes.0.get(&db).map_or(0, BTreeMap::len);
        let allowed = QUEUES_BYTES / count.max(1);
        for live in self.indexes.of(Some(db)) {
            live.on_key(key);
            live.limit_queues(allowed);
            if live.is_lost() {
                self.synced = None;
            }
        }
    }

    fn on_database(&mut self, db: Option<u16>) {
        self.paused.discard(|own, _| db.is_none_or(|it| it == own));
        self.indexes.of(db).for_each(Live::lose);
        self.synced = None;
    }

    fn after_command(&mut self, _: &Engine, _: u64) {
        self.indexes.of(None).for_each(|it| it.pace.after_write());
    }

    fn step(&mut self, engine: &mut Engine, now_ms: u64) -> bool {
        self.sync(engine);
        self.cursors.expire(now_ms);
        if !self.retired.is_empty() {
            engine.free_elsewhere(std::mem::take(&mut self.retired));
        }
        for live in self.indexes.of(None) {
            live.pace.on_step();
            live.restart_unchecked_lifetime(now_ms);
            if live.is_lost() {
                self.synced = None;
            }
        }
        let (first, mut budget_us) = (self.next, STEP_US);
        let mut advance = |(_, live): &mut (usize, &mut Live)| {
            // Unless the index is behind, do not reindex hashes with expired fields here. The next
            // query does that, because it must delete the fields before it omits them from its
            // results.
            let at_ms = if live.is_behind(now_ms) { now_ms } else { 0 };
            !live.is_frozen() && !live.advance(engine, at_ms, &mut budget_us)
        };
        let mut unfinished_in = |from: usize, count: usize| {
            let mut some = self.indexes.of(None).enumerate().skip(from).take(count);
            some.find_map(|mut it| advance(&mut it).then_some(it.0))
        };
        let unfinished = unfinished_in(first, usize::MAX).or_else(|| unfinished_in(0, first));
        self.next = unfinished.map_or(0, |at| at + 1);
        let short = self.indexes.named().find(|it| it.2.lacks_memory());
        self.shortage = short.map(|(db, name, _)| {
            let name = name[..name.len().min(LOGGED_NAME_BYTES)].escape_ascii();
            format!("search index '{name}' in database {db}")
        });
        unfinished.is_some()
    }

    fn shortage(&self) -> Option<&str> {
        self.shortage.as_deref()
    }

    fn tidy(&mut self) -> bool {
        let mut budget_us = STEP_US;
        self.indexes.of(None).any(|it| it.repair(&mut budget_us))
    }

    fn is_backlogged(&self) -> bool {
        let mut all = self.indexes.0.values().flat_map(BTreeMap::values);
        all.any(|it| it.live.is_full())
    }

    fn holds_write(&mut self, db: u16, key: Option<&[u8]>) -> bool {
        self.indexes.of(Some(db)).any(|it| it.holds_write(key))
    }

    fn holds_script(&mut self, db: u16) -> bool {
        self.indexes
            .of(Some(db))
            .any(|it| it.lags() || it.is_expiring())
    }

    fn target(&self, engine: &Engine, (_, argv): Request<'_>, db: u16) -> Option<Vec<u8>> {
        let definitions = Definitions::of(engine, db);
        let name = Name::index(&definitions.resolve(argv.get(1)?)?);
        Some(name.text(db, definitions.get(&name)?))
    }

    fn early_deletions(
        &mut self,
        engine: &Engine,
        command: Request<'_>,
        db: u16,
        now_ms: u64,
    ) -> Vec<Vec<u8>> {
        self.sync(engine);
        early_deletions(&mut self.indexes, engine, command, db, now_ms).unwrap_or_default()
    }

    fn cache(&mut self) -> Option<&mut dyn Cache> {
        Some(self)
    }

    fn holds_back(
        &mut self,
        engine: &Engine,
        (spec, argv): (&CommandSpec, &[&[u8]]),
        db: u16,
        now_ms: u64,
    ) -> bool {
        let is_info = Class::of(spec) == Some(Class::Info);
        if !is_info && !needs_documents(spec, argv) {
            return false;
        }
        self.sync(engine);
        let definitions = Definitions::of(engine, db);
        let name = argv.get(1).and_then(|name| definitions.resolve(name));
        let live = name.and_then(|name| self.indexes.get(db, &name));
        live.is_some_and(|live| {
            if live.awaits_queries(now_ms) || live.is_expiring() {
                return true;
            }
            live.pace.is_awaited = live.is_full();
            // `FT.INFO` reports the progress of a build, but otherwise counts all earlier writes.
            if is_info {
                return live.is_full() && !live.is_behind(now_ms);
            }
            live.retry();
            live.is_full()
                || live.is_behind(now_ms)
                || self.paused.is_full()
                || self.paused.lacks_stack(engine.derived_memory().room())
        })
    }

    fn is_building(&self, now_ms: u64) -> bool {
        let mut all = self.indexes.0.values().flat_map(BTreeMap::values);
        all.any(|it| it.live.is_behind(now_ms))
    }

    fn expired(&mut self, engine: &Engine, now_ms: u64) -> Option<(u16, Vec<Vec<u8>>)> {
        self.sync(engine);
        self.indexes.0.iter_mut().find_map(|(db, named)| {
            let mut all = named.iter_mut();
            Some((
                *db,
                all.find_map(|(name, it)| it.live.expired(name, engine, now_ms))?,
            ))
        })
    }

    fn tasks(&mut self) -> Option<&mut dyn Tasks> {
        Some(self)
    }

    fn sections(&self) -> Vec<(&'static str, String)> {
        let all = self.indexes.0.values().flat_map(BTreeMap::values);
        crate::figures::sections(&all.map(|it| &it.live).collect::<Vec<_>>())
    }

    fn result_bytes(&self) -> usize {
        self.cursors.allocated_bytes() + self.paused.allocated_bytes()
    }

    fn reusable_bytes(&self) -> usize {
        let all = self.indexes.0.values().flat_map(BTreeMap::values);
        let all = all.chain(&self.retired);
        all.map(|it| it.live.reusable_memory()).sum()
    }

    fn pending_bytes(&self) -> usize {
        let all = self.indexes.0.values().flat_map(BTreeMap::values);
        all.map(|it| it.live.pending_memory()).sum()
    }

    fn key_bytes(&self, db: u16, key: &[u8]) -> usize {
        let all = self
            .indexes
            .0
            .get(&db)
            .into_iter()
            .flat_map(BTreeMap::values);
        all.map(|it| it.live.memory_of(key)).sum()
    }

    fn successor(&self) -> Box<dyn Derived> {
        Box::new(State {
            saving: self.saving.successor(),
            settings: self.settings.clone(),
            ..State::default()
        })
    }
}

impl Relocate for State {
    fn relocate(&mut self, mover: &mut Mover) {
        // An index that a paused query shares stays in place.
        let len = self.indexes.0.values().map(BTreeMap::len).sum();
        mover.each(len, |mover, at| {
            let mut all = self.indexes.0.values_mut().flat_map(BTreeMap::values_mut);
            if let Some(index) = all
                .nth(at)
                .and_then(|it| std::sync::Arc::get_mut(&mut it.live.index))
            {
                index.relocate(mover);
            }
        });
    }
}
