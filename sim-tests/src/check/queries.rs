//! Checks search queries: a result must be consistent with some state of the documents between the
//! call and the reply.
//!
//! Each document has a single writer, which stops writing it after an unanswered write. Its states
//! are therefore totally ordered, and only the last one may never take effect. Once a query has
//! observed a state, no later query may observe an earlier one.

use super::oracle::Broken;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Number of distinct tags.
pub const COLOURS: u64 = 3;
/// Exclusive upper bound on the integer vector coordinates.
pub const PLACES: u64 = 128;

/// Returns the tag of a document version.
pub fn colour_of(version: u64) -> u64 {
    version % COLOURS
}

/// Returns the one-dimensional vector of a document version.
pub fn place_of(version: u64) -> u64 {
    version * 37 % PLACES
}

/// The selection criteria of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    All,
    Colour(u64),
    /// An inclusive range of versions.
    Versions(u64, u64),
    Nearest {
        count: usize,
        to: u64,
    },
}

impl Query {
    fn matches(self, version: u64) -> bool {
        match self {
            Query::All | Query::Nearest { .. } => true,
            Query::Colour(colour) => colour_of(version) == colour,
            Query::Versions(from, to) => (from..=to).contains(&version),
        }
    }

    fn distance(self, version: u64) -> Option<u64> {
        match self {
            Query::Nearest { to, .. } => Some(place_of(version).abs_diff(to).pow(2)),
            _ => None,
        }
    }
}

/// A document in a query result, with the attributes that the result reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hit {
    pub key: String,
    pub version: Option<u64>,
    pub distance: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Hits(Vec<Hit>),
    Count(usize),
}

/// The interval from a query's call to its reply, in µs.
pub type Span = RangeInclusive<u64>;

#[derive(Clone, Copy)]
struct State {
    /// `None` if the key does not exist.
    version: Option<u64>,
    /// Bounds on when the state took effect. The upper bound may be [`OPEN`].
    earliest_us: u64,
    latest_us: u64,
}

const OPEN: u64 = u64::MAX;

/// A state and the interval during which the document may have been in it.
#[derive(Debug)]
struct Possible {
    number: usize,
    version: Option<u64>,
    during: Span,
}

fn possible(states: &[State], span: &Span) -> Vec<Possible> {
    let each = states.iter().enumerate().map(|(number, state)| {
        let until_us = states.get(number + 1).map_or(OPEN, |next| next.latest_us);
        Possible {
            number,
            version: state.version,
            during: state.earliest_us.max(*span.start())..=until_us.min(*span.end()),
        }
    });
    each.filter(|it| !it.during.is_empty()).collect()
}

/// The known history of all documents. Writes and query results must be reported as they happen.
#[derive(Default)]
pub struct Documents {
    states: BTreeMap<String, Vec<State>>,
    /// Documents that are no longer checked.
    given_up: BTreeSet<String>,
}

impl Documents {
    /// Records that a write was sent. It takes effect no earlier than `earliest_us`, and possibly
    /// never.
    pub fn begin(&mut self, key: &str, version: Option<u64>, earliest_us: u64) {
        let absent = State {
            version: None,
            earliest_us: 0,
            latest_us: 0,
        };
        let states = self.states.entry(key.into());
        states.or_insert_with(|| vec![absent]).push(State {
            version,
            earliest_us,
            latest_us: OPEN,
        });
    }

    /// Records that the last write was acknowledged, and so took effect no later than `latest_us`.
    pub fn confirm(&mut self, key: &str, latest_us: u64) {
        if let Some(last) = self.states.get_mut(key).and_then(|it| it.last_mut()) {
            last.latest_us = last.latest_us.min(latest_us);
        }
    }

    /// Records that the last write was rejected.
    ///
    /// # Errors
    ///
    /// Fails if a query has already observed the write.
    pub fn withdraw(&mut self, key: &str) -> Result<(), Broken> {
        match self.states.get_mut(key).and_then(Vec::pop) {
            Some(last) if last.latest_us != OPEN => {
                Err(format!("a query has shown a refused write of {key}"))
            }
            _ => Ok(()),
        }
    }

    /// Stops checking the documents that match `is_lost`.
    pub fn give_up(&mut self, is_lost: impl Fn(&str) -> bool) {
        let lost = self.states.extract_if(.., |key, _| is_lost(key));
        self.given_up.extend(lost.map(|(key, _)| key));
    }

    /// Checks a query result that has just arrived. If `is_atomic` is set, it must reflect all
    /// documents at a single instant.
    ///
    /// # Errors
    ///
    /// Returns a description of the violation.
    pub fn judge(
        &mut self,
        query: Query,
        answer: &Answer,
        span: &Span,
        is_atomic: bool,
    ) -> Result<(), Broken> {
        match answer {
            Answer::Hits(hits) => self.check_hits(query, hits, span, is_atomic),
            Answer::Count(count) => self.check_count(query, *count, span),
        }
    }

    fn check_count(&self, query: Query, count: usize, span: &Span) -> Result<(), Broken> {
        let (mut least, mut most) = (0, self.given_up.len());
        let matches = |it: &Possible| it.version.is_some_and(|version| query.matches(version));
        for states in self.states.values() {
            let possible = possible(states, span);
            least += usize::from(possible.iter().all(matches));
            most += usize::from(possible.iter().any(matches));
        }
        match (least..=most).contains(&count) {
            true => Ok(()),
            false => Err(format!("it counts {count}, not {least} to {most}")),
        }
    }

    fn check_hits(
        &mut self,
        query: Query,
        hits: &[Hit],
        span: &Span,
        is_atomic: bool,
    ) -> Result<(), Broken> {
        let mut by_key = BTreeMap::new();
        for hit in hits {
            if !self.states.contains_key(&hit.key) && !self.given_up.contains(&hit.key) {
                return Err(format!("nobody has written {}", hit.key));
            }
            if by_key.insert(&hit.key, hit).is_some() {
                return Err(format!("it has {} twice", hit.key));
            }
        }
        // If a nearest-neighbor result has as many hits as requested, it may omit documents that
        // are at least as far away as its farthest hit.
        let farthest = match query {
            Query::Nearest { count, .. } if hits.len() > count => {
                return Err(format!("it has {} neighbours", hits.len()));
            }
            Query::Nearest { count, .. } if hits.len() == count => {
                hits.iter().filter_map(|hit| hit.distance).max()
            }
            _ => None,
        };
        let mut explained = Vec::new();
        for (key, states) in &mut self.states {
            let hit = by_key.get(key).copied();
            let (agreeing, others): (Vec<_>, Vec<_>) = possible(states, span)
                .into_iter()
                .partition(|it| agrees(query, it.version, hit, farthest));
            let Some(first) = agreeing.first() else {
                let versions: Vec<_> = others.iter().map(|it| it.version).collect();
                return Err(format!("it has {hit:?} for {key}, which was {versions:?}"));
            };
            let shown = &mut states[first.number];
            shown.latest_us = shown.latest_us.min(*span.end());
            explained.push(agreeing);
        }
        match !is_atomic || have_common_time(&explained) {
            true => Ok(()),
            false => Err("the documents were never in these states at once".into()),
        }
    }
}

/// Returns whether `hit`, or its absence, is correct for a document at `version`.
fn agrees(query: Query, version: Option<u64>, hit: Option<&Hit>, farthest: Option<u64>) -> bool {
    match (version.filter(|it| query.matches(*it)), hit) {
        (None, hit) => hit.is_none(),
        (Some(version), None) => farthest.is_some() && query.distance(version) >= farthest,
        (Some(version), Some(hit)) => {
            hit.version.is_none_or(|it| it == version) && hit.distance == query.distance(version)
        }
    }
}

/// Returns whether there is an instant at which every document may have been in one of its given
/// states.
fn have_common_time(documents: &[Vec<Possible>]) -> bool {
    let starts = documents.iter().flatten().map(|it| *it.during.start());
    let starts: BTreeSet<u64> = starts.collect();
    let suits_all = |at_us: &u64| {
        let suits = |states: &Vec<Possible>| states.iter().any(|it| it.during.contains(at_us));
        documents.iter().all(suits)
    };
    documents.is_empty() || starts.iter().any(suits_all)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a history of acknowledged writes, each lasting 10 µs from its start time.
    fn written(writes: &[(&str, Option<u64>, u64)]) -> Documents {
        let mut documents = Documents::default();
        for (key, version, at_us) in writes {
            documents.begin(key, *version, *at_us);
            documents.confirm(key, at_us + 10);
        }
        documents
    }

    fn hits(query: Query, found: &[(&str, u64)]) -> Answer {
        let hit = |(key, version): &(&str, u64)| Hit {
            key: (*key).into(),
            version: Some(*version),
            distance: query.distance(*version),
        };
        Answer::Hits(found.iter().map(hit).collect())
    }

    fn accepts(documents: &mut Documents, query: Query, found: &[(&str, u64)], span: Span) -> bool {
        let answer = hits(query, found);
        documents.judge(query, &answer, &span, true).is_ok()
    }

    #[test]
    fn an_answer_has_each_match_once_and_nothing_else() {
        let it = &mut written(&[("a", Some(1), 0), ("b", Some(2), 0), ("a", Some(4), 20)]);
        let query = Query::Colour(1);
        assert!(accepts(it, query, &[("a", 4)], 40..=50));
        let wrong: [&[(&str, u64)]; 5] = [
            &[],
            &[("a", 1)],
            &[("a", 4), ("a", 4)],
            &[("a", 4), ("b", 2)],
            &[("a", 4), ("c", 7)],
        ];
        for found in wrong {
            assert!(!accepts(it, query, found, 40..=50), "{found:?}");
        }
        it.give_up(|key| key == "a");
        assert!(accepts(it, query, &[], 40..=50));
    }

    #[test]
    fn observed_write_cannot_be_undone() {
        let it = &mut written(&[("a", Some(1), 0)]);
        it.begin("a", Some(2), 20);
        assert!(accepts(it, Query::All, &[("a", 1)], 30..=40));
        assert!(accepts(it, Query::Colour(1), &[], 50..=60));
        assert!(accepts(it, Query::All, &[("a", 1)], 55..=70));
        assert!(!accepts(it, Query::All, &[("a", 1)], 80..=90));
        assert!(it.withdraw("a").is_err());
    }

    #[test]
    fn only_atomic_results_must_reflect_one_instant() {
        let writes = [("a", Some(1), 20), ("b", Some(2), 40)];
        let answer = hits(Query::All, &[("b", 2)]);
        let judge = |is_atomic| written(&writes).judge(Query::All, &answer, &(0..=60), is_atomic);
        assert!(judge(false).is_ok() && judge(true).is_err());
    }

    #[test]
    fn no_nearer_document_is_left_out() {
        let it = &mut written(&[("a", Some(1), 0), ("b", Some(2), 0)]);
        let to = place_of(1);
        let nearest = |count| Query::Nearest { count, to };
        assert!(accepts(it, nearest(1), &[("a", 1)], 20..=30));
        assert!(!accepts(it, nearest(1), &[("b", 2)], 20..=30));
        assert!(!accepts(it, nearest(1), &[("a", 1), ("b", 2)], 20..=30));
        assert!(!accepts(it, nearest(2), &[("a", 1)], 20..=30));
    }

    #[test]
    fn count_may_include_concurrent_changes() {
        let mut it = written(&[("a", Some(1), 0), ("b", Some(2), 0), ("b", None, 25)]);
        let judge = |count| it.judge(Query::All, &Answer::Count(count), &(20..=30), true);
        let accepted = [0, 1, 2, 3].map(judge).map(|it| it.is_ok());
        assert_eq!(accepted, [false, true, true, false]);
    }
}
