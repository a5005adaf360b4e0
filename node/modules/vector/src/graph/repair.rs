//! Deferred removal of vectors.
//!
//! A *retired* node is never returned and gains no links, but searches still pass through it. Once
//! enough nodes are retired, a *sweep* visits every node and replaces its links to retired ones.
//! The nodes that were retired before the sweep began are then freed.

use super::{Graph, REPAIRS};
use crate::search::Scratch;

/// A sweep starts when there is a retired node for this many vectors. Retired nodes slow searches
/// down in proportion to their share.
const VECTORS_PER_RETIRED: usize = 64;

/// Maximum number of second-degree neighbours that are compared to repair one node.
const CANDIDATES_MAX: usize = 512;

/// Estimated microseconds to repair a node from its second-degree neighbours, and by a search.
const BYPASS_US: usize = 20;
const RELINK_US: usize = 300;

#[derive(Clone, Default)]
pub(super) struct Retired {
    /// The nodes that the next sweep will free.
    waiting: Vec<u32>,
    /// The nodes that the current sweep will free. Empty between sweeps.
    swept: Vec<u32>,
    /// The current sweep has yet to visit the ids below this one.
    unvisited: u32,
}

impl Graph {
    /// Removes a vector from all results without touching any links. Its id is reused only after
    /// [`repair`](Self::repair) has freed it.
    ///
    /// # Panics
    ///
    /// Panics if there is no vector with this id.
    pub fn retire(&mut self, place: u32) {
        let node = self.nodes.get(place);
        assert!(node.is_current(0), "no vector at place {place}");
        let level = node.level();
        self.nodes.retire(place);
        self.retired.waiting.push(place);
        self.remove_top(level, place);
    }

    /// Returns the number of retired nodes that have not been freed.
    pub fn retired(&self) -> usize {
        self.retired.waiting.len() + self.retired.swept.len()
    }

    /// Returns whether [`repair`](Self::repair) has work to do.
    pub fn needs_repair(&self) -> bool {
        let Retired { waiting, swept, .. } = &self.retired;
        !swept.is_empty() || waiting.len() * VECTORS_PER_RETIRED > self.len()
    }

    /// Unlinks and frees retired nodes until the budget of estimated microseconds is spent. May
    /// exceed the budget by about the cost of an insertion.
    pub fn repair(&mut self, scratch: &mut Scratch, budget_us: &mut usize) {
        while *budget_us > 0 && self.needs_repair() {
            let mut work_us = 1;
            if self.retired.swept.is_empty() {
                self.retired.swept = std::mem::take(&mut self.retired.waiting);
                self.retired.unvisited = self.nodes.len() as u32;
            } else if self.retired.unvisited > 0 {
                self.retired.unvisited -= 1;
                work_us += self.repair_node(scratch, self.retired.unvisited);
            } else if let Some(place) = self.retired.swept.pop() {
                self.release(place);
            }
            *budget_us = budget_us.saturating_sub(work_us);
        }
    }

    /// Replaces a node's links to retired nodes. Returns the estimated work in microseconds.
    fn repair_node(&mut self, scratch: &mut Scratch, place: u32) -> usize {
        if !self.nodes.get(place).is_current(0) {
            return 0;
        }
        let mut work_us = 0;
        for level in (0..=self.level(place)).rev() {
            let is_current = |link: &u32| self.nodes.get(*link).is_current(level);
            if self.links(place, level).iter().all(is_current) {
                continue;
            }
            let (kept, lost): (Vec<u32>, Vec<u32>) =
                self.neighbours(place, level).partition(is_current);
            if lost.len() < kept.len() {
                self.bypass(place, level, kept, &lost);
                work_us += BYPASS_US;
            } else {
                self.relink(scratch, place, level, kept);
                work_us += RELINK_US;
            }
        }
        work_us
    }

    /// Replaces the links to `lost` with links to some of their neighbours.
    fn bypass(&mut self, place: u32, level: usize, kept: Vec<u32>, lost: &[u32]) {
        let beyond = lost.iter().flat_map(|link| self.links(*link, level));
        let mut beyond: Vec<u32> = beyond.copied().take(CANDIDATES_MAX).collect();
        beyond.sort_unstable();
        beyond.dedup();
        beyond.retain(|it| {
            *it != place && !kept.contains(it) && self.nodes.get(*it).is_current(level)
        });
        let mut candidates = self.sorted(place, &beyond);
        candidates.truncate(2 * self.capacity(level));
        let known = kept.len();
        let most = (known + lost.len()).max((known + REPAIRS).min(self.options.links));
        let links = self.choose(kept, &candidates, most);
        self.set_links(place, level, &links);
        // The new neighbours have lost an incoming link too.
        for link in &links[known..] {
            if self.links(*link, level).len() < self.capacity(level) {
                self.link(*link, place, level);
            }
        }
    }

    /// Links a node like a new one. Once most of its neighbours are retired, theirs are too few to
    /// choose from, and the node may have no incoming links left.
    fn relink(&mut self, scratch: &mut Scratch, place: u32, level: usize, mut kept: Vec<u32>) {
        let mut buffer = Vec::new();
        let target = self.target_of(place, &mut buffer);
        let start = self.near(target, place);
        let candidates = self.link_candidates(scratch, target, (start, level), Some(place));
        let chosen = self.choose(Vec::new(), &candidates, self.options.links);
        kept.retain(|link| !chosen.contains(link));
        kept.truncate(self.capacity(level) - chosen.len());
        kept.extend(&chosen);
        self.set_links(place, level, &kept);
        for link in chosen {
            self.link(link, place, level);
        }
    }
}
