//! Nearest-neighbour search, over all documents or over the matches of a filter.
//!
//! The HNSW graph only supplies candidates. Their distances are then computed exactly from the
//! original vectors.

use holdfast_vector::Query as Walk;

use super::node::Node;
use super::plan::collected;
use super::set::Combine;
use super::{Run, Ticker};
use crate::Error;
use crate::fields::{Target, Vectors};
use crate::query::{Effort, Goal, VectorQuery};
use crate::store::END;

/// Pairs of document id and distance.
pub(super) type Distances = Vec<(u32, f64)>;

/// If the candidate vectors have at most this many elements in total, they are compared by brute
/// force without consulting the graph.
const BRUTE_FORCE_ELEMENTS_MAX: usize = 1 << 16;

/// Cost of one graph search step, measured in full-vector comparisons. [`STEP_IN_CODES`] is the
/// same cost in quantized comparisons.
const STEP_IN_VECTORS: usize = 4;
const STEP_IN_CODES: usize = 16;

/// Number of documents sampled to estimate a filter's selectivity.
const SAMPLE: usize = 128;
/// The memory that a search of the graph takes per candidate.
const CANDIDATE_BYTES: usize = 32;

/// If a filter accepts at least this many sampled documents, it can be evaluated during the graph
/// search instead of enumerating its matches first.
const SAMPLE_ACCEPTED_MIN: usize = 12;

/// A vector query resolved against its field.
struct VectorSearch<'a> {
    vectors: &'a Vectors,
    /// The name of the hash field that holds the vector.
    path: &'a [u8],
    target: Target,
    effort: Effort,
}

impl VectorSearch<'_> {
    /// Returns the graph search parameters for the nearest `count` documents. Requests extra
    /// results because the graph's distances are approximate.
    fn walk(&self, count: usize) -> Walk {
        let count = count + count.clamp(8, 32).max(count / 8);
        Walk {
            width: self
                .effort
                .width
                .max(count)
                .min(self.vectors.len().max(count)),
            ..Walk::new(count)
        }
    }

    /// Returns whether `docs` documents should be compared by brute force without using the graph.
    fn is_exact(&self, docs: usize) -> bool {
        self.effort.is_exact
            || docs.saturating_mul(self.vectors.options.dims) <= BRUTE_FORCE_ELEMENTS_MAX
    }

    /// Returns whether scanning `docs` matching documents is faster than a filtered graph search.
    /// The search takes about `width / selectivity` steps, and each step costs `step` comparisons.
    fn is_scan_quicker(&self, docs: usize, walk: Walk, step: usize) -> bool {
        let walked = walk.width.saturating_mul(step * self.vectors.len());
        self.is_exact(docs) || docs.saturating_mul(docs) <= walked
    }
}

impl<'a> Run<'a> {
    /// Resolves a vector query. Returns `None` if the schema has no such vector field.
    fn quest(
        &self,
        query: &VectorQuery,
        has_filter: bool,
    ) -> Result<Option<VectorSearch<'a>>, Error> {
        let index = self.index;
        let field = index.schema.field(&query.field);
        let Some((field, vectors)) = field.and_then(|at| Some((at, index.stores[at].vectors()?)))
        else {
            return Ok(None);
        };
        let effort = query.effort(&vectors.options, has_filter)?;
        Ok(Some(VectorSearch {
            vectors,
            path: &index.schema.fields[field].path,
            target: Target::new(vectors.options, &query.vector),
            effort,
        }))
    }

    /// Passes the distance of each document to `visit`, which returns the size of its results.
    fn measure(
        &mut self,
        quest: &VectorSearch<'_>,
        docs: impl IntoIterator<Item = u32>,
        mut visit: impl FnMut(u32, f64) -> usize,
    ) {
        let steps = 1 + quest.vectors.options.dims / 32;
        let (index, hashes) = (self.index, self.search.hashes);
        for doc in docs {
            if !self.spend(steps) {
                break;
            }
            let to_target = |vector: &[u8]| quest.target.distance(vector);
            let in_key = || hashes?.measure(index.docs.name(doc), quest.path, &to_target);
            if let Some(distance) = quest.vectors.distance(&quest.target, doc, in_key) {
                self.may_double(visit(doc, distance));
            }
        }
    }

    /// Builds the iterator for `VECTOR_RANGE`.
    pub(super) fn within(&mut self, query: &VectorQuery) -> Result<Node<'a>, Error> {
        let (Some(quest), Goal::Within(radius)) = (self.quest(query, false)?, query.goal) else {
            return Ok(Node::nothing());
        };
        let mut found = Distances::new();
        let mut keep = |doc, distance| {
            found.extend((distance <= radius).then_some((doc, distance)));
            size_of_val(&found[..])
        };
        match self.surrounding(&quest, radius) {
            Some(docs) => self.measure(&quest, docs, &mut keep),
            None => self.measure(&quest, quest.vectors.docs().iter(0), &mut keep),
        }
        let mut set = self.try_set(found.len(), Combine::Ignore)?;
        found.iter().for_each(|(doc, _)| set.add(*doc, 0.0));
        if let Some(slot) = query.slot
            && self.reserve(size_of_val(&found[..]))
        {
            self.distances[slot] = found;
        }
        Ok(collected(set))
    }

    /// Repeats the graph search with growing width until a quarter of the results lie outside the
    /// radius, and returns those results. `None` tells the caller to scan all vectors.
    fn surrounding(&mut self, quest: &VectorSearch<'_>, radius: f64) -> Option<Vec<u32>> {
        let outside = radius * (1.0 + quest.effort.epsilon);
        let mut walk = quest.walk(32);
        let accept = self.polling(|_| true);
        while !quest.is_scan_quicker(quest.vectors.len() / 2, walk, STEP_IN_VECTORS)
            && self.spend(walk.width * 64)
            && self.may_double(CANDIDATE_BYTES * walk.width.min(quest.vectors.len()))
        {
            let docs =
                quest
                    .vectors
                    .candidates(&mut self.scratch.graph, &quest.target, walk, &accept)?;
            let mut beyond = 0;
            self.measure(quest, docs.iter().copied(), |_, distance| {
                beyond += usize::from(distance > outside);
                0
            });
            if beyond * 4 >= docs.len() {
                return Some(docs);
            }
            walk = quest.walk(walk.count * 3);
        }
        None
    }

    /// Returns the K nearest matching documents, sorted by id.
    pub(super) fn nearest(
        &mut self,
        query: &VectorQuery,
        filter: Option<Node<'a>>,
    ) -> Result<Distances, Error> {
        let has_filter = filter.is_some() || self.keys.is_some();
        let (Some(quest), Goal::Nearest(count @ 1..)) =
            (self.quest(query, has_filter)?, query.goal)
        else {
            return Ok(Vec::new());
        };
        let count = count.min(quest.vectors.len());
        let mut found = Distances::new();
        let index = self.index;
        let ticker = Ticker::new(self.search);
        let order = |a: &(u32, f64), b: &(u32, f64)| {
            ticker.spend(1);
            let written = |doc| index.docs.value(doc).written;
            a.1.total_cmp(&b.1)
                .then_with(|| written(a.0).cmp(&written(b.0)))
        };
        let trim = |found: &mut Distances| {
            if found.len() > count {
                found.select_nth_unstable_by(count, order);
                found.truncate(count);
            }
        };
        let keep = |doc, distance| {
            found.push((doc, distance));
            if found.len() >= count * 2 + 256 {
                trim(&mut found);
            }
            size_of_val(&found[..])
        };
        match self.propose(&quest, count, filter)? {
            Some(docs) => self.measure(&quest, docs, keep),
            None => {
                let search = self.search;
                let accepted = |doc: &u32| {
                    ticker.spend(1);
                    search
                        .accept
                        .is_none_or(|accept| accept(index.docs.name(*doc)))
                };
                self.measure(&quest, quest.vectors.docs().iter(0).filter(accepted), keep);
            }
        }
        trim(&mut found);
        found.sort_unstable_by_key(|(doc, _)| {
            ticker.spend(1);
            *doc
        });
        Ok(found)
    }

    /// Returns candidates for exact ranking: matching documents among which are the `count`
    /// nearest. `None` means that every document that the caller accepts is a candidate.
    fn propose(
        &mut self,
        quest: &VectorSearch<'_>,
        count: usize,
        filter: Option<Node<'a>>,
    ) -> Result<Option<Vec<u32>>, Error> {
        let (index, search, walk) = (self.index, self.search, quest.walk(count));
        let accepted = |doc| {
            search
                .accept
                .is_none_or(|accept| accept(index.docs.name(doc)))
        };
        let can_walk = !quest.is_exact(quest.vectors.len());
        if filter.is_none() && self.keys.is_none() {
            return Ok(can_walk
                .then(|| self.walk(quest, count, accepted))
                .flatten());
        }
        let mut filter = filter.unwrap_or_else(|| Node::new(super::node::Op::All, index.len()));
        if can_walk && self.keys.is_none() {
            let holds = |doc| filter.holds(doc) == Some(true) && accepted(doc);
            let all = quest.vectors.docs();
            let sample = (0..SAMPLE)
                .map(|at| all.next(scatter(at, all.end())))
                .filter(|doc| *doc != END);
            let share = sample.filter(|doc| holds(*doc)).count();
            if share >= SAMPLE_ACCEPTED_MIN
                && !quest.is_scan_quicker(quest.vectors.len() * share / SAMPLE, walk, STEP_IN_CODES)
                && let Some(docs) = self.walk(quest, count, holds)
            {
                return Ok(Some(docs));
            }
        }
        let mut matches = Vec::new();
        self.each_match(&mut filter, |run, _, doc| {
            if run.may_double(size_of::<u32>() * matches.len()) {
                matches.push(doc);
            }
        });
        if quest.is_exact(matches.len()) {
            return Ok(Some(matches));
        }
        if quest.is_scan_quicker(matches.len(), walk, STEP_IN_CODES) {
            self.spend(matches.len());
            self.may_double(CANDIDATE_BYTES * walk.count.min(matches.len()));
            self.outcome()?;
            let scratch = &mut self.scratch.graph;
            let near = (quest.vectors).shortlist(scratch, &quest.target, walk.count, &matches);
            // Documents with several vectors can crowd others out of the shortlist.
            let near = near.filter(|docs| docs.len() >= count);
            return Ok(Some(near.unwrap_or(matches)));
        }
        let mut set = self.try_set(index.len(), Combine::Ignore)?;
        matches.iter().for_each(|doc| set.add(*doc, 0.0));
        Ok(Some(
            self.walk(quest, count, |doc| set.has(doc))
                .unwrap_or(matches),
        ))
    }

    /// Wraps the filter of a graph search, so that the caller can pause a wide search.
    fn polling<F: Fn(u32) -> bool>(&self, accept: F) -> impl Fn(u32) -> bool + use<'a, F> {
        let ticker = Ticker::new(self.search);
        move |doc| {
            ticker.spend(STEP_IN_CODES);
            accept(doc)
        }
    }

    /// Searches the graph for at least `count` accepted documents. Retries with a wider search if
    /// too many of the results belong to the same documents.
    fn walk(
        &mut self,
        quest: &VectorSearch<'_>,
        count: usize,
        accept: impl Fn(u32) -> bool,
    ) -> Option<Vec<u32>> {
        let mut walk = quest.walk(count);
        let accept = self.polling(accept);
        while self.spend(walk.width * 64)
            && self.may_double(CANDIDATE_BYTES * walk.width.min(quest.vectors.len()))
        {
            let docs =
                quest
                    .vectors
                    .candidates(&mut self.scratch.graph, &quest.target, walk, &accept)?;
            if docs.len() >= count {
                return Some(docs);
            }
            walk = quest.walk(walk.count * 2);
        }
        None
    }
}

/// Returns the `at`-th value of an evenly spread, aperiodic sequence in `0..end`, based on
/// multiples of the golden ratio.
fn scatter(at: usize, end: usize) -> u32 {
    ((u64::from((at as u32).wrapping_mul(0x9e37_79b9)) * end as u64) >> 32) as u32
}
