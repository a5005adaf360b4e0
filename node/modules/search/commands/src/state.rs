//! The search state of an engine: all its indexes, kept in sync with the catalog and the keyspace.

use holdfast_engine::catalog::Kind;
use holdfast_engine::derived::{Cache, Derived, Request};
use holdfast_engine::task::Tasks;
use holdfast_engine::{CommandSpec, Engine, Type};
use holdfast_heap::{Mover, Relocate};
use holdfast_index::Scratch;

use crate::aggregate::Cursors;
use crate::built::Built;
use crate::commands::indexes::early_deletions;
use crate::definitions::{Definitions, Name};
use crate::indexes::Indexes;
use crate::rows::{Class, needs_documents};
use crate::saved::Saving;
use crate::settings::Settings;
use crate::shards::version::Versions;
use crate::sliced::Paused;

/// Work budget of one background step between commands.
const STEP_US: usize = 100;
const LOGGED_NAME_BYTES: usize = 128;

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
            let built = self.indexes.find(db, name);
            !built.is_some_and(|it| it.is_current(Definitions::of(engine, db), name))
        });
        let put = before.and_then(|changes| catalog.put_since(changes));
        if put.is_some_and(|names| names.iter().all(|it| self.indexes.note_put(it))) {
            return;
        }
        let (retired, is_cached) = (self.retired.len(), self.saving.is_enabled);
        let mut old = self.indexes.take_all().into_iter().peekable();
        let mut dropped = Vec::new();
        for db in (0..=u16::MAX).take(engine.databases_len()) {
            let definitions = Definitions::of(engine, db);
            for (name, body) in definitions.list(&Name::indexes()) {
                dropped.extend(std::iter::from_fn(|| {
                    old.next_if(|it| it.id() < (db, name))
                }));
                let mut built = old.next_if(|it| it.id() == (db, name));
                let outdated = built.take_if(|it| !it.follow(definitions, name, body));
                self.retired.extend(outdated);
                if let Some(built) = built.or_else(|| Built::new(engine, db, name, body, is_cached))
                {
                    self.indexes.push(built);
                }
            }
        }
        for built in dropped.into_iter().chain(old) {
            self.cursors.drop_index(built.live.db, &built.name);
            self.retired.push(built);
        }
        for built in &self.retired[retired..] {
            self.saving.on_retired(&built.live);
        }
    }
}

impl Derived for State {
    fn is_active(&self) -> bool {
        !self.indexes.roster.all().is_empty() || !self.retired.is_empty() || self.cursors.len() > 0
    }

    fn on_key(&mut self, db: u16, key: &[u8]) {
        if self.indexes.on_key(db, key) {
            self.synced = None;
        }
    }

    fn on_database(&mut self, db: Option<u16>) {
        self.paused.discard(|own, _| db.is_none_or(|it| it == own));
        if self.indexes.lose(db) {
            self.synced = None;
        }
    }

    fn after_command(&mut self, _: &Engine, _: u64) {
        self.indexes.after_write();
    }

    fn step(&mut self, engine: &mut Engine, now_ms: u64) -> bool {
        self.sync(engine);
        self.cursors.expire(now_ms);
        if !self.retired.is_empty() {
            engine.free_elsewhere(std::mem::take(&mut self.retired));
        }
        if self.indexes.begin_step(now_ms) {
            self.synced = None;
        }
        let mut budget_us = STEP_US;
        let is_finished = self.indexes.roster.step(now_ms, |live| {
            // Unless the index is behind, do not reindex hashes with expired fields here. The next
            // query does that, because it must delete the fields before it omits them from its
            // results.
            let at_ms = match live.is_behind(now_ms) {
                true => now_ms,
                false => live.settled_ms(now_ms),
            };
            live.is_frozen() || live.advance(engine, at_ms, &mut budget_us) || live.awaits_values()
        });
        let short = self
            .indexes
            .roster
            .active()
            .filter(|it| it.live.lacks_memory());
        self.shortage = short.map(Built::id).min().map(|(db, name)| {
            let name = name[..name.len().min(LOGGED_NAME_BYTES)].escape_ascii();
            format!("search index '{name}' in database {db}")
        });
        !is_finished
    }

    fn shortage(&self) -> Option<&str> {
        self.shortage.as_deref()
    }

    fn tidy(&mut self) -> bool {
        let mut budget_us = STEP_US;
        let repair = |_, it: &mut Built| it.live.repair(&mut budget_us).then_some(());
        self.indexes.roster.find_active(repair).is_some()
    }

    fn is_backlogged(&self) -> bool {
        self.indexes.roster.active().any(|it| it.live.is_full())
    }

    fn holds_write(&mut self, db: u16, key: Option<&[u8]>) -> bool {
        self.indexes.holds_write(db, key)
    }

    fn holds_script(&mut self, db: u16) -> bool {
        let mut active = self.indexes.roster.active().map(|it| &it.live);
        active.any(|it| it.db == db && (it.lags() || it.is_expiring()))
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
        let mut active = self.indexes.roster.active();
        active.any(|it| it.live.is_behind(now_ms))
    }

    fn expired(&mut self, engine: &Engine, now_ms: u64) -> Option<(u16, Vec<Vec<u8>>)> {
        self.sync(engine);
        // In a cluster, a single shard cannot decide that an index has expired.
        if engine.config().cluster {
            return None;
        }
        let roster = &mut self.indexes.roster;
        roster.check_lifetime_timers(now_ms);
        roster.find_active(|_, it| Some((it.live.db, it.live.expired(&it.name, engine, now_ms)?)))
    }

    fn tasks(&mut self) -> Option<&mut dyn Tasks> {
        Some(self)
    }

    fn sections(&self) -> Vec<(&'static str, String)> {
        let all = self.indexes.roster.all().iter();
        crate::figures::sections(&all.map(|it| &it.live).collect::<Vec<_>>())
    }

    fn result_bytes(&self) -> usize {
        self.cursors.allocated_bytes() + self.paused.allocated_bytes()
    }

    fn reusable_bytes(&self) -> usize {
        let retired = self.retired.iter().map(|it| it.live.reusable_memory());
        self.indexes.roster.totals().reusable_bytes + retired.sum::<usize>()
    }

    fn pending_bytes(&self) -> usize {
        let active = self.indexes.roster.active();
        active.map(|it| it.live.pending_memory()).sum()
    }

    fn key_bytes(&self, db: u16, key: &[u8]) -> usize {
        let covering = self.indexes.covering(db, key);
        covering.map(|it| it.memory_of(key)).sum()
    }

    fn keeps_resident(&self, db: u16, key: &[u8], ty: Type) -> bool {
        self.indexes.covering(db, key).any(|it| it.reads(ty))
    }

    fn each_awaited(&self, each: &mut dyn FnMut(u16, &[u8])) {
        for Built { live, .. } in self.indexes.roster.active() {
            live.cold.iter().for_each(|key| each(live.db, key));
        }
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
        let roster = &mut self.indexes.roster;
        mover.each(roster.all().len(), |mover, at| {
            if let Some(index) = std::sync::Arc::get_mut(&mut roster.activate(at).live.index) {
                index.relocate(mover);
            }
        });
    }
}
