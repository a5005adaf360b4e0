//! Batches work whose cost grows with the cluster.
//!
//! A view, a save of `nodes.conf` and a broadcast each cost time in proportion to the number of
//! nodes. When many shards restart or elect together, every node has that many reasons for each.
//! Durable nodes therefore space them out, which is safe because their logs decide who serves.
//! Changes of a node's own shard, synchronous saves and a new leader's claim are never delayed.

use super::Bus;
use crate::api::{Action, Now};

/// The pace is one tick for this many nodes, so a smaller cluster delays nothing.
const NODES_PER_TICK: usize = 16;
const PACE_TICKS_MAX: usize = 4;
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
    news_save: u64,
}

impl Bus {
    /// Returns the minimum number of ticks between views that only concern other shards.
    pub(super) fn pace_ticks(&self) -> u64 {
        let ticks = PACE_TICKS_MAX.min(self.table.len() / NODES_PER_TICK);
        if self.cfg.quorum { ticks as u64 } else { 0 }
    }

    /// Broadcasts this node's state soon, together with any changes that follow.
    pub(super) fn announce(&mut self) {
        match self.pace_ticks() * ANNOUNCEMENT_PACES {
            0 => self.todo.broadcast = true,
            ticks => self.delays.announcement = self.delays.announcement.or(Some(ticks)),
        }
    }

    /// Postpones the pending view if the previous one is recent.
    pub(super) fn postpone_view(&mut self) {
        if self.delays.view > 0 && !self.todo.sync {
            self.todo.news |= std::mem::take(&mut self.todo.view);
        }
    }

    /// Counts one tick, and performs the work whose delay has ended.
    pub(super) fn end_delays(&mut self, now: Now) {
        let Delays {
            view,
            announcement,
            save,
            news_save,
        } = &mut self.delays;
        for ticks in [view, save, news_save].into_iter().chain(announcement) {
            *ticks = ticks.saturating_sub(1);
        }
        self.todo.broadcast |= self.delays.announcement == Some(0);
        if self.delays.view == 0 {
            self.show_news();
        }
        if self.todo.unsaved && self.delays.news_save == 0 {
            self.todo.save = true;
            self.delays.news_save = NEWS_TICKS;
        }
        if self.delays.save == 0 && std::mem::take(&mut self.todo.save) {
            self.todo.unsaved = false;
            self.delays.save = self.pace_ticks() * SAVE_PACES;
            let sync = std::mem::take(&mut self.todo.sync);
            let text = self.conf_text(now);
            self.actions.push_front(Action::Persist { text, sync });
        }
    }
}
