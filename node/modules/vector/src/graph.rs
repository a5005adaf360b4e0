//! The HNSW graph: its nodes and links, and insertion and removal of vectors.

mod repair;
mod saved;
mod stepwise;
mod uppers;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use crate::codes::Format;
use crate::kernels::{Kernel, Target};
use crate::nodes::Nodes;
use crate::search::{Near, Scratch};
use crate::{Metric, Options, Query};

pub use saved::{Restorer, Unclaimed};
pub use stepwise::Search;
use uppers::Uppers;

/// An HNSW index. Each vector is identified by the node id (`place`) that insertion assigns to it.
/// Mapping names to ids is up to the caller.
///
/// Any number of threads can search concurrently, but not while the graph is being modified.
#[derive(Clone)]
pub struct Graph {
    options: Options,
    pub(crate) kernel: Kernel,
    pub(crate) nodes: Nodes,
    /// The upper-level links of the nodes that have any. Each level has a link count followed by a
    /// fixed number of link slots.
    uppers: Uppers,
    free_uppers: Vec<u32>,
    /// Node ids available for reuse.
    free: Vec<u32>,
    /// The nodes with upper levels as `(level, id)`, or an arbitrary node if there are none. The
    /// last entry is the entry point of searches. Excludes retired nodes.
    tops: BTreeSet<(u8, u32)>,
    retired: repair::Retired,
}

/// A quantized vector and its level, as stored in a graph node.
#[derive(Clone, Debug, PartialEq)]
pub struct Coded<'a> {
    /// The vector's code, in 32-bit words.
    pub numbers: Cow<'a, [u32]>,
    /// The factor by which the code's components are multiplied.
    pub scale: f32,
    /// The squared norm of the quantized vector if the distance computation needs it, and otherwise
    /// 0.
    pub norm: f32,
    pub level: usize,
}

/// The `upper` index of a node without upper levels.
const NO_UPPER: u32 = u32::MAX;

/// Maximum number of dimensions, chosen so that sums of byte products fit in 32 bits.
const DIMS_MAX: usize = 65_536;

/// Upper bound for the configured number of links per node. Selecting links compares all pairs of
/// candidates, so its cost is quadratic in that number.
const LINKS_MAX: usize = 512;

/// The highest level that a node can have.
const LEVEL_MAX: u32 = 15;

/// Maximum number of links that a node gains to replace its link to a removed node.
const REPAIRS: usize = 8;

/// Number of additional nodes that a search for links may expand to get past retired nodes.
const DETOURS_MAX: usize = 100;

/// Number of sample vectors that `blurs` checks for quantization error.
const PROBES: usize = 16;

impl fmt::Debug for Graph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (options, len) = (&self.options, self.len());
        f.debug_struct("Graph")
            .field("options", options)
            .field("len", &len)
            .finish()
    }
}

impl Graph {
    /// Creates an empty graph.
    ///
    /// # Panics
    ///
    /// Panics unless the graph has 1 to 65,536 dimensions and 1 to 512 links.
    pub fn new(mut options: Options) -> Graph {
        options.effort = options.effort.max(1);
        let Options {
            dims,
            metric,
            format,
            links,
            ..
        } = options;
        assert!((1..=DIMS_MAX).contains(&dims), "{dims} dimensions");
        assert!((1..=LINKS_MAX).contains(&links), "{links} links");
        Graph {
            kernel: Kernel::new(format, metric),
            nodes: Nodes::new(format.words(dims), links * 2),
            options,
            uppers: Uppers::default(),
            free_uppers: Vec::new(),
            free: Vec::new(),
            tops: BTreeSet::new(),
            retired: repair::Retired::default(),
        }
    }

    /// Returns a copy that shares this graph's memory. Its nodes and links can be read, but it cannot
    /// be searched. Relocating this graph after the copy has been dropped ends the sharing.
    pub fn freeze(&mut self) -> Graph {
        Graph {
            nodes: self.nodes.share(),
            uppers: self.uppers.clone(),
            ..Graph::new(self.options)
        }
    }

    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Sets the number of link candidates for subsequent insertions. The minimum is 1.
    pub fn set_effort(&mut self, effort: usize) {
        self.options.effort = effort.max(1);
    }

    /// Returns the highest level of any node.
    pub fn height(&self) -> usize {
        self.entry().map_or(0, |(level, _)| level)
    }

    pub fn len(&self) -> usize {
        self.nodes.len() - self.free.len() - self.retired()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory usage in bytes.
    pub fn memory(&self) -> usize {
        let upper = size_of::<Vec<u32>>() + (self.options.links + 1) * size_of::<u32>();
        let free = (self.free.capacity() + self.free_uppers.capacity()) * size_of::<u32>();
        size_of::<Self>() + self.nodes.memory() + self.uppers.len() * upper + free
    }

    /// Returns the size in bytes of the block of nodes that the next insertion allocates, if any.
    pub fn growth(&self) -> usize {
        match self.free.is_empty() {
            true => self.nodes.growth(),
            false => 0,
        }
    }

    /// Returns a node's vector, up to quantization error. With [`Metric::Cosine`], it is
    /// normalized.
    pub fn vector(&self, place: u32) -> Vec<f32> {
        let node = self.nodes.get(place);
        self.options
            .format
            .decode(node.code(), node.scale(), self.options.dims)
    }

    /// Returns whether quantization obscures the differences between the sample vectors, as happens
    /// with a large common offset or one dominant component. This is the case if, for most probed
    /// vectors, the quantization error exceeds a tenth of the distance to the nearest other vector.
    pub fn blurs<'a>(&self, sample: impl Iterator<Item = &'a [f32]>) -> bool {
        let (dims, format) = (self.options.dims, self.options.format);
        let sample: Vec<_> = sample.filter_map(|it| self.prepare(it).ok()).collect();
        let apart = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| (a - b).powi(2)).sum();
        let is_blurred = |vector: &Cow<'_, [f32]>| {
            let (code, scale, _) = self.encode(format, vector);
            let error: f32 = apart(vector, &format.decode(&code, scale, dims));
            let mut others = sample.iter().map(|other| apart(vector, other));
            others.any(|square: f32| square > 0.0 && square < 100.0 * error)
        };
        let probes = sample.iter().step_by(sample.len().div_ceil(PROBES).max(1));
        2 * probes.clone().filter(|it| is_blurred(it)).count() > probes.count()
    }

    /// Returns a node's highest level. The base level is 0.
    pub fn level(&self, place: u32) -> usize {
        self.nodes.get(place).level()
    }

    /// Returns the distance between two nodes.
    pub fn between(&self, a: u32, b: u32) -> f32 {
        let mut buffer = Vec::new();
        self.distance(self.target_of(a, &mut buffer), b)
    }

    /// Returns whether `from` links to `to` on `level`. `from` must have that level.
    pub fn is_linked(&self, from: u32, to: u32, level: usize) -> bool {
        self.links(from, level).contains(&to)
    }

    /// Frees part of the graph incrementally: the upper links of up to `nodes` nodes, or one block
    /// of nodes. Returns whether more remains. The graph is unusable afterwards.
    pub fn discard(&mut self, nodes: usize) -> bool {
        if self.uppers.is_empty() {
            return self.nodes.discard();
        }
        for _ in 0..nodes.min(self.uppers.len()) {
            self.uppers.pop();
            self.tops.pop_last();
        }
        true
    }

    /// Iterates over a node's neighbours on one of its levels.
    pub fn neighbours(&self, place: u32, level: usize) -> impl Iterator<Item = u32> {
        let links = self.links(place, level).iter().copied();
        links.filter(move |link| self.nodes.get(*link).has_level(level))
    }

    pub(crate) fn entry(&self) -> Option<(usize, u32)> {
        let (level, place) = *self.tops.last()?;
        Some((usize::from(level), place))
    }

    /// Returns a node's links on `level`, which the node must have.
    #[inline(always)]
    pub(crate) fn links(&self, place: u32, level: usize) -> &[u32] {
        let node = self.nodes.get(place);
        if level == 0 {
            return node.links();
        }
        let links = &self.uppers[node.upper() as usize];
        let at = (level - 1) * (self.options.links + 1);
        &links[at + 1..][..links[at] as usize]
    }

    fn set_links(&mut self, place: u32, level: usize, links: &[u32]) {
        if level == 0 {
            return self.nodes.set_links(place, links);
        }
        let upper = self.nodes.get(place).upper() as usize;
        let at = (level - 1) * (self.options.links + 1);
        self.uppers[upper][at] = links.len() as u32;
        self.uppers[upper][at + 1..][..links.len()].copy_from_slice(links);
    }

    fn capacity(&self, level: usize) -> usize {
        if level == 0 {
            self.nodes.capacity()
        } else {
            self.options.links
        }
    }

    fn target<'a>(&self, code: &'a [u32], scale: f32, norm: f32) -> Target<'a> {
        let (factor, bias) = match self.options.metric {
            Metric::Cosine | Metric::InnerProduct => (-scale, 1.0),
            Metric::L2 if Kernel::squares(self.options.format, Metric::L2) => (scale, norm),
            Metric::L2 => (-2.0 * scale, norm),
        };
        let offset = self.options.format.offset(code, self.options.dims);
        Target {
            code,
            offset,
            factor,
            bias,
        }
    }

    /// Prepares a stored node as a distance target. `buffer` holds the code if it must be widened.
    fn target_of<'a>(&'a self, place: u32, buffer: &'a mut Vec<u32>) -> Target<'a> {
        let node = self.nodes.get(place);
        self.coded_target((node.code(), node.scale(), node.bias()), buffer)
    }

    /// Like `target_of`, for a node's code, scale and norm.
    #[inline]
    fn coded_target<'a>(
        &self,
        (code, scale, norm): (&'a [u32], f32, f32),
        buffer: &'a mut Vec<u32>,
    ) -> Target<'a> {
        if self.options.format == Format::Int4 {
            Format::widen(code, self.options.dims, buffer);
            return self.target(buffer, scale * 0.5, norm);
        }
        self.target(code, scale, norm)
    }

    /// Validates a vector, and normalizes it for the cosine metric.
    fn prepare<'a>(&self, vector: &'a [f32]) -> Result<Cow<'a, [f32]>, &'static str> {
        if vector.len() != self.options.dims {
            return Err("a vector with another number of dimensions");
        }
        let norm = squares(vector);
        if !norm.is_finite() {
            return Err("a vector with numbers that are too large or not finite");
        }
        if self.options.metric != Metric::Cosine {
            return Ok(vector.into());
        }
        let factor = if norm > 0.0 { 1.0 / norm.sqrt() } else { 0.0 };
        Ok(vector.iter().map(|value| value * factor).collect())
    }

    /// Returns a vector's code, its scale, and its squared norm if the distance computation needs
    /// it.
    fn encode(&self, format: Format, vector: &[f32]) -> (Vec<u32>, f32, f32) {
        let Options {
            dims,
            metric,
            format: own,
            ..
        } = self.options;
        let mut code = vec![0; own.target_words(dims, format)];
        let mut scale = format.encode(vector, &mut code);
        // Rescale to preserve the norm. In an inner product, a norm error would mask the small
        // angles between similar vectors.
        if metric != Metric::L2 && own == Format::Int8 {
            let fitting = (squares(vector) / squares(&format.decode(&code, 1.0, dims))).sqrt();
            scale = if fitting.is_normal() { fitting } else { scale };
        }
        // Use the norm of the quantized vector. With the exact norm, a vector far from the origin
        // would appear distant from itself.
        let norm = if metric == Metric::L2 && !Kernel::squares(own, metric) {
            squares(&format.decode(&code, scale, dims))
        } else {
            0.0
        };
        (code, scale, norm)
    }

    /// Returns the node ids and distances of the nearest accepted vectors, nearest first.
    ///
    /// # Errors
    ///
    /// Fails if the vector has the wrong dimension or its squared norm is not finite.
    pub fn search(
        &self,
        scratch: &mut Scratch,
        vector: &[f32],
        query: Query,
        accept: impl FnMut(u32) -> bool,
    ) -> Result<Vec<(u32, f32)>, &'static str> {
        let vector = self.prepare(vector)?;
        let (code, scale, norm) = self.encode(self.options.format.target(), &vector);
        Ok(self.nearest(scratch, self.target(&code, scale, norm), query, accept))
    }

    /// Returns the `count` nearest vectors among `places`, by comparing each of them.
    ///
    /// # Errors
    ///
    /// Same as for [`search`](Self::search).
    pub fn search_among(
        &self,
        scratch: &mut Scratch,
        vector: &[f32],
        count: usize,
        places: impl Iterator<Item = u32>,
    ) -> Result<Vec<(u32, f32)>, &'static str> {
        let vector = self.prepare(vector)?;
        let (code, scale, norm) = self.encode(self.options.format.target(), &vector);
        let target = self.target(&code, scale, norm);
        self.scan_places(scratch, target, count, places, |_| true);
        let found = scratch.found(count).iter();
        Ok(found.map(|near| (near.place(), near.distance())).collect())
    }

    /// Like [`search`](Self::search), for a vector that the caller has encoded. Its level is
    /// ignored.
    ///
    /// # Errors
    ///
    /// Same as for [`put`](Self::put).
    pub fn search_coded(
        &self,
        scratch: &mut Scratch,
        node: &Coded<'_>,
        query: Query,
        accept: impl FnMut(u32) -> bool,
    ) -> Result<Vec<(u32, f32)>, &'static str> {
        self.check(node)?;
        let mut buffer = Vec::new();
        let target = self.coded_target((&node.numbers, node.scale, node.norm), &mut buffer);
        Ok(self.nearest(scratch, target, query, accept))
    }

    /// Returns whether a graph search would visit most nodes anyway, with random memory access.
    fn prefers_scan(&self, query: Query) -> bool {
        // Retired nodes widen the search in proportion to their share.
        let width = query.width.max(query.count);
        let passed = width.saturating_mul(1 + self.retired() / self.len().max(1));
        self.nodes.len() / 32 <= passed && self.nodes.len() <= query.most
    }

    fn nearest(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        query: Query,
        accept: impl FnMut(u32) -> bool,
    ) -> Vec<(u32, f32)> {
        if self.is_empty() {
            return Vec::new();
        }
        let width = query.width.max(query.count);
        if self.prefers_scan(query) {
            self.scan(scratch, target, query.count, accept);
        } else if let Some(start) = self.descend(scratch, target, 0) {
            self.explore::<true>(scratch, target, (start, 0), (width, query.most), accept);
        }
        let found = scratch.found(query.count).iter();
        found.map(|near| (near.place(), near.distance())).collect()
    }

    /// Adds a vector and returns its node id. `hash`, for example a hash of the vector's name,
    /// determines the node's level. If clients choose the names, the hash must be keyed; otherwise
    /// they could force all nodes onto upper levels.
    ///
    /// # Errors
    ///
    /// Same as for [`search`](Self::search).
    pub fn insert(
        &mut self,
        scratch: &mut Scratch,
        vector: &[f32],
        hash: u64,
    ) -> Result<u32, &'static str> {
        let level = Graph::level_for(hash);
        let vector = self.prepare(vector)?;
        let (code, scale, norm) = self.encode(self.options.format.target(), &vector);
        let chosen = self.find_links(scratch, self.target(&code, scale, norm), level);
        let (code, scale, norm) = self.encode(self.options.format, &vector);
        let place = self.place((&code, scale, norm), level);
        self.join(place, &chosen);
        Ok(place)
    }

    /// Like [`insert`](Self::insert), for a vector that the caller has encoded. [`get`](Self::get)
    /// returns it unchanged.
    ///
    /// # Errors
    ///
    /// Same as for [`put`](Self::put).
    pub fn insert_coded(
        &mut self,
        scratch: &mut Scratch,
        node: &Coded<'_>,
    ) -> Result<u32, &'static str> {
        self.check(node)?;
        let (coded, mut buffer) = ((&*node.numbers, node.scale, node.norm), Vec::new());
        let chosen = self.find_links(scratch, self.coded_target(coded, &mut buffer), node.level);
        let place = self.place(coded, node.level);
        self.join(place, &chosen);
        Ok(place)
    }

    /// Returns the level of a node with this hash. A hash of 0 yields the maximum level.
    pub fn level_for(hash: u64) -> usize {
        (hash.leading_zeros() / 4).min(LEVEL_MAX) as usize
    }

    /// Selects a new node's links on each of its levels that already exists in the graph, from the
    /// top down.
    fn find_links(&self, scratch: &mut Scratch, target: Target<'_>, level: usize) -> Vec<Vec<u32>> {
        let mut chosen: Vec<Vec<u32>> = Vec::new();
        if let Some(mut start) = self.descend(scratch, target, level) {
            let top = self.height();
            for level in (0..=level.min(top)).rev() {
                let candidates = self.link_candidates(scratch, target, (start, level), None);
                start = candidates[0];
                chosen.push(self.choose(Vec::new(), &candidates, self.options.links));
            }
        }
        chosen
    }

    /// Returns the nodes other than `own` that a node at `target` could link to, nearest first.
    fn link_candidates(
        &self,
        scratch: &mut Scratch,
        target: Target<'_>,
        (start, level): (Near, usize),
        own: Option<u32>,
    ) -> Vec<Near> {
        let (effort, has_retired) = (self.options.effort, self.retired() > 0);
        let is_other = |place| Some(place) != own;
        // Without a limit, the search could pass through any number of retired nodes.
        let most = match has_retired {
            true => effort.saturating_add(DETOURS_MAX),
            false => usize::MAX,
        };
        self.explore::<true>(scratch, target, (start, level), (effort, most), is_other);
        let mut found = scratch.found(effort).to_vec();
        // If mostly retired nodes are nearby, also approach from the entry point without them, so
        // that the node is still connected once they are freed.
        if has_retired
            && found.len() < effort
            && let Some((_, entry)) = self.entry()
        {
            let start = (self.near(target, entry), level);
            self.explore::<false>(scratch, target, start, (effort, most), is_other);
            found.extend(scratch.found(effort));
            found.sort_unstable();
            found.dedup();
        }
        found
    }

    /// Links a new node to its chosen neighbours, and links them back to it.
    fn join(&mut self, place: u32, chosen: &[Vec<u32>]) {
        for (level, links) in chosen.iter().rev().enumerate() {
            self.set_links(place, level, links);
            for link in links {
                self.link(*link, place, level);
            }
        }
    }

    /// Stores a node without links, and returns its id.
    fn place(&mut self, (code, scale, norm): (&[u32], f32, f32), level: usize) -> u32 {
        let place = self.free.pop().unwrap_or_else(|| self.nodes.grow());
        let upper = self.new_upper(level);
        self.nodes.fill(place, code, (scale, norm), (level, upper));
        if level > 0 || self.tops.is_empty() {
            self.tops.insert((level as u8, place));
        }
        place
    }

    /// Returns a node without its links, in the form that [`put`](Self::put) accepts.
    pub fn get(&self, place: u32) -> Coded<'_> {
        let node = self.nodes.get(place);
        Coded {
            numbers: node.code().into(),
            scale: node.scale(),
            norm: node.bias(),
            level: node.level(),
        }
    }

    /// Adds a node without links, to restore a saved graph with the same options. Once all nodes
    /// are added, link them with [`connect`](Self::connect).
    ///
    /// # Errors
    ///
    /// Fails if the node is not valid for this graph.
    pub fn put(&mut self, node: &Coded<'_>) -> Result<u32, &'static str> {
        self.check(node)?;
        Ok(self.place((&node.numbers, node.scale, node.norm), node.level))
    }

    fn check(&self, node: &Coded<'_>) -> Result<(), &'static str> {
        let Options { dims, format, .. } = self.options;
        let fits = node.numbers.len() == format.words(dims) && node.level <= LEVEL_MAX as usize;
        let is_finite = || {
            let numbers = format.decode(&node.numbers, node.scale, dims);
            node.norm.is_finite() && numbers.iter().all(|number| number.is_finite())
        };
        if !fits || !is_finite() {
            return Err("a vector that does not fit the others");
        }
        Ok(())
    }

    /// Replaces a node's links on one of its levels. Invalid links and those beyond the capacity
    /// are dropped.
    ///
    /// # Errors
    ///
    /// Fails if the node does not exist or does not have this level.
    pub fn connect(&mut self, place: u32, level: usize, links: &[u32]) -> Result<(), &'static str> {
        let is_there = |place: &u32| {
            (*place as usize) < self.nodes.len() && self.nodes.get(*place).has_level(level)
        };
        if !is_there(&place) {
            return Err("links of a node that is not there");
        }
        let links = links.iter().copied().filter(is_there);
        let links: Vec<u32> = links.take(self.capacity(level)).collect();
        self.set_links(place, level, &links);
        Ok(())
    }

    /// Removes the vector with the id `place`. The next insertion reuses that id.
    ///
    /// # Panics
    ///
    /// Panics if there is no vector with this id.
    pub fn remove(&mut self, scratch: &mut Scratch, place: u32) {
        let node = self.nodes.get(place);
        assert!(node.is_current(0), "no vector at place {place}");
        let highest = node.level();
        for level in (0..=highest).rev() {
            self.unlink(scratch, place, level);
        }
        self.release(place);
        self.remove_top(highest, place);
    }

    /// Makes a node's id available for reuse.
    fn release(&mut self, place: u32) {
        let upper = self.nodes.get(place).upper();
        self.nodes.clear(place);
        self.free.push(place);
        if upper != NO_UPPER {
            self.uppers[upper as usize] = Vec::new();
            self.free_uppers.push(upper);
        }
    }

    /// Ensures that a removed or retired node is not the entry point.
    fn remove_top(&mut self, highest: usize, place: u32) {
        self.tops.remove(&(highest as u8, place));
        if self.tops.is_empty() {
            let mut places = 0..self.nodes.len() as u32;
            let any = places.find(|place| self.nodes.get(*place).is_current(0));
            self.tops.extend(any.map(|place| (0, place)));
        }
    }

    /// Removes the links to a node on one level, and repairs the affected nodes with some of the
    /// removed node's own neighbours.
    ///
    /// Links are directed. Most nodes that link to this one are nearby, so a search finds them. A
    /// link that the search misses dangles until its node is relinked: it is ignored, or points to
    /// the next node that reuses the id.
    fn unlink(&mut self, scratch: &mut Scratch, place: u32, level: usize) {
        let mut buffer = Vec::new();
        let target = self.target_of(place, &mut buffer);
        let start = self.near(target, place);
        self.explore::<true>(
            scratch,
            target,
            (start, level),
            (self.options.effort, usize::MAX),
            |_| true,
        );
        let own: Vec<u32> = self
            .neighbours(place, level)
            .filter(|link| *link != place)
            .collect();
        let seen = scratch.visited.seen().iter().copied();
        let others = seen.filter(|from| *from != place && self.nodes.get(*from).has_level(level));
        let linked: Vec<u32> = others
            .filter(|from| self.links(*from, level).contains(&place))
            .collect();
        for from in linked {
            let others = self.neighbours(from, level).filter(|link| *link != place);
            let others: Vec<u32> = others.collect();
            let new = own
                .iter()
                .copied()
                .filter(|link| *link != from && !others.contains(link));
            let candidates = self.sorted(from, &new.collect::<Vec<u32>>());
            let most = self.capacity(level).min(others.len() + REPAIRS);
            let links = self.choose(others, &candidates, most);
            self.set_links(from, level, &links);
        }
    }

    /// Returns `places` sorted by their distance from the node `from`.
    fn sorted(&self, from: u32, places: &[u32]) -> Vec<Near> {
        let (mut buffer, mut distances) = (Vec::new(), Vec::new());
        let target = self.target_of(from, &mut buffer);
        self.kernel
            .distances(target, &self.nodes, places, &mut distances);
        let near = |(place, distance): (&u32, &f32)| Near::new(*distance, *place);
        let mut sorted: Vec<Near> = places.iter().zip(&distances).map(near).collect();
        sorted.sort_unstable();
        sorted
    }

    fn new_upper(&mut self, level: usize) -> u32 {
        if level == 0 {
            return NO_UPPER;
        }
        let links = vec![0; level * (self.options.links + 1)];
        if let Some(free) = self.free_uppers.pop() {
            self.uppers[free as usize] = links;
            return free;
        }
        self.uppers.push(links);
        self.uppers.len() as u32 - 1
    }

    /// The HNSW neighbour selection heuristic. Extends `chosen` with candidates, nearest first,
    /// skipping any that is closer to an already chosen neighbour than to the base node. This
    /// spreads the links over all directions.
    fn choose(&self, mut chosen: Vec<u32>, candidates: &[Near], most: usize) -> Vec<u32> {
        let (mut buffer, mut distances) = (Vec::new(), Vec::new());
        for near in candidates {
            if chosen.len() >= most {
                break;
            }
            let target = self.target_of(near.place(), &mut buffer);
            // Most candidates are ruled out by one of the first neighbours.
            let is_covered = chosen.chunks(4).any(|some| {
                self.kernel
                    .distances(target, &self.nodes, some, &mut distances);
                distances.iter().any(|other| *other < near.distance())
            });
            if !is_covered {
                chosen.push(near.place());
            }
        }
        chosen
    }

    /// Adds a link. If the node is full, its neighbours are reselected.
    fn link(&mut self, from: u32, to: u32, level: usize) {
        let mut links = self.links(from, level).to_vec();
        // A dangling link left by a removal may already point to this id.
        if links.contains(&to) {
            return;
        }
        links.push(to);
        if links.len() > self.capacity(level) {
            links.retain(|link| self.nodes.get(*link).is_current(level));
            links = self.choose(Vec::new(), &self.sorted(from, &links), self.capacity(level));
        }
        self.set_links(from, level, &links);
    }
}

/// Returns the squared norm of a vector.
fn squares(vector: &[f32]) -> f32 {
    vector.iter().map(|value| value * value).sum()
}

holdfast_heap::relocate!(Graph {
    nodes,
    uppers,
    free_uppers,
    free,
    tops
});
