//! Keeps slot ownership consistent between the cluster bus and this node's shard. Changes made by
//! the Raft log or by a migration are reported to the bus. In the other direction, the shard gives
//! up slots when another node announces a newer claim to them.

use super::Control;
use crate::durable::changes::Changes;
use crate::migration::held;
use crate::migration::plain::{BusRequest, Claim, PlainMigration};
use holdfast_executor::requests::SettleSlots;
use holdfast_ids::{JobId, SlotSet};
use holdfast_slot_migration::Aside;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// Delay between attempts to reconcile the log with the slot claims seen on the bus.
const CLAIMS_PAUSE: Duration = Duration::from_millis(200);

/// The slot migrations of a non-durable node, and the migration steps that the control loop has yet
/// to perform for them.
pub(crate) struct PlainMoves {
    /// The handle to the migration task. Set only on a non-durable cluster node.
    pub migration: Option<PlainMigration>,
    /// Requests from `migration` for actions on the bus.
    wishes: Option<mpsc::UnboundedReceiver<BusRequest>>,
    /// Slots imported by `migration` that are waiting to be claimed on the bus.
    claims: Vec<Claim>,
    /// Incoming migrations whose sources have not yet been asked to pause writes.
    unpaused: Vec<JobId>,
    /// Outgoing migrations whose targets have asked this node to pause writes.
    leaving: BTreeSet<JobId>,
    /// Whether `migration` has yet to be given the bus's latest view.
    pub view_is_news: bool,
}

impl PlainMoves {
    pub fn new() -> PlainMoves {
        PlainMoves {
            migration: None,
            wishes: None,
            claims: Vec::new(),
            unpaused: Vec::new(),
            leaving: BTreeSet::new(),
            view_is_news: true,
        }
    }

    /// Connects the migrations' task, once it has started.
    pub fn attach(
        &mut self,
        migration: PlainMigration,
        wishes: mpsc::UnboundedReceiver<BusRequest>,
    ) {
        (self.migration, self.wishes) = (Some(migration), Some(wishes));
    }

    /// Waits for the next request from non-durable migrations. Never completes if this node does
    /// not run them.
    pub async fn next_wish(&mut self) -> BusRequest {
        if let Some(wishes) = &mut self.wishes
            && let Some(wish) = wishes.recv().await
        {
            return wish;
        }
        std::future::pending().await
    }
}

impl Control {
    /// Called after the log has applied slot records or its entire state was replaced.
    pub(crate) fn on_changes(&mut self, changes: Changes) {
        // Only the leader tells the bus about slots that were handed to another shard. A node that
        // is replaying its log at startup is not the leader, so old hand-offs are not reported
        // again.
        if let (true, Some(host)) = (self.shard.leads, &mut self.host) {
            let mut given: BTreeMap<_, SlotSet> = BTreeMap::new();
            for (slot, node) in changes.given {
                given.entry(node).or_default().insert(slot);
            }
            for (node, slots) in given {
                host.node.bus.hand_over(&slots, &node);
            }
        }
        if self.own_group().is_some() {
            self.committed.truth.ask();
        }
    }

    /// Logs a warning for each new set of slots that the shard has lost but whose keys it keeps
    /// hidden (held keys).
    ///
    /// Only the leader does this. A follower, or a node that has just replayed its log, may not
    /// know yet that the keys have since been dropped.
    pub(crate) fn warn_of_quarantine(&mut self, aside: &BTreeMap<JobId, Aside>) {
        if !self.shard.leads {
            return;
        }
        let known = std::mem::replace(&mut self.committed.aside, aside.keys().copied().collect());
        for (name, it) in aside {
            if !known.contains(name) {
                held::warn_of_quarantine(*name, &it.slots, it.owner);
            }
        }
    }

    /// Handles a request from a non-durable migration.
    pub(crate) fn on_wish(&mut self, wish: BusRequest) {
        let Some(host) = &mut self.host else { return };
        match wish {
            // Claiming may block on the disk, so it is deferred to `settle`.
            BusRequest::Claim(claim) => self.plain.claims.push(claim),
            BusRequest::AskForPause(job) => self.plain.unpaused.push(job),
            BusRequest::PauseRequested(job) => {
                self.plain.leaving.insert(job);
            }
            BusRequest::Grant(slots, to) => {
                host.node.bus.grant(&slots.to_set(), &to);
            }
            BusRequest::EndGrant(slots) => {
                // The paused writes are about to resume. Handle queued bus messages first, because
                // one of them may announce that the target now owns the slots.
                host.node.hear_all();
                host.node.bus.end_grant(&slots.to_set());
            }
            BusRequest::Resume(job) => host.end_pause(job),
        }
    }

    pub(crate) async fn make_claims(&mut self) {
        for claim in std::mem::take(&mut self.plain.claims) {
            let is_ours = match &mut self.host {
                Some(host) => host.take_over(&claim).await,
                None => false,
            };
            if let Some(plain) = &self.plain.migration {
                plain.on_claimed(claim.job, is_ours);
            }
        }
    }

    /// Starts the write pause that precedes the hand-off of slots, for both incoming and outgoing
    /// migrations.
    ///
    /// This is postponed until the node is sure that it is still its shard's primary. After a
    /// restart, for example, it must first receive the other nodes' state. Pausing earlier would go
    /// wrong on either side:
    ///
    /// - As the target, this node would refuse to take the slots (see
    ///   [`Bus::take_granted`](holdfast_cluster_bus::Bus::take_granted)), so the source's writes
    ///   would be paused in vain.
    /// - As the source, it would not delete its keys after the hand-off. The slots might also
    ///   belong to a replica that has already replaced it.
    pub(crate) fn begin_pauses(&mut self) {
        let Some(host) = &mut self.host else { return };
        let is_idle = self.plain.unpaused.is_empty() && self.plain.leaving.is_empty();
        if is_idle || !host.node.bus.surely_leads(host.node.now()) {
            return;
        }
        for job in self.plain.unpaused.drain(..) {
            host.ask_for_pause(job);
        }
        for job in std::mem::take(&mut self.plain.leaving) {
            if let Some(plain) = &self.plain.migration {
                plain.on_pause_asked(job);
            }
        }
    }

    /// Updates the slot ownership in the shard's Raft log from what the bus reports. Gives up slots
    /// for which another node has a newer claim. If there are none, raises the epochs of the slots
    /// that the shard owned before it joined the cluster, so that a node joining later cannot take
    /// them.
    pub(crate) fn settle_claims(&mut self) {
        let Some(host) = self.host.as_ref().filter(|_| self.shard.leads) else {
            return;
        };
        let bus = &host.node.bus;
        let claims = match holdfast_raft_log::injected_bugs::injected("newer_claims_ignored") {
            true => Vec::new(),
            false => bus.claims_over_ours(),
        };
        let settling = claims.is_empty() && bus.is_settling(host.node.now());
        if (claims.is_empty() && !settling) || self.running.settling.swap(true, Ordering::Relaxed) {
            return;
        }
        let (executor, waiters) = (self.executor.clone(), self.news.waiters.clone());
        let busy = self.running.settling.clone();
        tokio::spawn(async move {
            if settling {
                // The result can be ignored, since this is retried for as long as any slot's epoch
                // still needs raising.
                let _ = executor.run(SettleSlots()).await;
            } else {
                held::give_up(&executor, &waiters, claims).await;
            }
            tokio::time::sleep(CLAIMS_PAUSE).await;
            busy.store(false, Ordering::Relaxed);
        });
    }
}
