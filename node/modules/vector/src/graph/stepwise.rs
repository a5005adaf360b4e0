//! A search that can pause, and whose graph may be modified meanwhile.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{Coded, Graph};
use crate::Query;
use crate::search::Scratch;

/// The number of nodes that are scanned, or expanded, between two opportunities to pause.
const SCANNED_PER_STEP: usize = 128;
const EXPANDED_PER_STEP: usize = 8;

/// The progress of a search. All calls must get the same graph, [`Scratch`] and target, which
/// must be a valid node for that graph.
#[derive(Debug)]
pub struct Search {
    /// `most` is the number of nodes that may still be expanded.
    query: Query,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    New,
    Scanning(Range<u32>),
    Exploring,
}

impl Search {
    pub fn new(query: Query) -> Search {
        let stage = Stage::New;
        Search { query, stage }
    }

    /// Returns whether the search compares all nodes.
    pub fn is_scan(&self) -> bool {
        matches!(self.stage, Stage::Scanning(_))
    }

    /// Searches until `may_continue` returns `false`. Returns the number of results if the search
    /// is complete.
    pub fn resume(
        &mut self,
        (graph, scratch): (&Graph, &mut Scratch),
        node: &Coded<'_>,
        mut accept: impl FnMut(u32) -> bool,
        may_continue: &mut dyn FnMut() -> bool,
    ) -> Option<usize> {
        let (query, mut buffer) = (&mut self.query, Vec::new());
        let target = graph.coded_target((&node.numbers, node.scale, node.norm), &mut buffer);
        loop {
            let is_complete = match &mut self.stage {
                Stage::New => {
                    if !graph.prefers_scan(*query)
                        && let Some(start) = graph.descend(scratch, target, 0)
                    {
                        graph.begin_at(scratch, (start, 0), &mut accept);
                        self.stage = Stage::Exploring;
                    } else {
                        scratch.found.clear();
                        self.stage = Stage::Scanning(0..graph.nodes.len() as u32);
                    }
                    continue;
                }
                Stage::Scanning(left) => {
                    let next = left.by_ref().take(SCANNED_PER_STEP);
                    let next = next.filter(|it| graph.nodes.get(*it).is_current(0));
                    graph.scan_more(scratch, target, query.count, next, &mut accept);
                    left.start == left.end
                }
                Stage::Exploring => {
                    let most = query.most.min(EXPANDED_PER_STEP);
                    query.most -= most;
                    scratch.visited.grow(graph.nodes.len());
                    let limits = (query.width.max(query.count), most);
                    graph.expand::<true>(scratch, target, 0, limits, &mut accept) || query.most == 0
                }
            };
            if is_complete {
                return Some(scratch.found.len().min(query.count));
            }
            if !may_continue() {
                return None;
            }
        }
    }

    /// Returns the ids and distances of the `count` nearest nodes in the current graph, after the
    /// search is complete. `changed` has the ids whose node or acceptance has changed since it began.
    ///
    /// Returns `None` if so many results are gone that a discarded node might replace one. A
    /// [`Query::count`] above `count` makes that less likely.
    pub fn finish(
        &self,
        (graph, scratch): (&Graph, &mut Scratch),
        node: &Coded<'_>,
        accept: impl FnMut(u32) -> bool,
        (count, changed): (usize, &BTreeSet<u32>),
    ) -> Option<Vec<(u32, f32)>> {
        let is_full = scratch.found.len() >= self.query.count;
        // Every node that was discarded is farther than this one.
        let farthest = scratch.found.peek().copied().filter(|_| is_full);
        if !changed.is_empty() {
            let mut buffer = Vec::new();
            let target = graph.coded_target((&node.numbers, node.scale, node.norm), &mut buffer);
            scratch.found.retain(|it| !changed.contains(&it.place()));
            let current = changed.iter().copied();
            let current = current.filter(|it| graph.nodes.get(*it).is_current(0));
            graph.scan_more(scratch, target, count, current, accept);
        }
        let found = scratch.found(count);
        let is_certain =
            farthest.is_none() || found.len() == count && found.last().copied() <= farthest;
        is_certain.then(|| found.iter().map(|it| (it.place(), it.distance())).collect())
    }
}
