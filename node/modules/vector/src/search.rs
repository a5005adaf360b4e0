//! Walking through the graph towards a vector.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::graph::Graph;
use crate::kernels::Target;
use crate::visited::Visited;

/// A node and its distance from what is searched for. Nearer ones are smaller. Of equal distances the later place is: so
/// equal vectors are linked in a chain, and not all with the first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Near(u64);

impl Near {
    #[inline]
    pub(crate) fn new(distance: f32, place: u32) -> Near {
        // Not a number is as far away as infinity.
        let distance = distance.min(f32::INFINITY);
        // The bits of floats are ordered like integers, if those of negative ones are turned.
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

/// The memory of searches and changes. Each thread has one, and uses it again for all graphs.
#[derive(Default)]
pub struct Scratch {
    pub(crate) visited: Visited,
    /// Nodes whose links have not been followed.
    open: BinaryHeap<Reverse<Near>>,
    /// The nearest nodes, the worst of them on top.
    found: BinaryHeap<Near>,
    sorted: Vec<Near>,
    links: Vec<u32>,
    distances: Vec<f32>,
}

impl Scratch {
    /// What the last search has found, the nearest first.
    pub(crate) fn found(&mut self, count: usize) -> &[Near] {
        self.sorted.clear();
        self.sorted.extend(self.found.drain());
        self.sorted.sort_unstable();
        &self.sorted[..count.min(self.sorted.len())]
    }
}

/// Adds a node, if it is one of the nearest.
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

    /// Goes down to a level, to the nearest node on each, and returns where it is.
    pub(crate) fn descend(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        level: usize,
    ) -> Option<Near> {
        let (top, place) = self.entry()?;
        let mut best = Near::new(self.distance(target, place), place);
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

    /// Fills `found` with the nearest nodes that are accepted, as many as `width`, and follows the links of `most` nodes at most.
    pub(crate) fn explore(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        (start, level): (Near, usize),
        (width, mut most): (usize, usize),
        mut accept: impl FnMut(u32) -> bool,
    ) {
        let Scratch {
            visited,
            open,
            found,
            links,
            distances,
            ..
        } = scratch;
        visited.clear(self.nodes.len());
        open.clear();
        found.clear();
        visited.add(start.place());
        open.push(Reverse(start));
        if accept(start.place()) {
            found.push(start);
        }
        while let Some(Reverse(next)) = open.pop() {
            let full = found.len() >= width && found.peek().is_some_and(|worst| next > *worst);
            if full || most == 0 {
                break;
            }
            most -= 1;
            links.clear();
            links.extend(
                self.links(next.place(), level)
                    .iter()
                    .filter(|link| visited.add(**link)),
            );
            self.kernel.distances(target, &self.nodes, links, distances);
            for (link, distance) in links.iter().zip(distances.iter()) {
                let near = Near::new(*distance, *link);
                if found.len() >= width && found.peek().is_some_and(|worst| near > *worst) {
                    continue;
                }
                // Links to places that have been given back stay until their node gets new ones.
                if !self.nodes.get(*link).has_level(level) {
                    continue;
                }
                open.push(Reverse(near));
                if accept(*link) {
                    keep(found, near, width);
                }
            }
        }
    }

    /// Fills `found` with the nearest of all nodes that are accepted.
    pub(crate) fn scan(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        count: usize,
        accept: impl FnMut(u32) -> bool,
    ) {
        let all = 0..self.nodes.len() as u32;
        let taken = all.filter(|place| self.nodes.get(*place).has_level(0));
        self.scan_places(scratch, target, count, taken, accept);
    }

    /// The same for the nodes at some places, which are all taken.
    pub(crate) fn scan_places(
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
        found.clear();
        let mut left = left.peekable();
        while left.peek().is_some() {
            places.clear();
            places.extend(left.by_ref().take(SCANNED));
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

/// Nodes that a scan compares at once.
const SCANNED: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_a_number_is_the_farthest() {
        for distance in [f32::NAN, -f32::NAN] {
            let near = Near::new(distance, 1);
            assert_eq!(near.distance(), f32::INFINITY);
            assert!(near > Near::new(f32::MAX, 0));
        }
    }
}
