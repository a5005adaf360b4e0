//! Whose slots are whose: the bus is told what the log and migrations decide, and the log gives up
//! what others have claimed on the bus.

use super::Control;
use crate::durable::news::Changes;
use crate::migration::held;
use crate::migration::plain::{Claim, PlainMigration, Wish};
use holdfast_executor::requests::SettleSlots;
use holdfast_ids::{JobId, SlotSet};
use holdfast_slot_migration::Aside;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// Between two attempts to have the log follow what the bus has heard about slots.
const CLAIMS_PAUSE: Duration = Duration::from_millis(200);

/// Slot migrations without a log, and their steps that wait for the control loop.
pub(crate) struct PlainMoves {
    /// Slot migrations, on a node of a cluster without a log.
    pub migration: Option<PlainMigration>,
    /// What it wants done on the bus.
    wishes: Option<mpsc::UnboundedReceiver<Wish>>,
    /// Slots that it has brought, to be taken on the bus.
    claims: Vec<Claim>,
    /// Migrations to this node whose sources have yet to be asked to let writes wait.
    unpaused: Vec<JobId>,
    /// Migrations from this node whose targets have asked it to let writes wait.
    leaving: BTreeSet<JobId>,
    /// It has yet to hear of the bus's newest view.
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
    pub fn attach(&mut self, migration: PlainMigration, wishes: mpsc::UnboundedReceiver<Wish>) {
        (self.migration, self.wishes) = (Some(migration), Some(wishes));
    }

    /// What migrations without a log want done next; never, without them.
    pub async fn next_wish(&mut self) -> Wish {
        if let Some(wishes) = &mut self.wishes
            && let Some(wish) = wishes.recv().await
        {
            return wish;
        }
        std::future::pending().await
    }
}

impl Control {
    /// The log has applied slot records, or its whole state was replaced.
    pub(crate) fn on_changes(&mut self, changes: Changes) {
        // The log is read again at a start: what it says of old hand-offs is no news then.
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

    /// Says what the shard has put aside, unless that was said before.
    ///
    /// Only the shard's leader does. Others may have yet to hear that the keys were dropped since:
    /// so may a node that has just read its log again.
    pub(crate) fn warn_of_aside(&mut self, aside: &BTreeMap<JobId, Aside>) {
        if !self.shard.leads {
            return;
        }
        let known = std::mem::replace(&mut self.committed.aside, aside.keys().copied().collect());
        for (name, it) in aside {
            if !known.contains(name) {
                held::warn_of_aside(*name, &it.slots, it.owner);
            }
        }
    }

    /// A migration without a log changes whose slots are.
    pub(crate) fn on_wish(&mut self, wish: Wish) {
        let Some(host) = &mut self.host else { return };
        match wish {
            // That may have to wait for the disk, as `settle` may.
            Wish::Claim(claim) => self.plain.claims.push(claim),
            Wish::AskForPause(job) => self.plain.unpaused.push(job),
            Wish::HearOfPause(job) => {
                self.plain.leaving.insert(job);
            }
            Wish::Grant(slots, to) => {
                host.node.bus.grant(&slots.to_set(), &to);
            }
            Wish::EndGrant(slots) => {
                // The claim may be there, and the writes that have waited for it go on next.
                host.node.hear_all();
                host.node.bus.end_grant(&slots.to_set());
            }
            Wish::Resume(job) => host.end_pause(job),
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

    /// Has writes wait for migrations to and from this node, as soon as it surely leads its shard.
    ///
    /// A node that has just started has to hear the others first. As a target it would not take the
    /// slots: see [`Bus::take_granted`](holdfast_cluster_bus::Bus::take_granted). The writes would
    /// wait for a claim that does not come. As a source it would keep the keys after the claim, and
    /// the slots may be a successor's by now.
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

    /// Has the shard's log follow what the bus has heard about its slots: it gives up those to which others have newer claims.
    pub(crate) fn settle_claims(&mut self) {
        let Some(host) = self.host.as_ref().filter(|_| self.shard.leads) else {
            return;
        };
        let bus = &host.node.bus;
        let claims = match holdfast_raft_log::planted::planted("newer_claims_ignored") {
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
                // The bus says again and again whether there are such slots.
                let _ = executor.run(SettleSlots()).await;
            } else {
                held::give_up(&executor, &waiters, claims).await;
            }
            tokio::time::sleep(CLAIMS_PAUSE).await;
            busy.store(false, Ordering::Relaxed);
        });
    }
}
