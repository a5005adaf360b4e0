//! Commands that access keys without naming them, such as search queries.
//!
//! A command that needs an index waits until the index is complete, while other clients continue.
//! See [`crate::upkeep::deriving`].

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::table::{Entry, Special};
use holdfast_engine::{CommandSpec, Group, Key};
use smallvec::SmallVec;

/// Maximum wait for an index. The command then runs anyway and reports the indexing progress to its
/// client.
const WAIT_MS: u64 = 30_000;

/// Returns whether this is a module command that accesses keys without naming them.
#[inline]
pub(crate) fn finds_keys(spec: &CommandSpec) -> bool {
    spec.group == Group::Module && spec.has_unknown_keys()
}

impl Executor {
    /// Prepares for a command that finds keys without naming them, such as a search query.
    /// Restricts the keys that it may return or delete to those that the client's ACL user may
    /// access.
    #[cold]
    pub(crate) fn prepare_finding(&mut self, id: ConnId, spec: &CommandSpec) {
        let (Some(c), Some(keys)) = (self.core.conns.get(id), spec.keys.first()) else {
            return;
        };
        let permitted = self.access.users.permitted_keys(c.auth.user(), keys.flags);
        self.core.engine.show_only(permitted);
        let finding = &mut self.core.engine.finding;
        finding.deletable = self
            .access
            .users
            .permitted_keys(c.auth.user(), Key::RM.and(Key::DELETE));
        finding.clock = self.core.clock;
        let user = self.access.users.get(c.auth.user());
        let name = user.map_or(&[][..], |user| user.name());
        name.clone_into(&mut finding.user);
    }

    /// Delays a command that needs a search index, if that index is far from up to date. For
    /// `EXEC`, checks each queued command. Returns whether the command was delayed.
    pub(crate) fn waits_for_derived(&mut self, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
        let (unix_ms, mono_ms) = (self.core.now.unix_ms(), self.core.now.mono_ms());
        let Some(c) = self.core.conns.get_mut(id) else {
            return false;
        };
        let (engine, db) = (&mut self.core.engine, c.db);
        let mut is_early = |entry: &Entry, argv: &[&[u8]]| {
            finds_keys(entry.spec) && engine.derived_holds_back((entry.spec, argv), db, unix_ms)
        };
        let waits = match c
            .transaction
            .multi()
            .filter(|_| entry.special == Special::Exec)
        {
            Some(multi) => multi.queue.iter().any(|argv| {
                let argv: SmallVec<[&[u8]; 16]> = argv.iter().map(|a| &a[..]).collect();
                self.core
                    .table
                    .find(&argv)
                    .is_some_and(|it| is_early(it, &argv))
            }),
            None => is_early(entry, argv),
        };
        // Do not delay a large write whose arguments were already put in the Raft log in advance.
        // It must execute now.
        if !waits
            || self.large_writes.executing().is_some()
            || mono_ms >= *c.waits_since_ms.get_or_insert(mono_ms) + WAIT_MS
        {
            return false;
        }
        self.deriving.await_one(&self.core);
        self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
        true
    }
}
