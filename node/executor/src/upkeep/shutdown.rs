//! How the process is to end, and what its end waits for.

use crate::connection::{ConnId, State};
use crate::core::{Core, Pause};

/// A leader waits for its successor for so long at most. It takes longer only if the control thread
/// waits for a disk. Some service managers kill a process after 10 s.
pub(crate) const SUCCESSOR_MS: u64 = 5000;

/// How to end: the options of `SHUTDOWN`, or of the directive for the signal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShutdownOptions {
    /// Whether to save whatever `save` says; if nothing is said here, `save` decides.
    pub save: Option<bool>,
    /// Nobody is waited for.
    pub now: bool,
    /// Not even a failed save keeps the process alive.
    pub force: bool,
    /// A primary with slots stays: without it the cluster may be down.
    pub safe: bool,
    /// In a cluster, a replica that has everything takes over.
    pub failover: bool,
}

impl ShutdownOptions {
    /// As `shutdown-on-sigint` and `shutdown-on-sigterm` have them.
    pub(crate) fn from_directive(words: &str) -> Self {
        let mut options = ShutdownOptions::default();
        for word in words.split_whitespace() {
            match word {
                "save" => options.save = Some(true),
                "nosave" => options.save = Some(false),
                "now" => options.now = true,
                "force" => options.force = true,
                "safe" => options.safe = true,
                "failover" => options.failover = true,
                _ => {}
            }
        }
        options
    }
}

/// An end that waits for other nodes.
#[derive(Debug)]
pub(crate) struct Pending {
    awaited: Awaited,
    options: ShutdownOptions,
    until_ms: u64,
    /// Who waits for it, and is told when it comes to nothing.
    clients: Vec<ConnId>,
}

/// Which nodes an end waits for.
#[derive(Debug)]
pub(crate) enum Awaited {
    /// Followers, until they have everything. Writes wait with it.
    Followers {
        /// What `CLIENT PAUSE` has asked for.
        pause: Option<Pause>,
    },
    /// The next leader of this node's durable shard, until all know it. Clients are served
    /// meanwhile, or redirected.
    Successor,
}

impl Pending {
    /// What `CLIENT PAUSE` has asked for, if writes wait anyhow.
    pub(crate) fn pause_of_clients(&mut self) -> Option<&mut Option<Pause>> {
        match &mut self.awaited {
            Awaited::Followers { pause } => Some(pause),
            Awaited::Successor => None,
        }
    }

    /// `timeout_ms`: what `shutdown-timeout` says.
    pub(crate) fn new(
        core: &Core,
        awaited: Awaited,
        options: ShutdownOptions,
        timeout_ms: u64,
        client: Option<ConnId>,
    ) -> Pending {
        let limit_ms = match awaited {
            Awaited::Followers { .. } => timeout_ms,
            Awaited::Successor => timeout_ms.min(SUCCESSOR_MS),
        };
        Pending {
            awaited,
            options,
            until_ms: core.now.mono_ms() + limit_ms,
            clients: client.into_iter().collect(),
        }
    }

    pub(crate) fn add_client(&mut self, client: Option<ConnId>) {
        self.clients.extend(client);
    }

    pub(crate) fn options(&self) -> ShutdownOptions {
        self.options
    }

    pub(crate) fn awaits_successor(&self) -> bool {
        matches!(self.awaited, Awaited::Successor)
    }

    /// For how long other nodes are waited for yet.
    pub(crate) fn left_ms(&self, core: &Core) -> u64 {
        self.until_ms.saturating_sub(core.now.mono_ms())
    }

    /// They are waited for no longer.
    pub(crate) fn end_now(&mut self, core: &Core) {
        self.until_ms = core.now.mono_ms();
    }

    /// The process goes on running.
    pub(crate) fn abort(self, core: &mut Core) {
        if let Awaited::Followers { pause } = self.awaited {
            core.end_own_pause(pause);
        }
        for id in self.clients {
            tell_of_shutdown(core, id);
        }
    }
}

pub(crate) fn wait_for_end(core: &mut Core, client: Option<ConnId>) {
    if let Some(c) = client.and_then(|id| core.conns.get_mut(id)) {
        c.state = State::Ending;
    }
}

pub(crate) fn tell_of_shutdown(core: &mut Core, id: ConnId) {
    match core.conns.get_mut(id) {
        Some(c) => c.state = State::Ready,
        None => return,
    }
    core.reply_error(id, "ERR Errors trying to SHUTDOWN. Check logs.");
    core.mark_dirty(id);
    // It may have sent more behind that.
    core.postponed.unblock(id);
}

/// Whether the cluster can do without this node, or has to. A durable shard's primary hands leadership over.
pub(crate) fn may_leave_slots(core: &Core, options: ShutdownOptions) -> bool {
    let routing = core
        .shard
        .routing
        .as_deref()
        .filter(|_| !core.settings.mode.is_durable());
    let serves = routing.is_some_and(|it| !core.follows() && !it.slots_of(&it.me).is_empty());
    if !options.safe || !serves {
        return true;
    }
    tracing::warn!(
        "This is a voting primary. Shutting down may cause the cluster to go down. {}",
        if options.force {
            "Exit anyway."
        } else {
            "Can't exit."
        }
    );
    options.force
}
