//! Graph traversal towards a target vector.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::graph::Graph;
use crate::kernels::Target;
use crate::visited::Visited;

/// A node and its distance from the target, ordered by distance. On a tie, the higher node id sorts
/// first, so that equal vectors link into a chain instead of all linking to the first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Near(u64);

impl Near {
    #[inline]
    pub(crate) fn new(distance: f32, place: u32) -> Near {
        // Treat NaN as infinitely far.
        let distance = distance.min(f32::INFINITY);
        // Map the float to an integer with the same ordering: flip all bits if it is negative, and
        // otherwise only the sign bit.
        let bits = distance.to_bits();
        let turn = (bits as i32 >> 31) as u32 | 1 << 31;
        Near(u64::from(bits ^ turn) << 32 | u64::from(!place))
    }

    #[inline]
    pub(crate) fn place(self) -> u32 {
        !self.0 as u32
    }

    #[inline]
    pub(crate) fn distance(self) -> f32 {
        let bits = (self.0 >> 32) as u32;
        let turn = !((bits as i32 >> 31) as u32) | 1 << 31;
        f32::from_bits(bits ^ turn)
    }
}

/// Reusable working memory for searches and updates. Each thread keeps one for all graphs.
#[derive(Default)]
pub struct Scratch {
    pub(crate) visited: Visited,
    /// The candidates whose links have not been followed yet.
    open: BinaryHeap<Reverse<Near>>,
    /// The nearest nodes so far, as a max-heap with the farthest on top.
    pub(crate) found: BinaryHeap<Near>,
    sorted: Vec<Near>,
    links: Vec<u32>,
    distances: Vec<f32>,
}

impl Scratch {
    /// Returns the total number of nodes that the lists can hold without growing.
    pub fn capacity(&self) -> usize {
        self.visited.capacity()
            + self.open.capacity()
            + self.found.capacity()
            + self.sorted.capacity()
    }

    /// Takes up to `count` results of the last search, nearest first.
    pub(crate) fn found(&mut self, count: usize) -> &[Near] {
        self.sorted.clear();
        self.sorted.extend(self.found.drain());
        self.sorted.sort_unstable();
        &self.sorted[..count.min(self.sorted.len())]
    }
}

/// Adds a node to `found` if it is among the `width` nearest.
#[inline]
fn keep(found: &mut BinaryHeap<Near>, near: Near, width: usize) {
    if found.len() < width {
        found.push(near);
    } else if let Some(mut worst) = found.peek_mut()
        && near < *worst
    {
        *worst = near;
    }
}

impl Graph {
    pub(crate) fn distance(&self, target: Target<'_>, place: u32) -> f32 {
        let mut distances = Vec::with_capacity(1);
        self.kernel
            .distances(target, &self.nodes, &[place], &mut distances);
        distances[0]
    }

    pub(crate) fn near(&self, target: Target<'_>, place: u32) -> Near {
        Near::new(self.distance(target, place), place)
    }

    /// Descends greedily from the entry point through the levels above `level`, and returns the
    /// nearest node reached.
    pub(crate) fn descend(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        level: usize,
    ) -> Option<Near> {
        let (top, place) = self.entry()?;
        let mut best = self.near(target, place);
        for level in (level + 1..=top).rev() {
            loop {
                let links = self.links(best.place(), level);
                self.kernel
                    .distances(target, &self.nodes, links, &mut scratch.distances);
                let nearer = |(link, distance): (&u32, &f32)| {
                    let near = Near::new(*distance, *link);
                    (near < best && self.nodes.get(*link).has_level(level)).then_some(near)
                };
                match links
                    .iter()
                    .zip(&scratch.distances)
                    .filter_map(nearer)
                    .min()
                {
                    Some(nearer) => best = nearer,
                    None => break,
                }
            }
        }
        Some(best)
    }

    /// Runs a beam search on one level. Fills `found` with up to `width` nearest accepted nodes,
    /// expanding at most `most` nodes. Retired nodes are never results, and are expanded only with
    /// `VIA_RETIRED`.
    pub(crate) fn explore<const VIA_RETIRED: bool>(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        (start, level): (Near, usize),
        limits: (usize, usize),
        mut accept: impl FnMut(u32) -> bool,
    ) {
        self.begin_at(scratch, (start, level), &mut accept);
        self.expand::<VIA_RETIRED>(scratch, target, level, limits, accept);
    }

    /// Prepares a beam search from `start`.
    #[inline]
    pub(crate) fn begin_at(
        &self,
        scratch: &mut Scratch,
        (start, level): (Near, usize),
        mut accept: impl FnMut(u32) -> bool,
    ) {
        let Scratch {
            visited,
            open,
            found,
            ..
        } = scratch;
        visited.clear(self.nodes.len());
        open.clear();
        found.clear();
        visited.add(&[start.place()]);
        open.push(Reverse(start));
        if self.nodes.get(start.place()).is_current(level) && accept(start.place()) {
            found.push(start);
        }
    }

    /// Continues a beam search for at most `most` nodes. Returns whether it is complete.
    #[inline]
    pub(crate) fn expand<const VIA_RETIRED: bool>(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        level: usize,
        (width, most): (usize, usize),
        mut accept: impl FnMut(u32) -> bool,
    ) -> bool {
        let Scratch {
            visited,
            open,
            found,
            distances,
            ..
        } = scratch;
        for _ in 0..most {
            let Some(Reverse(next)) = open.pop() else {
                return true;
            };
            if found.len() >= width && found.peek().is_some_and(|worst| next > *worst) {
                return true;
            }
            let links = visited.add(self.links(next.place(), level));
            self.kernel.distances(target, &self.nodes, links, distances);
            for (link, distance) in links.iter().zip(distances.iter()) {
                let near = Near::new(*distance, *link);
                if found.len() >= width && found.peek().is_some_and(|worst| near > *worst) {
                    continue;
                }
                // Skip dangling links to removed nodes. They remain until their source node is
                // relinked.
                let node = self.nodes.get(*link);
                if !node.is_current(level) {
                    if VIA_RETIRED && node.has_level(level) {
                        open.push(Reverse(near));
                    }
                    continue;
                }
                node.prefetch_links();
                open.push(Reverse(near));
                if accept(*link) {
                    keep(found, near, width);
                }
            }
        }
        false
    }

    /// Fills `found` with the nearest accepted nodes by scanning all nodes.
    pub(crate) fn scan(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        count: usize,
        accept: impl FnMut(u32) -> bool,
    ) {
        let all = 0..self.nodes.len() as u32;
        let taken = all.filter(|place| self.nodes.get(*place).is_current(0));
        self.scan_places(scratch, target, count, taken, accept);
    }

    /// Like `scan`, but only for the given nodes, which must all be in use.
    pub(crate) fn scan_places(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        count: usize,
        places: impl Iterator<Item = u32>,
        accept: impl FnMut(u32) -> bool,
    ) {
        scratch.found.clear();
        self.scan_more(scratch, target, count, places, accept);
    }

    /// Like `scan_places`, but keeps the nodes that are already in `found`.
    pub(crate) fn scan_more(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        count: usize,
        left: impl Iterator<Item = u32>,
        mut accept: impl FnMut(u32) -> bool,
    ) {
        let Scratch {
            found,
            links: places,
            distances,
            ..
        } = scratch;
        let mut left = left.peekable();
        while left.peek().is_some() {
            places.clear();
            places.extend(left.by_ref().take(SCAN_BATCH));
            self.kernel
                .distances(target, &self.nodes, places, distances);
            for (place, distance) in places.iter().zip(distances.iter()) {
                let near = Near::new(*distance, *place);
                let is_worse =
                    found.len() >= count && found.peek().is_none_or(|worst| near > *worst);
                if !is_worse && accept(*place) {
                    keep(found, near, count);
                }
            }
        }
    }
}

/// Number of nodes that a scan compares per batch.
const SCAN_BATCH: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nan_distance_sorts_last() {
        for distance in [f32::NAN, -f32::NAN] {
            let near = Near::new(distance, 1);
            assert_eq!(near.distance(), f32::INFINITY);
            assert!(near > Near::new(f32::MAX, 0));
        }
    }
}
