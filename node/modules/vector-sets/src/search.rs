//! The search of `VSIM`, which runs in slices while other commands read and write its set.
//!
//! The elements that have changed meanwhile are compared again when the command replies, so the
//! result describes the set at that moment. If that leaves too few results, or the set or the target
//! was replaced, the search starts again and keeps spare results.

use holdfast_engine::task::Resumable;
use holdfast_engine::{Call, DataType, Engine};
use holdfast_vector::{Query, Scratch, Search};

use crate::code::{Code, Coding};
use crate::filter::Filter;
use crate::set::{SCRATCH, VectorSet};
use crate::similar::Options;
use crate::watch::Watch;

/// Default for `FILTER-EF`: the number of nodes that a filtered search visits per requested result.
pub const VISITS_PER_RESULT: usize = 100;

/// Visiting one node costs about as much as scanning this many.
const SCANNED_PER_VISIT: usize = 16;

/// The number of spare results in each attempt. A further attempt does not pause, so that a search
/// cannot starve.
const SPARE_RESULTS: [usize; 3] = [0, 512, 8192];

/// The node ids and distances of the results.
type Found = Vec<(u32, f32)>;

pub struct SetSearch {
    db: u16,
    key: Box<[u8]>,
    coding: Coding,
    code: Code<'static>,
    options: Options,
    attempt: usize,
    /// Whether the search begins after its command has paused.
    was_reset: bool,
    progress: Option<Progress>,
}

struct Progress {
    search: Search,
    scratch: Scratch,
    /// Set if other commands may have run since the search began.
    watch: Option<Watch>,
}

fn acceptor<'a>(options: &'a Options, set: &'a VectorSet) -> impl FnMut(u32) -> bool {
    let mut matcher = options.filter.as_ref().map(Filter::matcher);
    move |place| (matcher.as_mut()).is_none_or(|it| it.accepts(&set.at(place).attributes))
}

/// Keeps the buffers of a search for the next one, unless they are large: they would count as data.
fn recycle(scratch: Scratch) {
    const NODES_MAX: usize = 1 << 15;
    if scratch.capacity() <= NODES_MAX {
        SCRATCH.set(scratch);
    }
}

impl SetSearch {
    pub fn new(call: &Call<'_>, coding: Coding, code: Code<'static>, options: Options) -> Self {
        SetSearch {
            db: call.db,
            key: call.arg(1).into(),
            coding,
            code,
            options,
            attempt: 0,
            was_reset: false,
            progress: None,
        }
    }

    /// Returns the results and options, or `None` if the command has paused. `earlier` is the
    /// search for which it last paused.
    pub fn run(mut self, engine: &mut Engine, earlier: Option<Self>) -> Option<(Found, Options)> {
        if let Some(mut earlier) = earlier {
            if earlier.code == self.code
                && let Some(found) = earlier.finish(engine)
            {
                return Some((found, self.options));
            }
            self.attempt = earlier.attempt + 1;
        }
        if self.attempt < SPARE_RESULTS.len() {
            self = engine.run_resumable(self)?;
        } else {
            self.resume(engine, &mut || true);
        }
        let found = self.finish(engine).expect("nothing changes within a slice");
        Some((found, self.options))
    }

    /// Returns the set, unless it was deleted or replaced.
    fn set<'a>(&self, engine: &'a Engine) -> Option<&'a VectorSet> {
        let set = VectorSet::from_ref(engine.resident(self.db, &self.key)?.0)?;
        let watch = self.progress.as_ref().and_then(|it| it.watch.as_ref());
        (set.coding == self.coding && watch.is_none_or(|it| set.watches.contains(it)))
            .then_some(set)
    }

    fn finish(&mut self, engine: &Engine) -> Option<Found> {
        let set = self.set(engine)?;
        let mut it = self.progress.take()?;
        let changed = it.watch.map(|it| it.take_changed()).unwrap_or_default();
        let found = it.search.finish(
            (set.graph(), &mut it.scratch),
            &set.coding.node(&self.code, 0),
            acceptor(&self.options, set),
            (self.options.count.min(set.len()), &changed),
        );
        recycle(it.scratch);
        found
    }
}

impl Resumable for SetSearch {
    fn resume(&mut self, engine: &Engine, may_continue: &mut dyn FnMut() -> bool) -> bool {
        let Some(set) = self.set(engine) else {
            self.progress = None;
            return true;
        };
        let (options, wanted) = (&self.options, self.options.count.min(set.len()));
        let visits = match (&options.filter, options.filter_effort) {
            (None, _) => usize::MAX,
            (Some(_), Some(effort)) => effort,
            (Some(_), None) => wanted.saturating_mul(VISITS_PER_RESULT),
        };
        let spare = SPARE_RESULTS.get(self.attempt).copied().unwrap_or(0);
        let count = options.count.saturating_add(spare);
        let new = |width, most| Search::new(Query { count, width, most });
        let it = self.progress.get_or_insert_with(|| Progress {
            search: match options.is_exact {
                true => new(usize::MAX, usize::MAX),
                // The start node counts as the first visit.
                false => new(options.width, visits - 1),
            },
            scratch: SCRATCH.take(),
            watch: self.was_reset.then(|| set.watches.add()),
        });
        let (node, mut accept) = (set.coding.node(&self.code, 0), acceptor(options, set));
        while let Some(found) = (it.search).resume(
            (set.graph(), &mut it.scratch),
            &node,
            &mut accept,
            may_continue,
        ) {
            // Too few results mean that the search ran out of visits or reachable nodes. Fall back
            // to a scan if that costs no more than the visit budget.
            let is_costly = set.len() > visits.saturating_mul(SCANNED_PER_VISIT);
            if found >= wanted || it.search.is_scan() || is_costly {
                return true;
            }
            it.search = new(usize::MAX, usize::MAX);
        }
        it.watch.get_or_insert_with(|| set.watches.add());
        false
    }

    fn reset(&mut self) {
        self.was_reset = true;
        if let Some(progress) = self.progress.take() {
            recycle(progress.scratch);
        }
    }
}
