//! Who is told when keys change, whatever the cause: see [`holdfast_engine::changes`].
//!
//! A new listener is a field of [`Listeners`], a line in [`Listeners::tell_changes`], and a flag in
//! [`Interest`](crate::core::Interest).

pub(crate) mod blocking;
pub(crate) mod caching;
pub(crate) mod caching_table;
pub(crate) mod pubsub;
pub(crate) mod watchers;

use crate::connection::ConnId;
use crate::core::Core;
use blocking::Waiting;
use caching::Caching;
use holdfast_engine::Command;
use pubsub::Channels;
use watchers::Watchers;

/// The parts that follow changes of keys, or send messages. Each keeps its state to itself.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    /// Who listens to what.
    pub(crate) channels: Channels,
    pub(crate) watchers: Watchers,
    /// What clients have in caches of their own.
    pub(crate) caching: Caching,
    pub(crate) waiting: Waiting,
}

impl Listeners {
    /// Tells all listeners what has changed since they were told last. `by` is the client whose
    /// command was executed, if it was one.
    ///
    /// To be called after each command, also within transactions and scripts, so that each change
    /// is told as its client's. After other steps at the end of the turn at the latest.
    #[inline]
    pub(crate) fn tell_changes(&mut self, core: &mut Core, by: Option<ConnId>) {
        if core.engine.has_changes() {
            self.tell_some(core, by);
        }
    }

    #[inline(never)]
    fn tell_some(&mut self, core: &mut Core, by: Option<ConnId>) {
        let changes = core.engine.take_changes();
        self.caching.invalidate_changed(core, &changes, by);
        let now_ms = core.now.unix_ms();
        self.watchers
            .on_changes(&changes, &mut core.conns, &core.engine, now_ms);
        self.waiting.on_changes(core, &changes);
        core.engine.reuse_changes(changes);
    }

    /// A client has executed a data command while changed keys are listed. What it has changed is
    /// told before it counts as read.
    #[cold]
    pub(crate) fn after_listened(
        &mut self,
        core: &mut Core,
        id: ConnId,
        command: &'static Command,
        argv: &[&[u8]],
    ) {
        self.tell_changes(core, Some(id));
        if self.caching.is_active() {
            self.caching.cache_read(core, id, command, argv);
        }
    }
}
