//! A connection's `MULTI` queue and watched keys.

use super::argv::OwnedArgv;
use std::collections::BTreeMap;

/// A database and a key in it.
type Key = (u16, Box<[u8]>);

/// The commands queued between `MULTI` and `EXEC`.
#[derive(Debug, Default)]
pub struct Multi {
    pub queue: Vec<OwnedArgv>,
    /// A command was rejected while queueing, so `EXEC` fails with `EXECABORT`.
    pub aborted: bool,
    /// Size of the queued commands, counted against the client's limits.
    pub bytes: usize,
    /// What the allocator adds to `bytes`.
    pub padding_bytes: usize,
    /// The database that will be selected when the next queued command runs.
    pub db: u16,
    /// Whether `EXEC` has to look for commands that use the node's files.
    pub has_admin_commands: bool,
    /// How far `EXEC` has come in fetching the replicated settings, if it changes them.
    pub fetch: Option<Fetch>,
}

/// The state of a transaction's request for the settings of a quorum.
#[derive(Debug)]
pub enum Fetch {
    /// Holds the request's sequence number.
    Awaited(u64),
    Done,
    /// Holds the error.
    Failed(Box<str>),
}

/// The state of a key at the time of `WATCH`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watched {
    Present,
    Absent,
    /// Already expired, though possibly still in memory. Deleting the key does not count as a
    /// change.
    Expired,
}

/// The state of `MULTI` and `WATCH`.
///
/// Once a watched key has changed, `watch_broken` stays set until [`Transaction::unwatch`].
///
/// Only `transactions/watchers.rs` adds and removes watched keys. It also maintains the reverse
/// index from keys to connections.
#[derive(Debug, Default)]
pub struct Transaction {
    /// The open transaction, if any.
    multi: Option<Box<Multi>>,
    /// The client has used `MULTI` or `WATCH`. As in Valkey, `CLIENT LIST` then shows `multi=0`
    /// instead of `multi=-1`.
    had_multi: bool,
    /// The number of commands in the transaction that `EXEC` is executing, or 0.
    executing: u32,
    /// The database in which the latest transaction started.
    first_db: u16,
    /// Watched keys and their state at the time of `WATCH`.
    watched: BTreeMap<Key, Watched>,
    /// The memory of their names.
    watched_bytes: usize,
    /// A watched key has changed.
    watch_broken: bool,
}

impl Transaction {
    /// Whether the client is between `MULTI` and `EXEC`.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.multi.is_some()
    }

    /// The queued commands, if a transaction is open.
    #[inline]
    pub fn multi(&self) -> Option<&Multi> {
        self.multi.as_deref()
    }

    pub(crate) fn multi_mut(&mut self) -> Option<&mut Multi> {
        self.multi.as_deref_mut()
    }

    /// Opens a transaction, or reopens one that [`Transaction::take`] has returned.
    pub(crate) fn begin(&mut self, multi: Box<Multi>) {
        (self.multi, self.had_multi) = (Some(multi), true);
    }

    /// Closes the transaction and returns its queue. Watches are not affected.
    pub(crate) fn take(&mut self) -> Option<Box<Multi>> {
        self.multi.take()
    }

    /// Records that `EXEC` starts to execute a transaction of `len` commands in database `db`.
    pub(crate) fn begin_exec(&mut self, len: usize, db: u16) {
        self.first_db = db;
        self.executing = u32::try_from(len).unwrap_or(u32::MAX);
    }

    /// Returns the database in which the transaction started.
    pub(crate) fn end_exec(&mut self) -> u16 {
        self.executing = 0;
        self.first_db
    }

    /// Whether `CLIENT LIST` shows the flag `x`. As in Valkey, it stays until `EXEC` has finished.
    pub(crate) fn is_reported(&self) -> bool {
        self.is_open() || self.executing > 0
    }

    /// Whether `EXEC` will fail, because a queued command was rejected or a watched key changed.
    pub(crate) fn is_doomed(&self) -> bool {
        self.watch_broken || self.multi().is_some_and(|multi| multi.aborted)
    }

    /// Bytes of the queued commands.
    #[inline]
    pub(crate) fn queued_bytes(&self) -> usize {
        self.multi().map_or(0, |multi| multi.bytes)
    }

    /// The `multi` field of `CLIENT LIST`: -1 until the first `MULTI` or `WATCH`.
    pub(crate) fn reported_len(&self) -> i64 {
        match self.multi() {
            Some(multi) => multi.queue.len() as i64,
            None if self.had_multi => i64::from(self.executing),
            None => -1,
        }
    }

    /// Records a `WATCH` command, even one that adds no key.
    pub(crate) fn on_watch_command(&mut self) {
        self.had_multi = true;
    }

    pub(crate) fn watched(&self) -> &BTreeMap<Key, Watched> {
        &self.watched
    }

    pub(crate) fn watched_bytes(&self) -> usize {
        self.watched_bytes
    }

    pub(crate) fn watched_mut(&mut self, key: &Key) -> Option<&mut Watched> {
        self.watched.get_mut(key)
    }

    /// Watches a key. Returns `false`, and keeps the earlier state, if it is watched already.
    pub(crate) fn watch(&mut self, key: &Key, was: Watched) -> bool {
        let is_new = !self.watched.contains_key(key);
        if is_new {
            self.watched.insert(key.clone(), was);
            self.watched_bytes += holdfast_heap::block_bytes(key.1.len());
        }
        is_new
    }

    pub(crate) fn is_watch_broken(&self) -> bool {
        self.watch_broken
    }

    /// Makes the next `EXEC` fail.
    pub(crate) fn break_watch(&mut self) {
        self.watch_broken = true;
    }

    /// Clears all watches, and returns the keys that were watched.
    pub(crate) fn unwatch(&mut self) -> BTreeMap<Key, Watched> {
        self.watch_broken = false;
        self.watched_bytes = 0;
        std::mem::take(&mut self.watched)
    }
}
