//! The executor's side of a standby relationship. See `docs/internals/standby.md`.
//!
//! This module derives the node's role from the shard's [`Pairing`]. A leader that may not write is
//! a `NodeRole::StandbyLeader`, which stops expiry and eviction as on any copy.

mod changes;
pub(crate) mod commands;
mod discovery;
pub(crate) mod login;
pub mod mirror;
mod peer;
pub(crate) mod report;
pub(crate) mod requests;
mod reset;

pub(crate) use changes::advance;

use crate::core::Core;
use crate::executor::Executor;
use crate::migration;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_standby::{Pairing, Role};
use std::mem::discriminant;
use tokio::sync::watch;

/// A mirror logs its progress every few seconds. After this long without any, its link is down.
const STALE_MS: u64 = 10_000;

/// The state of a node that leads a paired shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leading {
    pub term: u64,
    pub pairing: Pairing,
}

#[derive(Default)]
pub(crate) struct Standby {
    changes: changes::Changes,
    pub mirror: mirror::Mirror,
    peer: peer::Peer,
    /// The peer's last reported `script_flush`. Unlike `peer`, it outlasts a change of roles.
    peer_script_flush: u64,
    kept_slots: Option<reset::KeptSlots>,
    leading: watch::Sender<Option<Leading>>,
    /// The committed role, including a mirror's progress.
    role: Option<Role>,
    /// When `role` last changed, other than by a replay of old entries.
    changed_ms: Option<u64>,
    /// Whether this node was an up-to-date follower at the last tick.
    is_current_follower: bool,
}

impl Standby {
    /// Returns whether a shard that is not a source has lost contact with its source.
    pub(crate) fn is_stale(&self, now_ms: u64) -> bool {
        self.role.is_some_and(|role| match role {
            Role::Source { .. } => false,
            Role::Fenced { .. } => true,
            Role::Demoted { .. } | Role::Mirror(_) => self
                .changed_ms
                .is_none_or(|it| now_ms.saturating_sub(it) > STALE_MS),
        })
    }

    pub(crate) fn tick(&mut self, core: &mut Core) {
        self.mirror.end_stale_session(core);
        let status = || core.shard.journal.quorum()?.status();
        self.is_current_follower =
            self.role.is_some() && !core.leads() && status().is_some_and(|it| it.is_current);
    }
}

/// Must be called after entries were applied, or a change was proposed.
pub(crate) fn on_log_change(ex: &mut Executor) {
    let was_standby = ex.core.is_standby();
    update_role(ex);
    if ex.core.is_standby() != was_standby {
        migration::migrate_on_leadership(ex);
        ex.core.reroute_parked();
    }
}

/// Derives the role from the log, and publishes it. Executes no commands.
pub(crate) fn update_role(ex: &mut Executor) {
    let keeps_writing = injected("demoted_keeps_writing")
        && ex
            .core
            .pairing()
            .is_some_and(|it| matches!(it.role, Role::Demoted { .. }));
    let shard = &mut ex.core.shard;
    let is_passive = (shard.journal.quorum()).is_some_and(|it| it.replica().is_passive());
    shard.leadership.set_standby(is_passive && !keeps_writing);
    ex.core.update_cursor_tag();
    let (standby, pairing) = (&mut ex.standby, ex.core.pairing());
    let role = pairing.map(|it| it.role);
    if role != standby.role {
        let name = |it: Option<Role>| it.map_or("none", |it| it.name());
        if name(role) != name(standby.role) {
            tracing::info!("The shard's standby role is now '{}'", name(role));
        }
        standby.role = role;
        if ex.core.leads() || standby.is_current_follower {
            standby.changed_ms = Some(ex.core.now.mono_ms());
        }
    } else if role.is_none() {
        return;
    }
    let current = ex.core.shard.journal.serving().zip(pairing);
    standby.leading.send_if_modified(|shown| {
        // Progress alone wakes no receiver.
        if let (Some(shown), Some(role)) = (shown.as_mut(), role)
            && shown.pairing.role.position().is_some()
            && role.position().is_some()
        {
            shown.pairing.role = role;
        }
        let before = shown.as_ref().map(|it| (it.term, &it.pairing));
        if before == current {
            return false;
        }
        let link = |(term, it): (u64, &Pairing)| (term, it.id, it.copy, discriminant(&it.role));
        if before.map(link) != current.map(link) {
            standby.peer = peer::Peer::default();
        }
        *shown = current.map(|(term, pairing)| Leading {
            term,
            pairing: pairing.clone(),
        });
        true
    });
}
