//! A query's view of the data: an index that reflects all earlier writes, and the keys it covers.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};

use holdfast_engine::{Call, CmdError, Engine, Mode};
use holdfast_index::{DocId, Hashes, Index, Scratch};

use crate::aggregate::Cursors;
use crate::definitions::{Definitions, Name};
use crate::lifetime::Lifetime;
use crate::live::Live;
use crate::settings::Settings;
use crate::source::Source;
use crate::state::{Indexes, State};

/// Work budget for a query that cannot wait for an index to catch up. If the budget runs out, the
/// query fails.
const CATCH_UP_US: usize = 20_000;
/// Maximum number of expired keys that one query deletes, and of expired fields per hash.
const EXPIRED_MAX: usize = 1000;

const OVER_LIMIT: CmdError = CmdError::Static(
    "OOM The documents do not fit in the MAXMEMORY of the index. Delete some, or raise it with FT.ALTER",
);
const UNREADABLE: CmdError =
    CmdError::Static("ERR This version cannot read the definition of the index");

/// The keys of the selected database that are visible to the caller.
pub(crate) struct Keys<'a> {
    engine: &'a Engine,
    db: u16,
    now_ms: u64,
    may_have_expired: bool,
    /// Keys that were excluded because they have expired.
    expired: RefCell<Vec<Vec<u8>>>,
}

impl<'a> Keys<'a> {
    /// Returns whether [`shows`](Self::shows) might reject any indexed key.
    pub fn hides_any(&self) -> bool {
        self.may_have_expired || self.engine.restricts_keys()
    }

    /// Returns whether an indexed key may be counted and returned.
    pub fn shows(&self, key: &[u8]) -> bool {
        let expiry = || self.engine.stored(self.db, key)?.1;
        if self.may_have_expired && expiry().is_some_and(|at_ms| at_ms < self.now_ms) {
            let mut expired = self.expired.borrow_mut();
            if expired.len() < EXPIRED_MAX {
                expired.push(key.to_vec());
            }
            return false;
        }
        self.engine.may_show(key)
    }

    /// Returns the value of a key that [`shows`](Self::shows) has accepted.
    pub fn document(&self, key: &[u8]) -> Option<Source<'a>> {
        Source::of(self.engine.stored(self.db, key)?.0, self.now_ms)
    }
}

impl Hashes for Keys<'_> {
    fn field(&self, key: &[u8], name: &[u8]) -> Option<Cow<'_, [u8]>> {
        match self.document(key)? {
            Source::Hash(fields) => fields.get(name),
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
    /// A bit set of the dialects used by queries on this index.
    pub dialects: &'a Cell<u8>,
    pub settings: &'a Settings,
    pub cursors: &'a mut Cursors,
    pub scratch: &'a mut Scratch,
    pub keys: &'a Keys<'a>,
    pub engine: &'a Engine,
}

impl<'a> View<'a> {
    /// Returns the words of a dictionary, or `None` if it is empty or does not exist.
    pub fn dictionary(&self, name: &[u8]) -> Option<Vec<&'a [u8]>> {
        let words = Definitions::of(self.engine, self.keys.db).list(&Name::words(name));
        Some(words.map(|(word, _)| word).collect::<Vec<_>>()).filter(|words| !words.is_empty())
    }

    /// Requires access to every indexed key. Used by commands that involve all documents, such as
    /// those that reveal the index's terms.
    ///
    /// # Errors
    ///
    /// Returns `NOPERM` if the user may not access one of the keys.
    pub fn require_all_keys(&self) -> Result<(), CmdError> {
        let mut keys = self.index.docs(DocId(0)).map(|doc| self.index.key(doc));
        let is_refused = |key| self.engine.serves(key) && !self.engine.user_may_use(key);
        match self.engine.restricts_keys() && keys.any(is_refused) {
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
fn catch_up(live: &mut Live, engine: &Engine, call: &Call<'_>) -> bool {
    live.retry();
    // A replica must not fail a command that its primary executed, so it has no work limit.
    let mut budget_us = match live.is_behind(call.now_ms) && call.mode != Mode::Apply {
        true => CATCH_UP_US,
        false => usize::MAX,
    };
    live.advance(engine, call.now_ms, &mut budget_us)
}

/// Runs a query on the index with this name or alias.
///
/// # Errors
///
/// Fails if the index does not exist or is incomplete, or if the query fails.
pub(crate) fn with_index<R>(
    engine: &mut Engine,
    call: &mut Call<'_>,
    name: &[u8],
    query: impl FnOnce(&mut View<'_>, &mut Call<'_>) -> Result<R, CmdError>,
) -> Result<R, CmdError> {
    let (db, now_ms) = (call.db, call.now_ms);
    let name = Definitions::of(engine, db)
        .resolve(name)
        .ok_or_else(|| CmdError::text([name, b": no such index"].concat()))?;
    State::with(engine, |state, engine| {
        let live = live(&mut state.indexes, db, &name)?;
        live.lifetime.iter_mut().for_each(Lifetime::renew);
        // A primary deletes expired data that it hides from a query. Otherwise the data could
        // reappear on a later primary whose clock is behind.
        let deletes = call.mode == Mode::Primary;
        for key in live.due(now_ms).filter(|_| deletes) {
            engine.expire_fields_of(db, key, None, (now_ms, EXPIRED_MAX), call.fx);
        }
        if !catch_up(live, engine, call) {
            let percent = (live.progress(engine, now_ms) * 100.0).floor();
            let text = format!("TRYAGAIN The index is being built: {percent}% done");
            return Err(CmdError::text(text));
        }
        if live.is_over_limit() && call.mode != Mode::Apply {
            return Err(OVER_LIMIT);
        }
        live.uses += 1;
        let keys = Keys {
            engine,
            db,
            now_ms,
            may_have_expired: engine.may_have_expired(db, now_ms),
            expired: RefCell::default(),
        };
        let mut view = View {
            index: &live.index,
            name: &name,
            user: &engine.finding.user,
            dialects: &live.dialects,
            settings: &state.settings,
            cursors: &mut state.cursors,
            scratch: &mut state.scratch,
            keys: &keys,
            engine,
        };
        let result = query(&mut view, call);
        for key in keys.expired.take().iter().filter(|_| deletes) {
            engine.exists(call, key);
        }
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
