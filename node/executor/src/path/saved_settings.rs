//! Holds a reply until the [replicated settings](crate::shared_settings) are saved.
//!
//! A transaction cannot wait between its commands, so it changes users and directives at once.
//! `ACL SAVE` and `CONFIG REWRITE` likewise change the node's record of its files. Such a command
//! notes what its reply depends on, and the wait begins when the reply is complete.

use crate::connection::deferred_transaction::{InTurn, SavedOn};
use crate::connection::{Close, ConnId, State};
use crate::executor::Executor;
use crate::shared_settings::{Change, Verb};

impl Executor {
    /// Asks the control thread to save the settings, and has the current reply set aside until
    /// [`Executor::finish_change`].
    #[cold]
    pub(super) fn await_saved_settings(&mut self, id: ConnId) {
        let (Some(feed), Some(c)) = (&self.shared_settings.feed, self.core.conns.get_mut(id))
        else {
            return;
        };
        // A sequential transaction collects the dependencies of its commands, and waits at its end.
        if c.in_turn.is_some() {
            return;
        }
        let Some(on) = self.core.current.take_settings() else {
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
        let token = self.core.await_answer(id);
        (self.shared_settings.confirming).insert(token.seq, (on, closes));
        let verb = match on {
            SavedOn::ThisNode => Verb::Save,
            SavedOn::Quorum => Verb::Confirm,
        };
        let argv = Default::default();
        feed.request(Change { token, verb, argv });
    }
}
