//! Spelling suggestions for query words that occur in no document.

use std::collections::{BTreeMap, BTreeSet};

use crate::pattern::{self, LONGEST, Likeness, Shape, Speller};
use crate::query::{Expr, Form};
use crate::run::NO_MEMORY;
use crate::schema::Mask;
use crate::store::END;
use crate::{Error, Index, Query};

/// Maximum number of unknown words in a query. Each may be compared with the entire dictionary.
const UNKNOWN_WORDS_MAX: usize = 256;

/// Maximum total number of suggestions for a query.
const SUGGESTIONS_MAX: usize = 100_000;

/// Number of words that are handled between two polls of the timeout.
const POLL_WORDS: usize = 64;

/// A query word that occurs in no document.
#[derive(Clone, Debug, PartialEq)]
pub struct Misspelled {
    pub word: Vec<u8>,
    /// Suggested words, each with the fraction of documents that contain it, most frequent first.
    pub suggestions: Vec<(f64, Vec<u8>)>,
}

impl Index {
    /// Returns the query words that occur in no document, each with suggestions within `distance`
    /// edits. Words in `include` may also be suggested, and words in `exclude` count as correct.
    /// `timed_out` is polled regularly. The suggestions and their reply may take `room` bytes.
    pub fn spellcheck(
        &self,
        query: &Query,
        distance: usize,
        include: &[&[u8]],
        exclude: &[&[u8]],
        mut room: usize,
        timed_out: &dyn Fn() -> bool,
    ) -> Result<Vec<Misspelled>, Error> {
        let mut handled = 0;
        let mut poll = |bytes: usize| -> Result<(), Error> {
            room = room
                .checked_sub(bytes)
                .ok_or_else(|| Error::new(NO_MEMORY))?;
            handled += 1;
            match handled % POLL_WORDS == 1 && timed_out() {
                true => Err(Error::new("Timeout limit was reached")),
                false => Ok(()),
            }
        };
        let mut lower = |word: &[u8]| poll(0).map(|()| self.schema.language.lower(word));
        let exclude: BTreeSet<_> = exclude
            .iter()
            .map(|word| lower(word))
            .collect::<Result<_, _>>()?;
        let include = include.iter().map(|word| Ok((lower(word)?, *word)));
        let include: Vec<_> = include.collect::<Result<_, Error>>()?;
        let mut pending: Vec<&Expr> = query.filter.iter().collect();
        let (mut misspelled, mut suggested) = (Vec::new(), 0);
        while let Some(expr) = pending.pop() {
            pending.extend(expr.children().iter().rev());
            if let Form::Word { word, .. } = &expr.form
                && self.text.words.find(word).is_none()
                && !exclude.contains(word)
            {
                if misspelled.len() == UNKNOWN_WORDS_MAX {
                    return Err(Error(format!(
                        "The query has more than {UNKNOWN_WORDS_MAX} unknown words"
                    )));
                }
                let is_short = word.len() <= LONGEST;
                let suggestions = if is_short {
                    self.suggest(word, expr.fields, distance, &include, &mut poll)?
                } else {
                    Vec::new()
                };
                suggested += suggestions.len();
                if suggested > SUGGESTIONS_MAX {
                    return Err(Error(format!(
                        "There are more than {SUGGESTIONS_MAX} suggestions"
                    )));
                }
                misspelled.push(Misspelled {
                    word: word.clone(),
                    suggestions,
                });
            }
        }
        Ok(misspelled)
    }

    /// Returns the suggestions for one word. `include` holds pairs of lowercase and original
    /// spellings. `poll` receives the memory that a step takes.
    fn suggest(
        &self,
        word: &[u8],
        fields: Mask,
        distance: usize,
        include: &[(Vec<u8>, &[u8])],
        poll: &mut impl FnMut(usize) -> Result<(), Error>,
    ) -> Result<Vec<(f64, Vec<u8>)>, Error> {
        let words = &self.text.words;
        let share = |id: u32| {
            let postings = words.postings(id);
            let is_in_fields = postings.cursor().advance_in(0, fields) != END;
            is_in_fields.then(|| postings.len() as f64 / self.len() as f64)
        };
        let size = |word: &[u8]| 128 + 4 * word.len();
        let mut found = BTreeMap::new();
        let edits = u8::try_from(distance).unwrap_or(u8::MAX);
        let mut speller = Speller::new(word, edits.into());
        for (lowered, written) in include {
            poll(0)?;
            if matches!(speller.compare(lowered), Likeness::Similar) {
                poll(size(written))?;
                found.insert(*written, 0.0);
            }
        }
        pattern::search(words, Shape::Fuzzy(edits), word, |_, id: Option<u32>| {
            let entry = id.and_then(|id| Some((words.name(id), share(id)?)));
            found.extend(entry);
            poll(entry.map_or(0, |it| size(it.0)))
        })?;
        let mut suggestions: Vec<_> = found
            .into_iter()
            .map(|(word, share)| (share, word.to_vec()))
            .collect();
        suggestions.sort_by(|a, b| b.0.total_cmp(&a.0));
        Ok(suggestions)
    }
}
