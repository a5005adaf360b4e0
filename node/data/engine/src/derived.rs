//! State that a module derives from the keyspace, such as search indexes.
//!
//! It is local: no file or log has it, and a new engine starts without it. What it is built from
//! is in the [catalog](crate::catalog) and the keys. The [change feed](crate::changes) reports
//! each change to it at once, and it catches up in small steps between commands.

use std::any::Any;
use std::sync::{Arc, Mutex};

use crate::boxed::{BoxedValue, SaveItems};
use crate::call::{Call, Mode, Outcome};
use crate::digest::ValueDigest;
use crate::effects::Effects;
use crate::engine::Engine;
use crate::fanout::Part;
use crate::keyspace::place;
use crate::keyspace::terms::KeyFilter;
use crate::rng::Rng;
use crate::spec::CommandSpec;
use crate::value::{Content, Value, ValueRef};

/// A command's row and its arguments.
pub type Request<'a> = (&'a CommandSpec, &'a [&'a [u8]]);

/// See the module's description. A module registers a constructor in [`DERIVED`].
pub trait Derived: Any + Send {
    /// Whether it needs changes and steps. While no state is active, writes cost nothing extra.
    /// After a change of the catalog it gets a step in any case.
    fn is_active(&self) -> bool;

    /// A key may have changed, come or gone.
    fn on_key(&mut self, db: u16, key: &[u8]);

    /// Any key of a database may have changed. `None`: of all.
    fn on_database(&mut self, db: Option<u16>);

    /// A command has ended. This is the place to keep a backlog within its limit.
    fn after_command(&mut self, engine: &Engine, now_ms: u64);

    /// Works for about 100 µs, and changes no key. Returns whether more is left.
    fn step(&mut self, engine: &mut Engine, now_ms: u64) -> bool;

    /// Whether a command should wait for further steps.
    fn holds_back(&mut self, engine: &Engine, command: Request<'_>, db: u16, now_ms: u64) -> bool;

    /// Whether any command would have to wait for further steps.
    fn is_building(&self, now_ms: u64) -> bool;

    /// On a primary: the next command that deletes something whose time has passed, and its database.
    fn expired(&mut self, engine: &Engine, now_ms: u64) -> Option<(u16, Vec<Vec<u8>>)>;

    /// Its sections of `INFO`: titles and lines.
    fn sections(&self) -> Vec<(&'static str, String)>;

    /// The state with which the engine begins that replaces this one.
    fn successor(&self) -> Box<dyn Derived>;
}

/// Constructors of the state that each engine has.
#[linkme::distributed_slice]
pub static DERIVED: [fn() -> Box<dyn Derived>];

/// All derived state of an engine.
pub(crate) struct States {
    all: Vec<Box<dyn Derived>>,
    is_active: bool,
    /// [`Catalog::changes`](crate::catalog::Catalog::changes) at the last step.
    catalog_seen: u64,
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

    pub fn successor(&self) -> States {
        States::of(self.all.iter().map(|it| it.successor()).collect())
    }
}

/// What the executor tells a command that finds keys which it does not name.
#[derive(Default)]
pub struct Finding {
    /// The name of the caller's user.
    pub user: Vec<u8>,
    /// The keys that this user may delete, unless that is all.
    pub deletable: Option<KeyFilter>,
    pub clock: Clock,
    /// The command is executed for a shard of a cluster. It takes this.
    pub part: Option<Part>,
    /// The keys that such a part answers for, while the engine has others, too.
    pub served: Option<KeyFilter>,
}

impl std::fmt::Debug for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Finding").finish_non_exhaustive()
    }
}

/// Tells the time within a command, for time-outs and profiles. The default stands still.
#[derive(Clone, Copy, Default)]
pub struct Clock(pub Option<&'static (dyn Fn() -> u64 + Sync)>);

impl Clock {
    /// Nanoseconds since some moment.
    pub fn now_ns(self) -> u64 {
        self.0.map_or(0, |read| read())
    }

    /// Milliseconds since an earlier reading, to the microsecond.
    pub fn ms_since(self, then_ns: u64) -> f64 {
        (self.now_ns().saturating_sub(then_ns) / 1000) as f64 / 1000.0
    }
}

/// Where a walk through the keys of a database continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalkCursor {
    slot: usize,
    at: u64,
}

impl Engine {
    /// Lends out all states beside the engine.
    fn with_states<R>(&mut self, f: impl FnOnce(&mut [Box<dyn Derived>], &mut Engine) -> R) -> R {
        let mut all = std::mem::take(&mut self.feed.derived.all);
        let result = f(&mut all, self);
        self.feed.derived.is_active = all.iter().any(|it| it.is_active());
        self.feed.derived.all = all;
        self.feed.update();
        result
    }

    /// Lends a command its module's state. Keys that it changes meanwhile are reported when it ends.
    ///
    /// # Panics
    /// If the type is not in [`DERIVED`], or is lent out already.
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

    /// Whether [`derive_step`](Self::derive_step) may have something to do.
    #[inline]
    pub fn derives(&self) -> bool {
        let states = &self.feed.derived;
        states.is_active || states.catalog_seen != self.catalog.changes()
    }

    /// Gives each state a [step](Derived::step). Returns whether more is left.
    pub fn derive_step(&mut self, now_ms: u64) -> bool {
        self.feed.derived.catalog_seen = self.catalog.changes();
        self.with_states(|all, engine| {
            let steps = all.iter_mut().map(|it| it.step(engine, now_ms));
            steps.fold(false, |any, has_more| any | has_more)
        })
    }

    /// Executes at most `budget` commands of [`Derived::expired`]. Returns whether there may be more.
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
                // It is no user's command.
                self.show_only(None);
                let argv: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                let mut call = Call {
                    argv: &argv,
                    db,
                    slot: None,
                    proto: holdfast_resp::Proto::Resp2,
                    now_ms,
                    mode: Mode::Primary,
                    may_block: false,
                    rng: &mut Rng::new(now_ms),
                    reply: &mut Vec::new(),
                    blobs: None,
                    fx,
                };
                Engine::command(argv[0]).map(|it| self.execute(it, &mut call))
                    == Some(Outcome::Done)
            })
    }

    /// [`Derived::sections`]
    pub fn derived_sections(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.feed.derived.all.iter().flat_map(|it| it.sections())
    }

    /// [`Derived::is_building`]
    pub fn derived_is_building(&self, now_ms: u64) -> bool {
        let mut all = self.feed.derived.all.iter();
        all.any(|it| it.is_building(now_ms))
    }

    /// [`Derived::holds_back`]
    pub fn derived_holds_back(&mut self, command: Request<'_>, db: u16, now_ms: u64) -> bool {
        self.with_states(|all, engine| {
            all.iter_mut()
                .any(|it| it.holds_back(engine, command, db, now_ms))
        })
    }

    /// The value of a key and its expiry, even if it has expired or is hidden. It is no access.
    pub fn stored(&self, db: u16, key: &[u8]) -> Option<(ValueRef<'_>, Option<u64>)> {
        let place = place(self.hasher, self.config.cluster, None, key);
        let entry = self.dbs.get(usize::from(db))?.find(place, key)?;
        Some((entry.value(), entry.expiry()))
    }

    /// Reports a few keys, also expired and hidden ones. Returns where to continue, or `None` at the
    /// end. A key that exists during the whole walk is reported at least once.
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

    /// Whether [`may_show`](Self::may_show) can refuse a key.
    pub fn restricts_keys(&self) -> bool {
        self.shown.is_some() || self.hidden.is_some() || self.finding.served.is_some()
    }

    /// Whether the command under way may use a key that it does not name: it is served, and its
    /// user has the right.
    pub fn may_show(&self, key: &[u8]) -> bool {
        self.serves(key) && self.user_may_use(key)
    }

    /// Whether a key's slot is not hidden, and the command under way answers for the key.
    pub fn serves(&self, key: &[u8]) -> bool {
        let is_hidden = self.hidden.is_some() && self.is_hidden(crate::key_slot(key));
        !is_hidden && self.finding.served.as_ref().is_none_or(|it| it(key))
    }

    /// What [`show_only`](Self::show_only) says of a key.
    pub fn user_may_use(&self, key: &[u8]) -> bool {
        self.shown.as_ref().is_none_or(|shown| shown(key))
    }

    /// Whether a database may hold keys that have expired.
    pub fn may_have_expired(&self, db: u16, now_ms: u64) -> bool {
        let next_ms = self
            .dbs
            .get(usize::from(db))
            .and_then(|it| it.next_expiry());
        next_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// Drops something large on the thread that frees large values, if there is one.
    pub fn free_elsewhere(&mut self, garbage: impl Send + 'static) {
        let garbage = Discarded(Arc::new(Mutex::new(garbage)));
        self.garbage.values.push(Value::Boxed(Box::new(garbage)));
        self.garbage.has_more = true;
    }
}

/// Wraps anything as a value, which is only ever dropped.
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

    fn save_part(&self, _: usize, _: &mut dyn SaveItems) -> Option<usize> {
        None
    }
}
