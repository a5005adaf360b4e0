//! State that a module derives from the keyspace, such as search indexes.
//!
//! Derived state is local to the node: it is never replicated, and a new engine rebuilds it from
//! the [catalog](crate::catalog) and the keys, helped by a [`Cache`]. The
//! [change feed](crate::changes) notifies it of each change immediately, and it catches up
//! incrementally between commands.

mod cache;

use std::any::Any;
use std::sync::{Arc, Mutex};

use crate::boxed::{BoxedValue, SaveItems};
use crate::call::{Call, Mode, Outcome};
use crate::digest::ValueDigest;
use crate::effects::Effects;
use crate::engine::Engine;
use crate::fanout::Part;
use crate::keyspace::entry::Entry;
use crate::keyspace::terms::KeyFilter;
use crate::rng::Rng;
use crate::spec::CommandSpec;
use crate::task::{Permit, Tasks};
use crate::tier::Stored;
use crate::value::{Content, Type, Value, ValueRef};
use holdfast_heap::{Mover, Relocate};

pub use cache::{Cache, CacheLoader, CacheStatus, Saved};

/// A command's spec and arguments.
pub type Request<'a> = (&'a CommandSpec, &'a [&'a [u8]]);

/// State derived from the keyspace; see the module documentation. Implementors register a
/// constructor in [`DERIVED`].
pub trait Derived: Any + Relocate + Send {
    /// Returns whether this state needs change notifications and steps. Writes have no overhead
    /// while all states are inactive. An inactive state still gets a step after each catalog
    /// change.
    fn is_active(&self) -> bool;

    /// Called when a key may have been created, modified or deleted.
    fn on_key(&mut self, db: u16, key: &[u8]);

    /// Called when any key in `db` may have changed. `None` means all databases.
    fn on_database(&mut self, db: Option<u16>);

    /// Called after a write command.
    fn after_command(&mut self, engine: &Engine, now_ms: u64);

    /// Does about 100 µs of work without modifying any key. Returns whether work remains.
    fn step(&mut self, engine: &mut Engine, now_ms: u64) -> bool;

    /// Does about 100 µs of maintenance that no command waits for. Returns whether more remains.
    fn tidy(&mut self) -> bool;

    /// Returns whether so many changes are queued that commands may be delayed.
    fn is_backlogged(&self) -> bool;

    /// Returns whether a write to `key` should be delayed until more steps have run. `None` stands
    /// for unknown keys.
    fn holds_write(&mut self, db: u16, key: Option<&[u8]>) -> bool;

    /// Returns whether a script should wait for more steps. Once it runs, its queries cannot wait.
    fn holds_script(&mut self, db: u16) -> bool;

    /// Returns the definition that `command` currently refers to, such as that of an index.
    fn target(&self, engine: &Engine, command: Request<'_>, db: u16) -> Option<Vec<u8>>;

    /// If `command` would delete too many keys for one step, returns a batch of them. The caller
    /// may delete them and ask again before it executes the command.
    fn early_deletions(
        &mut self,
        engine: &Engine,
        command: Request<'_>,
        db: u16,
        now_ms: u64,
    ) -> Vec<Vec<u8>>;

    /// Returns the part of this state that is cached in a file. At most one state may have one.
    fn cache(&mut self) -> Option<&mut dyn Cache>;

    /// Returns whether `command` should be delayed until more steps have run.
    fn holds_back(&mut self, engine: &Engine, command: Request<'_>, db: u16, now_ms: u64) -> bool;

    /// Returns whether some command could still be delayed until more steps have run.
    fn is_building(&self, now_ms: u64) -> bool;

    /// Describes a part of this state that was incomplete for lack of memory at the last step.
    fn shortage(&self) -> Option<&str>;

    /// Returns the next command that deletes an expired item, with its database. Only called on a
    /// primary.
    fn expired(&mut self, engine: &Engine, now_ms: u64) -> Option<(u16, Vec<Vec<u8>>)>;

    /// Returns this state's paused commands. At most one type of state may have any.
    fn tasks(&mut self) -> Option<&mut dyn Tasks>;

    /// Returns the titles and contents of this state's `INFO` sections.
    fn sections(&self) -> Vec<(&'static str, String)>;

    /// Estimates the memory of results that clients have yet to fetch. This must be cheap.
    fn result_bytes(&self) -> usize;

    /// Estimates the memory that this state holds for deleted keys.
    fn reusable_bytes(&self) -> usize;

    /// Estimates the part of [`reusable_bytes`](Self::reusable_bytes) whose keys this state has yet
    /// to process.
    fn pending_bytes(&self) -> usize;

    /// Estimates the memory that this state holds for an existing key.
    fn key_bytes(&self, db: u16, key: &[u8]) -> usize;

    /// Returns whether this state reads such a value at any time, so that it must not spill.
    fn keeps_resident(&self, db: u16, key: &[u8], ty: Type) -> bool;

    /// Lists the cold keys that must be fetched before this state can catch up. They are few.
    fn each_awaited(&self, each: &mut dyn FnMut(u16, &[u8]));

    /// Returns the initial state for the engine that replaces the current one.
    fn successor(&self) -> Box<dyn Derived>;
}

/// Constructors of the derived states. Every engine instantiates all of them.
#[linkme::distributed_slice]
pub static DERIVED: [fn() -> Box<dyn Derived>];

/// Reads how much memory the host has left, on any thread. The default gauge has no limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryGauge(pub Option<fn() -> u64>);

impl MemoryGauge {
    /// Returns how many bytes may still be allocated.
    pub fn room(self) -> usize {
        let bytes = self.0.and_then(|read| read().try_into().ok());
        bytes.unwrap_or(usize::MAX)
    }
}

/// All derived state of an engine.
pub(crate) struct States {
    all: Vec<Box<dyn Derived>>,
    is_active: bool,
    /// [`Catalog::changes`](crate::catalog::Catalog::changes) at the last step.
    catalog_seen: u64,
    memory: MemoryGauge,
}

impl Default for States {
    fn default() -> Self {
        States::of(DERIVED.iter().map(|new| new()).collect())
    }
}

impl std::fmt::Debug for States {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} derived states", self.all.len())
    }
}

impl States {
    fn of(all: Vec<Box<dyn Derived>>) -> States {
        States {
            all,
            is_active: false,
            catalog_seen: 0,
            memory: MemoryGauge::default(),
        }
    }

    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    pub fn on_key(&mut self, db: u16, key: &[u8]) {
        if self.is_active {
            self.all.iter_mut().for_each(|it| it.on_key(db, key));
        }
    }

    pub fn on_database(&mut self, db: Option<u16>) {
        self.all.iter_mut().for_each(|it| it.on_database(db));
    }

    pub fn keeps_resident(&self, db: u16, entry: &Entry) -> bool {
        self.is_active
            && self
                .all
                .iter()
                .any(|it| it.keeps_resident(db, entry.key(), entry.ty()))
    }

    pub fn each_awaited(&self, each: &mut dyn FnMut(u16, &[u8])) {
        self.all.iter().for_each(|it| it.each_awaited(each));
    }

    pub fn successor(&self) -> States {
        States {
            memory: self.memory,
            ..States::of(self.all.iter().map(|it| it.successor()).collect())
        }
    }
}

/// Context that the executor provides to a command that accesses keys not named in its arguments,
/// such as a search query.
#[derive(Default)]
pub struct Finding {
    /// The name of the calling user.
    pub user: Vec<u8>,
    /// The keys that the user may delete. `None` means all keys.
    pub deletable: Option<KeyFilter>,
    pub clock: Clock,
    /// Set if the command runs as one shard's part of a cluster-wide command. The command takes the
    /// value.
    pub part: Option<Part>,
    /// The keys that this part is responsible for, if the engine also holds other keys.
    pub served: Option<KeyFilter>,
    /// Set while a command executes that may run in slices.
    pub permit: Option<Permit>,
}

impl std::fmt::Debug for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Finding").finish_non_exhaustive()
    }
}

/// A clock that can be read during a command, for timeouts and profiling. The default clock always
/// reads zero.
#[derive(Clone, Copy, Default)]
pub struct Clock(pub Option<&'static (dyn Fn() -> u64 + Sync)>);

impl Clock {
    /// Returns nanoseconds since an arbitrary epoch.
    pub fn now_ns(self) -> u64 {
        self.0.map_or(0, |read| read())
    }

    /// Returns the milliseconds elapsed since `then_ns`, with microsecond resolution.
    pub fn ms_since(self, then_ns: u64) -> f64 {
        (self.now_ns().saturating_sub(then_ns) / 1000) as f64 / 1000.0
    }
}

/// The position at which an iteration over a database's keys resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalkCursor {
    slot: usize,
    at: u64,
}

impl Engine {
    /// Moves the derived states out of the engine so that `f` can borrow both mutably.
    pub(crate) fn with_states<R>(
        &mut self,
        f: impl FnOnce(&mut [Box<dyn Derived>], &mut Engine) -> R,
    ) -> R {
        let mut all = std::mem::take(&mut self.feed.derived.all);
        let result = f(&mut all, self);
        self.feed.derived.is_active = all.iter().any(|it| it.is_active());
        self.feed.derived.all = all;
        self.feed.update();
        result
    }

    /// Calls `f` with the derived state of type `T`. Keys that the command modifies meanwhile are
    /// reported to the state when the command ends.
    ///
    /// # Panics
    ///
    /// Panics if `T` is not registered in [`DERIVED`] or the states are already borrowed.
    pub fn with_derived<T: Derived, R>(&mut self, f: impl FnOnce(&mut T, &mut Engine) -> R) -> R {
        self.with_states(|all, engine| {
            let mut all = all.iter_mut();
            let state = all.find_map(|it| (&mut **it as &mut dyn Any).downcast_mut());
            f(state.expect("the state is registered"), engine)
        })
    }

    #[cold]
    pub(crate) fn derive_after_command(&mut self, now_ms: u64) {
        self.with_states(|all, engine| {
            all.iter_mut()
                .for_each(|it| it.after_command(engine, now_ms));
        });
    }

    /// Returns whether [`derive_step`](Self::derive_step) may have work to do.
    #[inline]
    pub fn derives(&self) -> bool {
        let states = &self.feed.derived;
        states.is_active || states.catalog_seen != self.catalog.changes()
    }

    /// Runs one [step](Derived::step) of each derived state. Returns whether work remains.
    pub fn derive_step(&mut self, now_ms: u64) -> bool {
        self.feed.derived.catalog_seen = self.catalog.changes();
        self.with_states(|all, engine| {
            let steps = all.iter_mut().map(|it| it.step(engine, now_ms));
            steps.fold(false, |any, has_more| any | has_more)
        })
    }

    /// Executes up to `budget` commands returned by [`Derived::expired`]. Returns whether there may
    /// be more.
    pub(crate) fn expire_derived_step(
        &mut self,
        now_ms: u64,
        budget: usize,
        fx: &mut Effects,
    ) -> bool {
        self.derives()
            && (0..budget).all(|_| {
                let due = self.with_states(|all, engine| {
                    all.iter_mut().find_map(|it| it.expired(engine, now_ms))
                });
                let Some((db, words)) = due else {
                    return false;
                };
                // This command is internal, so no user's key permissions apply.
                self.show_only(None);
                let argv: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                let mut unused = Vec::new();
                let mut call = Call {
                    argv: &argv,
                    db,
                    slot: None,
                    proto: holdfast_resp::Proto::Resp2,
                    now_ms,
                    mode: Mode::Primary,
                    may_block: false,
                    rng: &mut Rng::new(now_ms),
                    reply: (&mut unused).into(),
                    blobs: None,
                    fx,
                };
                Engine::command(argv[0]).map(|it| self.execute(it, &mut call))
                    == Some(Outcome::Done)
            })
    }

    /// Returns the [`Derived::sections`] of all states.
    pub fn derived_sections(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.feed.derived.all.iter().flat_map(|it| it.sections())
    }

    /// Returns the sum of [`Derived::result_bytes`], and the memory of other paused commands.
    pub fn derived_result_bytes(&self) -> usize {
        let all = self.feed.derived.all.iter();
        all.map(|it| it.result_bytes()).sum::<usize>() + self.resumables.held_bytes()
    }

    /// Returns the sum of [`Derived::reusable_bytes`].
    pub fn derived_reusable_bytes(&self) -> usize {
        let all = self.feed.derived.all.iter();
        all.map(|it| it.reusable_bytes()).sum()
    }

    /// Returns the sum of [`Derived::pending_bytes`].
    pub fn derived_pending_bytes(&self) -> usize {
        let all = self.feed.derived.all.iter();
        all.map(|it| it.pending_bytes()).sum()
    }

    /// Returns the sum of [`Derived::key_bytes`] over all states.
    pub fn derived_key_bytes(&self, db: u16, key: &[u8]) -> usize {
        let all = self.feed.derived.all.iter();
        all.map(|it| it.key_bytes(db, key)).sum()
    }

    /// Returns whether [`Derived::is_building`] is true for any state.
    pub fn derived_is_building(&self, now_ms: u64) -> bool {
        let mut all = self.feed.derived.all.iter();
        all.any(|it| it.is_building(now_ms))
    }

    /// Limits the derived state of this engine and its successors. Call it before any is built.
    pub fn limit_derived(&mut self, memory: MemoryGauge) {
        self.feed.derived.memory = memory;
    }

    /// Returns the gauge that derived state must consult before it grows.
    pub fn derived_memory(&self) -> MemoryGauge {
        self.feed.derived.memory
    }

    /// Returns the first [`Derived::shortage`].
    pub fn derived_shortage(&self) -> Option<&str> {
        self.feed.derived.all.iter().find_map(|it| it.shortage())
    }

    /// Calls [`Derived::tidy`] until a state has work left. Returns whether one has.
    pub fn tidy_derived(&mut self) -> bool {
        self.feed.derived.all.iter_mut().any(|it| it.tidy())
    }

    /// Returns whether [`Derived::is_backlogged`] is true for any state.
    pub fn derived_is_backlogged(&self) -> bool {
        self.feed.derived.all.iter().any(|it| it.is_backlogged())
    }

    /// Returns whether [`Derived::holds_write`] is true for any state.
    pub fn derived_holds_write(&mut self, db: u16, key: Option<&[u8]>) -> bool {
        let mut all = self.feed.derived.all.iter_mut();
        all.any(|it| it.holds_write(db, key))
    }

    /// Returns whether [`Derived::holds_script`] is true for any state.
    pub fn derived_holds_script(&mut self, db: u16) -> bool {
        let mut all = self.feed.derived.all.iter_mut();
        all.any(|it| it.holds_script(db))
    }

    /// Returns the [`Derived::target`] of a command.
    pub fn derived_target(&self, command: Request<'_>, db: u16) -> Option<Vec<u8>> {
        let mut all = self.feed.derived.all.iter();
        all.find_map(|it| it.target(self, command, db))
    }

    /// Returns the [`Derived::early_deletions`] of all states.
    pub fn early_deletions(&mut self, command: Request<'_>, db: u16, now_ms: u64) -> Vec<Vec<u8>> {
        self.with_states(|all, engine| {
            all.iter_mut()
                .flat_map(|it| it.early_deletions(engine, command, db, now_ms))
                .collect()
        })
    }

    /// Returns whether [`Derived::holds_back`] is true for any state.
    pub fn derived_holds_back(&mut self, command: Request<'_>, db: u16, now_ms: u64) -> bool {
        self.with_states(|all, engine| {
            all.iter_mut()
                .any(|it| it.holds_back(engine, command, db, now_ms))
        })
    }

    /// Returns a key's value and expiry, even if the key is expired or hidden. Does not count as an
    /// access.
    pub fn stored(&self, db: u16, key: &[u8]) -> Option<(Stored<'_>, Option<u64>)> {
        let entry = self.entry(db, key)?;
        Some((self.slabs.segments.stored(entry), entry.expiry()))
    }

    /// Like [`stored`](Self::stored), for a caller that looks for a value that cannot spill. A cold
    /// value counts as missing.
    pub fn resident(&self, db: u16, key: &[u8]) -> Option<(ValueRef<'_>, Option<u64>)> {
        let entry = self.entry(db, key)?;
        Some((entry.value().ok()?, entry.expiry()))
    }

    /// Calls `each` for the next few keys, including expired and hidden ones. Returns the cursor to
    /// resume from, or `None` at the end. A key that exists for the whole iteration is visited at
    /// least once.
    pub fn walk_stored(
        &self,
        db: u16,
        from: WalkCursor,
        each: &mut dyn FnMut(&[u8]),
    ) -> Option<WalkCursor> {
        let db = self.dbs.get(usize::from(db))?;
        let table = db.table(from.slot);
        match table.map_or(0, |it| it.scan(from.at, &mut |entry| each(entry.key()))) {
            0 => {
                let slot = db.next_slot(from.slot + 1)?;
                Some(WalkCursor { slot, at: 0 })
            }
            at => Some(WalkCursor { at, ..from }),
        }
    }

    /// Returns whether [`may_show`](Self::may_show) can reject any key.
    pub fn restricts_keys(&self) -> bool {
        self.shown.is_some() || self.hidden.is_some() || self.finding.served.is_some()
    }

    /// Returns whether the current command may use a key that it did not name. The key must be
    /// served by this node and permitted for the user.
    pub fn may_show(&self, key: &[u8]) -> bool {
        self.serves(key) && self.user_may_use(key)
    }

    /// Returns whether the key's slot is visible and the current command is responsible for the
    /// key.
    pub fn serves(&self, key: &[u8]) -> bool {
        let is_hidden = self.hidden.is_some() && self.is_hidden(crate::key_slot(key));
        !is_hidden && self.finding.served.as_ref().is_none_or(|it| it(key))
    }

    /// Returns whether the key passes the filter set by [`show_only`](Self::show_only).
    pub fn user_may_use(&self, key: &[u8]) -> bool {
        self.shown.as_ref().is_none_or(|shown| shown(key))
    }

    /// Returns whether the database may contain expired keys.
    pub fn may_have_expired(&self, db: u16, now_ms: u64) -> bool {
        let next_ms = self
            .dbs
            .get(usize::from(db))
            .and_then(|it| it.next_expiry());
        next_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// Drops a large object on the background thread that frees large values, if there is one.
    pub fn free_elsewhere(&mut self, garbage: impl Send + 'static) {
        self.garbage.values.push(discarded(garbage));
        self.garbage.has_more = true;
    }
}

/// Wraps an arbitrary object as a value, solely so that it can be queued for freeing.
pub(crate) fn discarded(garbage: impl Send + 'static) -> Value {
    Value::Boxed(Box::new(Discarded(Arc::new(Mutex::new(garbage)))))
}

#[derive(Clone)]
struct Discarded(#[expect(dead_code, reason = "it is only dropped")] Arc<Mutex<dyn Send>>);

impl std::fmt::Debug for Discarded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

impl Content for Discarded {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        1
    }

    fn memory(&self) -> usize {
        0
    }

    fn discard(&mut self, _: usize) -> bool {
        false
    }

    fn digest(&self, _: &mut ValueDigest) {}
}

impl BoxedValue for Discarded {
    fn name(&self) -> &'static str {
        "discarded"
    }

    fn version(&self) -> u16 {
        0
    }

    fn copy(&self) -> Box<dyn BoxedValue> {
        Box::new(self.clone())
    }

    fn relocated(self: Box<Self>, _: &mut Mover) -> Box<dyn BoxedValue> {
        self
    }

    fn save_part(&self, _: usize, _: &mut dyn SaveItems) -> Option<usize> {
        None
    }
}

impl Relocate for States {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.each(self.all.len(), |mover, at| self.all[at].relocate(mover));
    }
}
