//! Label filters that select the series for `TS.MRANGE` and related commands, and the choice of
//! labels to return.

use holdfast_engine::{Call, CmdError, DataType, Engine};

use crate::args::find;
use crate::series::{Series, term};

const MALFORMED: CmdError = CmdError::Static("ERR TSDB: failed parsing labels");

/// A predicate on one label. Value lists are sorted.
enum Asked<'a> {
    /// `l=v`, `l=(v,w)`
    Is(Vec<&'a [u8]>),
    /// `l!=v`, `l!=(v,w)`. Also matches series without the label.
    IsNot(Vec<&'a [u8]>),
    /// `l!=`: the label is present.
    Exists,
    /// `l=`: the label is absent.
    Lacks,
}

struct Condition<'a> {
    label: &'a [u8],
    asked: Asked<'a>,
}

impl<'a> Condition<'a> {
    fn parse(text: &'a [u8]) -> Option<Condition<'a>> {
        let at = text.iter().position(|it| *it == b'=')?;
        let (label, values) = (&text[..at], &text[at + 1..]);
        let (label, is_not) = match label.strip_suffix(b"!") {
            Some(label) => (label, true),
            None => (label, false),
        };
        let values = match values {
            [b'(', b')'] => Some(Vec::new()),
            [b'(', list @ .., b')'] => Some(list.split(|it| *it == b',').collect()),
            [b'(', ..] => return None,
            [] => None,
            value => Some(vec![value]),
        };
        if label.is_empty() || values.iter().flatten().any(|it: &&[u8]| it.is_empty()) {
            return None;
        }
        let values = values.map(|mut values| {
            values.sort_unstable();
            values.dedup();
            values
        });
        let asked = match (values, is_not) {
            (Some(values), false) => Asked::Is(values),
            (Some(values), true) => Asked::IsNot(values),
            (None, false) => Asked::Lacks,
            (None, true) => Asked::Exists,
        };
        Some(Condition { label, asked })
    }

    fn is_met(&self, series: &Series) -> bool {
        // A series may have the same label more than once.
        let labels = series.settings.labels.iter();
        let mut found = labels.filter(|(name, _)| **name == *self.label);
        match &self.asked {
            Asked::Is(values) => found.any(|(_, value)| values.binary_search(&&**value).is_ok()),
            Asked::IsNot(values) => {
                !found.any(|(_, value)| values.binary_search(&&**value).is_ok())
            }
            Asked::Exists => found.next().is_some(),
            Asked::Lacks => found.next().is_none(),
        }
    }
}

/// Returns the sorted keys of all series that satisfy the conditions.
pub fn select(
    engine: &Engine,
    call: &Call<'_>,
    conditions: &[&[u8]],
) -> Result<Vec<Box<[u8]>>, CmdError> {
    let conditions = conditions.iter().map(|text| Condition::parse(text));
    let conditions: Vec<_> = conditions.collect::<Option<_>>().ok_or(MALFORMED)?;
    // Look up only the most selective equality condition in the label index, then check the others
    // on each candidate.
    let mut rarest: Option<(usize, Vec<Vec<u8>>)> = None;
    for condition in &conditions {
        let Asked::Is(values) = &condition.asked else {
            continue;
        };
        call.check_room(values.len() * (condition.label.len() + 64))?;
        let terms: Vec<_> = values.iter().map(|it| term(condition.label, it)).collect();
        let max = rarest.as_ref().map_or(usize::MAX, |(count, _)| *count);
        let count = terms
            .iter()
            .map(|term| engine.count_with(call.db, term, max));
        let count = count.fold(0, usize::saturating_add);
        if rarest.is_none() || count < max {
            rarest = Some((count, terms));
        }
    }
    let Some((_, terms)) = rarest else {
        return Err(CmdError::Static(
            "ERR TSDB: please provide at least one matcher",
        ));
    };
    /// The memory per series of the key list, and of the groups that a query builds from it.
    const SERIES_BYTES: usize = 192;
    let (mut keys, mut bytes, room) = (Vec::new(), 0, call.room());
    for term in &terms {
        engine.each_with(call, term, &mut |key, value| {
            let series = Series::from_ref(value).filter(|_| engine.serves(key));
            if series.is_some_and(|it| conditions.iter().all(|condition| condition.is_met(it))) {
                bytes += 2 * key.len() + SERIES_BYTES;
                if bytes <= room {
                    keys.push(key.into());
                }
            }
        });
    }
    if bytes > room {
        return Err(CmdError::NO_MEMORY);
    }
    keys.sort_unstable();
    keys.dedup();
    Ok(keys)
}

/// Which labels of a series to include in a reply.
pub enum Shown<'a> {
    None,
    All,
    These(Vec<&'a [u8]>),
}

/// Keywords that terminate the `SELECTED_LABELS` list.
const ENDS: [&str; 10] = [
    "WITHLABELS",
    "EXCLUDEEMPTY",
    "AGGREGATION",
    "LIMIT",
    "GROUPBY",
    "REDUCE",
    "FILTER",
    "FILTER_BY_VALUE",
    "FILTER_BY_TS",
    "COUNT",
];
const LABELS_MAX: usize = 50;

impl<'a> Shown<'a> {
    pub fn parse(words: &[&'a [u8]]) -> Result<Shown<'a>, CmdError> {
        let all = find(words, "WITHLABELS").is_some();
        let Some(at) = find(words, "SELECTED_LABELS") else {
            return Ok(if all { Shown::All } else { Shown::None });
        };
        if all {
            return Err(CmdError::Static(
                "ERR TSDB: cannot accept WITHLABELS and SELECT_LABELS together",
            ));
        }
        let is_end = |word: &&[u8]| {
            ENDS.iter()
                .any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
        };
        let rest = words[at + 1..].iter().copied();
        let labels: Vec<_> = rest.take_while(|word| !is_end(word)).collect();
        match labels.len() {
            0 => Err(CmdError::Static(
                "ERR TSDB: SELECT_LABELS should have at least 1 parameter",
            )),
            len if len > LABELS_MAX => Err(CmdError::Static(
                "ERR TSDB: reached max size for SELECT_LABELS",
            )),
            _ => Ok(Shown::These(labels)),
        }
    }
}
