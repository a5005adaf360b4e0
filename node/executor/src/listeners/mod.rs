//! Who is told when keys change, whatever the cause: see [`holdfast_engine::changes`].
//!
//! A new listener is a line in [`Executor::tell_changes`], and one in [`Executor::listening`].

pub(crate) mod blocking;
pub(crate) mod caching;
pub(crate) mod caching_table;
pub(crate) mod monitor;
pub(crate) mod pubsub;
pub(crate) mod watchers;

use crate::connection::ConnId;
use crate::executor::Executor;
use holdfast_engine::{Command, Listening};

impl Executor {
    /// Which changes the engine is to list.
    pub(crate) fn listening(&self) -> Listening {
        if self.watches() || self.caching.is_active() || self.waiting.wants_any_change() {
            Listening::All
        } else if !self.waiting.is_empty() {
            Listening::Spans
        } else {
            Listening::Nothing
        }
    }

    /// Tells all listeners what has changed since they were told last. `by` is the client whose
    /// command was executed, if it was one.
    ///
    /// To be called after each command, also within transactions and scripts, so that each change
    /// is told as its client's. After other steps at the end of the turn at the latest.
    pub(crate) fn tell_changes(&mut self, by: Option<ConnId>) {
        if !self.core.engine.has_changes() {
            return;
        }
        let changes = self.core.engine.take_changes();
        self.invalidate_changed(&changes, by);
        let now_ms = self.core.now.unix_ms();
        self.watchers
            .on_changes(&changes, &mut self.core.conns, &self.core.engine, now_ms);
        self.tell_waiting(&changes);
        self.core.engine.reuse_changes(changes);
    }

    /// A client has executed a data command while changed keys are listed. What it has changed is
    /// told before it counts as read.
    #[cold]
    pub(crate) fn after_listened(&mut self, id: ConnId, command: &'static Command, argv: &[&[u8]]) {
        self.tell_changes(Some(id));
        if self.caching.is_active() {
            self.cache_read(id, command, argv);
        }
    }
}
