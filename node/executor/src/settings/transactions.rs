//! Holds a transaction until the [replicated settings](crate::settings) are current, and a
//! reply until they are saved.
//!
//! A transaction cannot wait between its commands, so it changes users and directives at once.
//! `ACL SAVE` and `CONFIG REWRITE` likewise change the node's record of its files. Such a command
//! notes what its reply depends on, and the wait begins when the reply is complete.

use super::scope::replication_switch;
use crate::acl;
use crate::connection::deferred_transaction::{InTurn, SavedOn};
use crate::connection::transaction::Fetch;
use crate::connection::{Close, ConnId, State, Wait};
use crate::core::Core;
use crate::core::control::DeferredToken;
use crate::executor::Executor;
use crate::settings::{Change, SharedSettings, Verb, is_shared_change};
use crate::table::Entry;
use std::ops::ControlFlow::{self, Break, Continue};

/// Parks an `EXEC` that changes replicated settings until this node has merged those of a
/// quorum. Otherwise a client whose access has been revoked elsewhere could grant itself more.
pub(crate) fn fetch_settings(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> ControlFlow<()> {
    let feed = ex.shared_settings.feed.as_ref();
    let transaction = &ex.core.conns[id].transaction;
    let (Some(feed), Some(multi)) = (feed, transaction.multi()) else {
        return Continue(());
    };
    let needs_turn = || {
        let mut may_replicate = acl::replicates_settings(ex);
        multi.queue.iter().any(|it| {
            // A command that switches replication off may fail, so it does not count.
            may_replicate = may_replicate
                || replication_switch(&it[..]) == Some(true)
                    && ex.shared_settings.state.map.is_ordered();
            may_replicate && is_shared_change(&ex.core, it)
        })
    };
    let seq = match &multi.fetch {
        None if needs_turn() => {
            let token = ex.core.await_answer(id);
            let (verb, argv) = (Verb::Fetch, Vec::new());
            feed.request(Change { token, verb, argv });
            token.seq
        }
        None | Some(Fetch::Done) => return Continue(()),
        Some(Fetch::Awaited(seq)) => *seq,
        Some(Fetch::Failed(error)) => {
            ex.reject(id, entry, &error.clone());
            return Break(());
        }
    };
    ex.core.park(id, Wait::Settings, argv);
    if let Some(multi) = ex.core.conns[id].transaction.multi_mut() {
        multi.fetch = Some(Fetch::Awaited(seq));
    }
    Break(())
}

/// Retries the `EXEC` that waits for `token`, and returns whether there is one. `reply` is
/// empty or an error.
pub(super) fn finish_fetch(core: &mut Core, token: DeferredToken, reply: &[u8]) -> bool {
    let c = core.conns.get_mut(token.conn);
    let fetch = c.and_then(|c| c.transaction.multi_mut()?.fetch.as_mut());
    let Some(fetch) = fetch.filter(|it| matches!(it, Fetch::Awaited(seq) if *seq == token.seq))
    else {
        return false;
    };
    *fetch = match reply.strip_prefix(b"-") {
        Some(error) => Fetch::Failed(String::from_utf8_lossy(error).trim_end().into()),
        None => Fetch::Done,
    };
    core.wake_client(token.conn, Wait::Settings);
    true
}

impl SharedSettings {
    /// Asks the control thread to save the settings, and has the current reply set aside until
    /// `finish_change`.
    #[cold]
    pub(crate) fn await_saved_settings(&mut self, core: &mut Core, id: ConnId) {
        let awaits_writes = self.awaits_writes(id);
        let Some(c) = (core.conns.get_mut(id)).filter(|_| awaits_writes || self.feed.is_some())
        else {
            return;
        };
        // A sequential transaction collects the dependencies of its commands, and waits at its end.
        if c.in_turn.is_some() {
            return;
        }
        let Some(on) = core.current.take_settings() else {
            return;
        };
        if c.close == Close::Now || !matches!(c.state, State::Ready) {
            return;
        }
        // A client that has deleted its own user stays connected until it has the reply.
        let closes = std::mem::replace(&mut c.close, Close::Open) == Close::AfterReplies;
        c.in_turn = Some(Box::new(InTurn {
            has_run: true,
            ..InTurn::default()
        }));
        let token = core.await_answer(id);
        (self.confirming).insert(token.seq, (on, closes));
        let verb = match on {
            SavedOn::ThisNode => Verb::Save,
            SavedOn::Quorum => Verb::Confirm,
        };
        let argv = Default::default();
        let change = Change { token, verb, argv };
        let commits_first = change.is_executed() && !self.io.postponed.is_empty();
        match &self.feed {
            Some(feed) if commits_first || !awaits_writes => feed.request(change),
            _ => self.hold_for_writes(change),
        }
    }
}
