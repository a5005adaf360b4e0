//! Query execution: finds the matches, scores them, and keeps the top hits.

mod best;
mod common;
mod nearest;
mod node;
mod options;
mod plan;
mod positions;
mod reasons;
mod score;
mod set;

pub use options::{Hashes, Order, Scorer, Search};
pub use reasons::Reason;

use std::cell::Cell;

use best::Best;
use nearest::Distances;
use node::Node;
use positions::Positions;
use score::Scoring;
use set::{Combine, Set};

use crate::schema::Mask;
use crate::store::END;
use crate::{DocId, Error, Index, Language, Query, Sortable};

/// Number of work steps between calls of [`Search::timed_out`]. A step takes between a few
/// nanoseconds and, with a key filter, a few hundred. The simulator's indexes are tiny.
const STEPS: usize = if cfg!(madsim) { 4 } else { 512 };

/// Base memory budget in bytes for a query's materialized sets. It grows by [`SETS_SIZE_PER_DOC`]
/// for each document in the index.
const SETS_SIZE: usize = 64 << 20;
const SETS_SIZE_PER_DOC: usize = 128;

/// Working memory up to this size is not checked against [`Search::room`].
pub(crate) const UNCHECKED_BYTES: usize = 1 << 20;
pub(crate) const NO_MEMORY: &str = "OOM The query needs more memory than the node has left";

/// Limit on the total number of terms that a query expands to. Raised to `max_expansions` if that
/// is larger.
const TERMS_MAX: usize = 1 << 20;

/// Reusable working memory for searches. Each thread keeps one for all indexes.
#[derive(Default)]
pub struct Scratch {
    graph: holdfast_vector::Scratch,
}

/// A matching document and its score.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Hit {
    pub doc: DocId,
    pub score: f64,
}

/// The result of a query.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// The total number of matches, regardless of the limit. At most K for a KNN query.
    pub total: usize,
    pub hits: Vec<Hit>,
    distances: Vec<Distances>,
}

impl Found {
    /// Returns a hit's distance for the name at index `at` of [`Query::distance_names`].
    pub fn distance(&self, doc: DocId, at: usize) -> Option<f64> {
        distance(&self.distances, doc.0, at)
    }
}

fn distance(distances: &[Distances], doc: u32, at: usize) -> Option<f64> {
    let distances = distances.get(at)?;
    Some(distances[distances.binary_search_by_key(&doc, |(doc, _)| *doc).ok()?].1)
}

impl Index {
    /// Runs a query that was parsed with this index's schema.
    pub fn search(
        &self,
        query: &Query,
        search: &Search<'_>,
        scratch: &mut Scratch,
    ) -> Result<Found, Error> {
        let mut run = Run::new(self, search, scratch);
        run.distances
            .resize(query.distance_names().len(), Vec::new());
        let (total, hits) = run.answer(query)?;
        run.outcome()?;
        Ok(Found {
            total,
            hits,
            distances: run.distances,
        })
    }
}

/// Calls [`Search::timed_out`] during work that cannot be aborted, such as a sort, so that the
/// caller can still pause.
struct Ticker<'a> {
    poll: Option<&'a dyn Fn() -> bool>,
    steps: Cell<usize>,
}

impl<'a> Ticker<'a> {
    fn new(search: &Search<'a>) -> Ticker<'a> {
        Ticker {
            poll: search.timed_out,
            steps: Cell::new(0),
        }
    }

    #[inline]
    fn spend(&self, steps: usize) {
        self.steps.set(self.steps.get() + steps);
        if self.steps.get() >= STEPS
            && let Some(poll) = self.poll
        {
            self.steps.set(0);
            poll();
        }
    }
}

/// The state of one search.
pub(crate) struct Run<'a> {
    index: &'a Index,
    search: &'a Search<'a>,
    scratch: &'a mut Scratch,
    /// The text fields selected by `INFIELDS`.
    fields: Mask,
    /// If set, the sorted ids of the only documents that may match.
    keys: Option<Vec<u32>>,
    is_scored: bool,
    scoring: Scoring,
    positions: Positions,
    /// One list of `(document, vector distance)` per name in [`Query::distance_names`], sorted by
    /// document.
    distances: Vec<Distances>,
    /// Steps left until the next timeout check. The next two fields are the memory of the sets and
    /// the remaining term budget.
    steps: usize,
    sets_size: usize,
    terms: usize,
    /// The error that aborted the search. Once set, iterators stop early and their results are
    /// invalid.
    failure: Option<Error>,
}

impl<'a> Run<'a> {
    pub(crate) fn new(
        index: &'a Index,
        search: &'a Search<'a>,
        scratch: &'a mut Scratch,
    ) -> Run<'a> {
        let mask = |names: &[&[u8]]| {
            names
                .iter()
                .fold(0, |mask, name| mask | index.schema.mask(name))
        };
        let keys = search.in_keys.map(|keys| {
            let mut docs: Vec<u32> = keys.iter().filter_map(|key| index.docs.find(key)).collect();
            docs.sort_unstable();
            docs.dedup();
            docs
        });
        Run {
            index,
            search,
            scratch,
            fields: search
                .in_fields
                .filter(|names| !names.is_empty())
                .map_or(Mask::MAX, mask),
            keys,
            is_scored: search.limit > 0 && (search.scores || search.order == Order::Score),
            scoring: Scoring::new(index, search.scorer),
            positions: Positions::default(),
            distances: Vec::new(),
            steps: STEPS,
            sets_size: 0,
            terms: TERMS_MAX.max(search.max_expansions),
            failure: None,
        }
    }

    fn language(&self) -> Language {
        self.search.language.unwrap_or(self.index.schema.language)
    }

    /// Accounts for `steps` of work, periodically checking for a timeout. Returns whether the
    /// search may continue.
    #[inline]
    fn spend(&mut self, steps: usize) -> bool {
        if steps < self.steps {
            self.steps -= steps;
            return true;
        }
        if self.failure.is_none() && self.search.timed_out.is_some_and(|timed_out| timed_out()) {
            self.failure = Some(Error::new("Timeout limit was reached"));
        }
        self.steps = if self.failure.is_none() { STEPS } else { 0 };
        self.failure.is_none()
    }

    /// Charges `size` bytes to the memory budget. Returns whether the search may continue.
    fn reserve(&mut self, size: usize) -> bool {
        self.sets_size += size;
        if self.sets_size > SETS_SIZE + SETS_SIZE_PER_DOC * self.index.len() {
            (self.failure, self.steps) = (Some(Error::new("The query needs too much memory")), 0);
        }
        self.may_double(self.sets_size)
    }

    /// Fails the search unless the process has room for twice `size` more bytes. Returns whether the
    /// search may continue.
    #[inline]
    fn may_double(&mut self, size: usize) -> bool {
        if size > UNCHECKED_BYTES
            && self
                .search
                .room
                .is_some_and(|room| room() < 2 * size as u64)
        {
            let error = Error::new(NO_MEMORY);
            (self.failure, self.steps) = (Some(error), 0);
        }
        self.failure.is_none()
    }

    fn count_terms(&mut self, terms: usize) -> Result<(), Error> {
        self.terms = self
            .terms
            .checked_sub(terms)
            .ok_or_else(|| Error::new("The query expands to too many terms"))?;
        Ok(())
    }

    fn outcome(&self) -> Result<(), Error> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Allocates a set for about `expected` insertions. Returns `None` if the search has failed.
    fn set(&mut self, expected: usize, combine: Combine) -> Option<Set> {
        let end = self.index.docs.ids().end();
        // A set with a sixteenth of all documents has a score for each of them.
        let scores = if combine == Combine::Ignore {
            0
        } else {
            end.min(expected.saturating_mul(16))
        };
        if !self.may_double(size_of::<f64>() * scores / 2) {
            return None;
        }
        let set = Set::new(expected, end, combine);
        (self.spend(expected) && self.reserve(set.memory())).then_some(set)
    }

    fn try_set(&mut self, expected: usize, combine: Combine) -> Result<Set, Error> {
        let set = self.set(expected, combine);
        self.outcome()
            .map(|()| set.expect("a set unless the search has failed"))
    }

    /// Visits the matches that pass `INKEYS` and the caller's key filter.
    #[inline]
    fn each_match(
        &mut self,
        root: &mut Node<'a>,
        mut visit: impl FnMut(&mut Self, &Node<'a>, u32),
    ) {
        let keys = self.keys.take();
        let (mut listed, mut from) = (keys.as_ref().map(|keys| keys.iter()), 0);
        loop {
            let doc = match &mut listed {
                Some(keys) => keys
                    .copied()
                    .find(|doc| root.probe(*doc, self) == *doc)
                    .unwrap_or(END),
                None => root.seek(from, self),
            };
            if doc == END || !self.spend(1) {
                break;
            }
            if self
                .search
                .accept
                .is_none_or(|accept| accept(self.index.docs.name(doc)))
            {
                visit(self, root, doc);
            }
            from = doc + 1;
        }
        self.keys = keys;
    }

    /// Returns the total number of matches and the top hits.
    fn answer(&mut self, query: &Query) -> Result<(usize, Vec<Hit>), Error> {
        let expands = !self.search.verbatim;
        let plan = |run: &mut Self| {
            query
                .filter
                .as_ref()
                .map(|filter| run.plan(filter, expands))
                .transpose()
        };
        let Some(nearest) = &query.nearest else {
            let root = plan(self)?.unwrap_or_else(Node::nothing);
            return Ok(self.rank(root, self.scoring.prefers_near_terms()));
        };
        let is_scored = std::mem::replace(&mut self.is_scored, false);
        let filter = plan(self)?;
        let found = self.nearest(nearest, filter)?;
        self.keys = Some(found.iter().map(|(doc, _)| *doc).collect());
        self.distances[0] = found;
        // Evaluate the filter again to score only the K nearest documents.
        self.is_scored = is_scored;
        let scored = if is_scored { plan(self)? } else { None };
        let unscored = || Node::new(node::Op::Docs(self.index.docs.ids()), self.index.len());
        Ok(self.rank(scored.unwrap_or_else(unscored), false))
    }

    /// Counts the matches and selects the top hits. If `divides` is set, scores are divided by the
    /// distance between the matched terms.
    fn rank(&mut self, mut root: Node<'a>, divides: bool) -> (usize, Vec<Hit>) {
        let (index, Search { limit, order, .. }) = (self.index, *self.search);
        let mut total = 0;
        if limit == 0 {
            match root
                .count()
                .filter(|_| self.keys.is_none() && self.search.accept.is_none())
            {
                Some(count) => total = count,
                None => self.each_match(&mut root, |_, _, _| total += 1),
            }
            return (total, Vec::new());
        }
        let is_descending = matches!(
            order,
            Order::Field {
                ascending: false,
                ..
            } | Order::Distance {
                ascending: false,
                ..
            }
        );
        let mut best = Best::new(limit, !is_descending, Ticker::new(self.search));
        self.each_match(&mut root, |run, root, doc| {
            total += 1;
            let meta = index.docs.value(doc);
            let score = |run: &Run<'_>| run.scoring.total(root.score(doc, meta, run), meta);
            let mut hit = match order {
                Order::Score => Best::by_score(doc, score(run), meta.written),
                Order::Written => best.by_value(doc, None, meta.written),
                Order::Field { field, .. } => {
                    best.by_value(doc, index.sortable(DocId(doc), field), meta.written)
                }
                Order::Distance { at, .. } => best.by_value(
                    doc,
                    distance(&run.distances, doc, at).map(Sortable::Number),
                    meta.written,
                ),
            };
            // Term distance can only lower a score, so skip reading positions for a hit that
            // already misses the cutoff.
            if !best.admits(&hit) {
                return;
            }
            if run.is_scored {
                let undivided = if order == Order::Score {
                    hit.hit.score
                } else {
                    score(run)
                };
                hit.hit.score = if divides {
                    undivided / root.divisor(doc, run)
                } else {
                    undivided
                };
            }
            if order == Order::Score {
                hit = Best::by_score(doc, hit.hit.score, meta.written);
            }
            if best.admits(&hit) && run.may_double(best.full_bytes()) {
                best.push(hit);
            }
        });
        (total, best.finish())
    }
}
