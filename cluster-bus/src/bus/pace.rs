//! Batches work whose cost grows with the cluster.
//!
//! A view, a save of `nodes.conf` and a broadcast each cost time in proportion to the number of
//! nodes. When many shards restart or elect together, every node has that many reasons for each.
//! Durable nodes therefore space them out, which is safe because their logs decide who serves.
//! Only news from and for other shards waits. Synchronous saves and a leader's claims never do.

use super::Bus;
use crate::api::{Action, LinkId, Now};

/// The pace is one tick for this many nodes, so a smaller cluster delays nothing.
const NODES_PER_TICK: usize = 16;
const PACE_TICKS_MAX: usize = 4;
/// The pace is at most one tick for this much of the node timeout.
const TIMEOUT_MS_PER_TICK: u64 = 1000;
/// The delay of an announcement and the interval between saves, as multiples of the pace.
const ANNOUNCEMENT_PACES: u64 = 2;
const SAVE_PACES: u64 = 6;
/// Minimum number of ticks between saves of non-urgent changes, which gossip repeats anyway (about
/// one second).
const NEWS_TICKS: u64 = 8;

/// The remaining delays, in ticks.
#[derive(Default, Debug)]
pub(super) struct Delays {
    pub(super) view: u64,
    pub(super) announcement: Option<u64>,
    save: u64,
}

impl Bus {
    /// Returns the minimum number of ticks between views that only concern other shards.
    pub(super) fn pace_ticks(&self) -> u64 {
        let ticks = PACE_TICKS_MAX.min(self.table.len() / NODES_PER_TICK) as u64;
        let ticks = ticks.min(self.cfg.node_timeout_ms / TIMEOUT_MS_PER_TICK);
        if self.cfg.quorum { ticks } else { 0 }
    }

    /// Sends this node's state to its shard now, and to the others with the changes that follow.
    pub(super) fn announce(&mut self) {
        match self.pace_ticks() * ANNOUNCEMENT_PACES {
            0 => self.todo.broadcast = true,
            ticks => {
                self.delays.announcement.get_or_insert(ticks);
                self.todo.notify_members = true;
            }
        }
    }

    /// Handles a message on `link` with `take`. If it only concerns other shards, the view and the
    /// save that it causes wait for their intervals.
    pub(super) fn paced<T>(&mut self, link: LinkId, take: impl FnOnce(&mut Bus) -> T) -> T {
        let (had_view, had_save, nodes) = (self.todo.view, self.todo.save, self.table.len());
        let result = take(self);
        let is_urgent = || {
            let sender = self.links.get(&link).and_then(|it| it.node);
            self.todo.sync
                || self.table.len() < nodes
                || sender.is_none_or(|ix| self.table.node(ix).shard == self.my().shard)
                || self.shard_truth().is_some_and(|it| !it.leaving.is_empty())
                || !self.log.outranked.is_empty()
        };
        if self.todo.view && self.pace_ticks() > 0 && !is_urgent() {
            self.todo.unsaved |= std::mem::replace(&mut self.todo.save, had_save);
            if self.delays.view > 0 {
                (self.todo.view, self.todo.news) = (had_view, true);
            }
        }
        result
    }

    /// Counts one tick, and performs the work whose delay has ended.
    pub(super) fn end_delays(&mut self, now: Now) {
        let delays = &mut self.delays;
        for ticks in [&mut delays.view, &mut delays.save]
            .into_iter()
            .chain(&mut delays.announcement)
        {
            *ticks = ticks.saturating_sub(1);
        }
        self.todo.broadcast |= self.delays.announcement == Some(0);
        if self.delays.view == 0 {
            self.show_news();
        }
        if self.todo.unsaved && self.delays.save == 0 {
            self.todo.save = true;
            self.delays.save = NEWS_TICKS;
        }
        if std::mem::take(&mut self.todo.save) {
            self.todo.unsaved = false;
            self.delays.save = self.delays.save.max(self.pace_ticks() * SAVE_PACES);
            let sync = std::mem::take(&mut self.todo.sync);
            let text = self.conf_text(now);
            self.actions.push_front(Action::Persist { text, sync });
        }
    }
}
