//! Listeners that are notified of every key change, whatever its cause. See
//! [`holdfast_engine::changes`].
//!
//! To add a listener, add a field to [`Listeners`], a call in [`Listeners::notify_changes`], and a
//! flag to [`Interest`](crate::core::Interest).

pub(crate) mod blocking;
pub(crate) mod caching;
pub(crate) mod caching_table;
pub(crate) mod change_stream;
pub(crate) mod maintenance;
pub(crate) mod pubsub;
pub(crate) mod watchers;

use crate::connection::ConnId;
use crate::core::Core;
use crate::log_reads::ReaderMemory;
use blocking::Waiting;
use caching::Caching;
use holdfast_engine::Command;
use maintenance::Maintenance;
use pubsub::Channels;
use watchers::Watchers;

/// The components that react to key changes or send messages. Each owns its state.
#[derive(Debug, Default)]
pub(crate) struct Listeners {
    /// Pub/sub subscriptions.
    pub(crate) channels: Channels,
    pub(crate) watchers: Watchers,
    /// Client-side cache tracking.
    pub(crate) caching: Caching,
    pub(crate) waiting: Waiting,
    pub(crate) log_memory: ReaderMemory,
    pub(crate) maintenance: Maintenance,
}

impl Listeners {
    /// Notifies all listeners of the changes since the last call. `by` is the client whose command
    /// caused them, if any.
    ///
    /// Must be called after each command, including within transactions and scripts, so that each
    /// change is attributed to the right client. For other sources of changes, call it by the end
    /// of the turn.
    #[inline]
    pub(crate) fn notify_changes(&mut self, core: &mut Core, by: Option<ConnId>) {
        if core.engine.has_changes() {
            self.notify_listeners(core, by);
        }
    }

    #[inline(never)]
    fn notify_listeners(&mut self, core: &mut Core, by: Option<ConnId>) {
        let changes = core.engine.take_changes();
        self.caching.invalidate_changed(core, &changes, by);
        let now_ms = core.now.unix_ms();
        self.watchers
            .on_changes(&changes, &mut core.conns, &core.engine, now_ms);
        self.waiting.on_changes(core, &changes);
        core.engine.reuse_changes(changes);
    }

    /// Called after a client's data command while change tracking is on. Notifies the listeners of
    /// the keys that it changed, then tracks the keys that it read for client-side caching. In the
    /// opposite order, the command's own changes would invalidate the keys that it has just read.
    #[cold]
    pub(crate) fn after_listened(
        &mut self,
        core: &mut Core,
        id: ConnId,
        command: &'static Command,
        argv: &[&[u8]],
    ) {
        self.notify_changes(core, Some(id));
        if self.caching.is_active() {
            self.caching.cache_read(core, id, command, argv);
        }
    }
}
