//! A query's view of the data: an index that reflects all earlier writes, and the keys it covers.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::task::{Reading, Scope};
use holdfast_engine::{Call, CmdError, Engine, Mode};
use holdfast_index::{DocId, Hashes, Index, Scratch};
use holdfast_resp::UNCHECKED_BYTES;

use crate::aggregate::{Cursor, Cursors, open_cursor};
use crate::definitions::Definitions;
use crate::indexes::Indexes;
use crate::lifetime::Lifetime;
use crate::live::Live;
use crate::query::profile::Profile;
use crate::settings::Settings;
use crate::source::Source;
use crate::state::State;

/// Work budget for a query that cannot wait for an index to catch up. If the budget runs out, the
/// query fails.
const CATCH_UP_US: usize = 20_000;
/// Estimated time of a blocking read of a cold document.
const READ_US: usize = 100;
/// Maximum number of expired keys that one query deletes, and of expired fields per hash.
const EXPIRED_MAX: usize = 1000;

const OVER_LIMIT: CmdError = CmdError::Static(
    "OOM The documents do not fit in the MAXMEMORY of the index. Delete some, or raise it with FT.ALTER",
);
const NO_MEMORY: CmdError = CmdError::Static(
    "OOM The index is incomplete because the node does not have enough memory. Delete keys, or drop an index",
);
const UNREADABLE: CmdError =
    CmdError::Static("ERR This version cannot read the definition of the index");

type Filter<'a> = &'a dyn Fn(&[u8]) -> bool;

/// The keys of the selected database that are visible to the caller.
pub(crate) struct Keys<'a> {
    scope: &'a Scope<'a>,
    /// Accepts the keys that this node serves and the user may read. `None` means all keys.
    filter: Option<Filter<'a>>,
    db: u16,
    now_ms: u64,
    may_have_expired: bool,
    /// Keys that were excluded because they have expired.
    expired: RefCell<Vec<Vec<u8>>>,
}

impl<'a> Keys<'a> {
    pub fn new(
        scope: &'a Scope<'a>,
        call: &Call<'_>,
        may_have_expired: bool,
        filter: Option<Filter<'a>>,
    ) -> Keys<'a> {
        Keys {
            scope,
            filter,
            db: call.db,
            now_ms: call.now_ms,
            may_have_expired,
            expired: RefCell::default(),
        }
    }

    /// Returns whether [`shows`](Self::shows) might reject any indexed key.
    pub fn hides_any(&self) -> bool {
        self.may_have_expired || self.filter.is_some()
    }

    /// Returns whether an indexed key may be counted and returned.
    pub fn shows(&self, key: &[u8]) -> bool {
        let expiry = || self.scope.read().stored(self.db, key)?.1;
        if self.may_have_expired && expiry().is_some_and(|at_ms| at_ms < self.now_ms) {
            let mut expired = self.expired.borrow_mut();
            if expired.len() < EXPIRED_MAX {
                expired.push(key.to_vec());
            }
            return false;
        }
        self.filter.is_none_or(|accepts| accepts(key))
    }

    /// Gives access to the values. The query does not pause until the result is dropped.
    pub fn documents(&self) -> Documents<'_> {
        Documents(self, self.scope.read())
    }
}

pub(crate) struct Documents<'a>(&'a Keys<'a>, Reading<'a>);

impl Documents<'_> {
    /// Returns the value of a key that [`Keys::shows`] has accepted.
    pub fn get(&self, key: &[u8]) -> Option<Source<'_>> {
        let Documents(keys, reading) = self;
        Source::of(reading.stored(keys.db, key)?.0, keys.now_ms)
    }
}

impl Hashes for Keys<'_> {
    fn measure(&self, key: &[u8], name: &[u8], distance: &dyn Fn(&[u8]) -> f64) -> Option<f64> {
        match self.documents().get(key)? {
            Source::Hash(fields) => fields.get(name).map(|it| distance(&it)),
            Source::Json(_) => None,
        }
    }
}

/// An up-to-date index and the context needed to run a query on it.
pub(crate) struct View<'a> {
    pub index: &'a Index,
    /// The index's own name, even if the command used an alias.
    pub name: &'a [u8],
    /// The name of the calling user.
    pub user: &'a [u8],
    /// A bit set of the dialects that the command has used.
    pub dialects: Cell<u8>,
    pub settings: &'a Settings,
    /// The configured limit on the size of a reply.
    pub reply_bytes_max: usize,
    /// What the client's output limits allow.
    pub output_bytes_max: usize,
    pub memory: MemoryGauge,
    /// Set instead of a reply by an aggregation with `WITHCURSOR`.
    pub cursor: Option<Cursor>,
    pub scratch: &'a mut Scratch,
    pub keys: &'a Keys<'a>,
    pub scope: &'a Scope<'a>,
    /// `None` in a query that may pause.
    pub engine: Option<&'a Engine>,
}

/// The changes that a query requires but cannot make through its [`View`].
pub(crate) struct Remains {
    /// The keys that were excluded because they had expired by `now_ms`.
    expired: Vec<Vec<u8>>,
    now_ms: u64,
    dialects: u8,
    cursor: Option<Cursor>,
}

impl Remains {
    pub fn cursor_bytes(&self) -> usize {
        self.cursor.as_ref().map_or(0, Cursor::allocated_bytes)
    }

    /// Makes the changes, and writes the first page of the cursor if there is one.
    pub fn apply(
        self,
        state: &mut State,
        engine: &mut Engine,
        call: &mut Call<'_>,
        name: &[u8],
    ) -> Result<(), CmdError> {
        if let Some(live) = state.indexes.get(call.db, name) {
            live.dialects.set(live.dialects.get() | self.dialects);
        }
        // The clock may have been set back while the query was paused.
        call.now_ms = call.now_ms.max(self.now_ms);
        if call.mode == Mode::Primary {
            for key in &self.expired {
                // The owner of a slot that is being imported may have extended the key's TTL.
                if engine.serves(key) {
                    engine.exists(call, key);
                }
            }
        }
        let open = |cursor| open_cursor(call, &mut state.cursors, cursor, &Profile::default());
        self.cursor.map_or(Ok(()), open).map_err(CmdError::text)
    }
}

impl<'a> View<'a> {
    /// Returns how many bytes the query may allocate now.
    pub fn room(&self) -> usize {
        self.memory.room().max(UNCHECKED_BYTES)
    }

    pub fn into_remains(self) -> Remains {
        Remains {
            expired: self.keys.expired.take(),
            now_ms: self.keys.now_ms,
            dialects: self.dialects.get(),
            cursor: self.cursor,
        }
    }

    /// # Panics
    ///
    /// Panics unless the view comes from [`with_index`].
    pub fn engine(&self) -> &'a Engine {
        self.engine.expect("a command that does not pause")
    }

    /// Requires access to every indexed key. Used by commands that involve all documents, such as
    /// those that reveal the index's terms.
    ///
    /// # Errors
    ///
    /// Returns `NOPERM` if the user may not access one of the keys.
    pub fn require_all_keys(&self) -> Result<(), CmdError> {
        let mut keys = self.index.docs(DocId(0)).map(|doc| self.index.key(doc));
        let is_refused = |key| self.engine().serves(key) && !self.engine().user_may_use(key);
        match self.engine().restricts_keys() && keys.any(is_refused) {
            true => Err(CmdError::Static(
                "NOPERM No permissions to access all keys of the index",
            )),
            false => Ok(()),
        }
    }
}

/// Looks up an index by a name returned from [`Definitions::resolve`].
pub(crate) fn live<'a>(
    indexes: &'a mut Indexes,
    db: u16,
    name: &[u8],
) -> Result<&'a mut Live, CmdError> {
    indexes.get(db, name).ok_or(UNREADABLE)
}

/// Indexes the pending keys, with a work limit if the index is far behind. Returns whether the
/// index is up to date.
fn catch_up(live: &mut Live, engine: &mut Engine, call: &Call<'_>) -> Result<bool, CmdError> {
    live.retry();
    // A replica must not fail a command that its primary executed, so it has no work limit.
    let mut budget_us = match live.is_behind(call.now_ms) && call.mode != Mode::Apply {
        true => CATCH_UP_US,
        false => usize::MAX,
    };
    while !live.advance(engine, call.now_ms, &mut budget_us) {
        if budget_us == 0 || !live.awaits_values() {
            return Ok(false);
        }
        for key in live.cold.iter().take(budget_us.div_ceil(READ_US)) {
            engine.require(live.db, key)?;
        }
        budget_us = budget_us.saturating_sub(live.cold.len() * READ_US);
    }
    Ok(true)
}

/// Returns the name of the index with this name or alias.
pub(crate) fn resolve(engine: &Engine, call: &Call<'_>, name: &[u8]) -> Result<Vec<u8>, CmdError> {
    let resolved = Definitions::of(engine, call.db).resolve(name);
    resolved.ok_or_else(|| no_such_index(name))
}

fn no_such_index(name: &[u8]) -> CmdError {
    CmdError::text([name, b": no such index"].concat())
}

/// Brings an index up to date for a query. It stays frozen until the result is dropped.
///
/// # Errors
///
/// Fails if the index is incomplete.
pub(crate) fn prepare(
    state: &mut State,
    engine: &mut Engine,
    call: &mut Call<'_>,
    name: &[u8],
) -> Result<Arc<Index>, CmdError> {
    let (db, now_ms) = (call.db, call.now_ms);
    let live = live(&mut state.indexes, db, name)?;
    // These two checks apply only to commands that cannot wait, such as those of a script.
    if live.is_expiring() && call.mode != Mode::Apply {
        return Err(no_such_index(name));
    }
    if live.awaits_queries(now_ms) {
        state.paused.finish(engine, db, name);
    }
    live.lifetime.iter_mut().for_each(Lifetime::renew);
    // A primary deletes expired data that it hides from a query. Otherwise the data could
    // reappear on a later primary whose clock is behind.
    let deletes = call.mode == Mode::Primary;
    for key in live.due(now_ms).filter(|_| deletes) {
        engine.expire_fields_of(db, key, None, (now_ms, EXPIRED_MAX), call.fx);
    }
    if !catch_up(live, engine, call)? {
        let percent = (live.progress(engine, now_ms) * 100.0).floor();
        let text = format!("TRYAGAIN The index is being built: {percent}% done");
        return Err(CmdError::text(text));
    }
    if live.is_over_limit() && call.mode != Mode::Apply {
        return Err(OVER_LIMIT);
    }
    if live.lacks_memory() && call.mode != Mode::Apply {
        return Err(NO_MEMORY);
    }
    live.uses += 1;
    Ok(live.index.clone())
}

/// Runs a command on the index with this name or alias, without pausing.
///
/// # Errors
///
/// Fails if the index does not exist or is incomplete, or if the command fails.
pub(crate) fn with_index<R>(
    engine: &mut Engine,
    call: &mut Call<'_>,
    name: &[u8],
    query: impl FnOnce(&mut View<'_>, &mut Call<'_>) -> Result<R, CmdError>,
) -> Result<R, CmdError> {
    let name = resolve(engine, call, name)?;
    State::with(engine, |state, engine| {
        let index = prepare(state, engine, call, &name)?;
        let (scope, may_show) = (Scope::at_once(engine), |key: &[u8]| engine.may_show(key));
        let filter = engine.restricts_keys().then_some(&may_show as Filter<'_>);
        let may_have_expired = engine.may_have_expired(call.db, call.now_ms);
        let keys = Keys::new(&scope, call, may_have_expired, filter);
        let mut view = View {
            index: &index,
            name: &name,
            user: &engine.finding.user,
            dialects: Cell::default(),
            settings: &state.settings,
            reply_bytes_max: crate::query::bytes_allowed(engine, call),
            output_bytes_max: call.reply.bytes_left(),
            memory: engine.derived_memory(),
            cursor: None,
            scratch: &mut state.scratch,
            keys: &keys,
            scope: &scope,
            engine: Some(engine),
        };
        let result = query(&mut view, call);
        view.into_remains().apply(state, engine, call, &name)?;
        result
    })
}

/// Calls `f` with the cursor table and the calling user's name. For commands declared with `QUERY`
/// access.
pub(crate) fn with_cursors<R>(engine: &mut Engine, f: impl FnOnce(&mut Cursors, &[u8]) -> R) -> R {
    State::with(engine, |state, engine| {
        f(&mut state.cursors, &engine.finding.user)
    })
}
