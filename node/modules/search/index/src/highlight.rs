//! `HIGHLIGHT` and `SUMMARIZE`: finds a query's terms in a text, wraps them in tags, and extracts
//! the surrounding fragments.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::chinese::begins_word;
use crate::phonetic::sound;
use crate::run::{NO_MEMORY, Run, UNCHECKED_BYTES};
use crate::words::{is_space, normalize, separator, separator_end};
use crate::{Error, Index, Kind, Language, Query, Schema, Scratch, Search};

/// Assumed word length in bytes, for converting lengths that are given in words.
const WORD: usize = 6;

/// Maximum distance in words between consecutive matches of one fragment.
const MATCH_GAP_MAX: usize = 8;

/// The options of `SUMMARIZE`.
#[derive(Clone, Copy, Debug)]
pub struct Summary<'a> {
    /// `FRAGS`: the number of fragments. Defaults to 3.
    pub fragments: usize,
    /// `LEN`: the fragment length in words. Defaults to 20.
    pub len: usize,
    /// `SEPARATOR`: appended to each fragment. Defaults to `... `.
    pub separator: &'a [u8],
}

/// An opening and a closing tag.
type Tags<'a> = (&'a [u8], &'a [u8]);

/// Finds and marks the terms of one query in document text.
pub struct Highlighter {
    schema: Schema,
    language: Language,
    /// The matching words, each with a rarity score that is higher for rarer words.
    words: BTreeMap<Vec<u8>, u32>,
    stems: BTreeMap<Vec<u8>, u32>,
}

/// An occurrence of a query term in a text.
struct Match<'a> {
    bytes: Range<usize>,
    /// The word position, not counting stop words.
    position: usize,
    term: &'a [u8],
    rarity: u32,
}

impl Index {
    /// Builds a highlighter for the terms that `query` matches.
    pub fn highlighter(&self, query: &Query, search: &Search<'_>) -> Result<Highlighter, Error> {
        let (mut words, mut stems) = (BTreeMap::new(), BTreeMap::new());
        const ENTRY_BYTES: usize = 64;
        let room = search.room.map_or(usize::MAX, |room| room() as usize);
        let (room, mut bytes) = (room.max(UNCHECKED_BYTES), 0);
        if let Some(filter) = &query.filter {
            Run::new(self, search, &mut Scratch::default()).visit_tokens(
                filter,
                !search.verbatim,
                &mut |token| {
                    let rarity = (1 + (self.len() + 1) / self.text.postings(token).len()).ilog2();
                    let terms = if token.is_stem() {
                        &mut stems
                    } else {
                        &mut words
                    };
                    let name = self.text.name(token);
                    bytes += ENTRY_BYTES + name.len();
                    if bytes <= room {
                        terms.insert(name.to_vec(), rarity);
                    }
                },
            )?;
        }
        if bytes > room {
            return Err(Error::new(NO_MEMORY));
        }
        let language = search.language.unwrap_or(self.schema.language);
        Ok(Highlighter {
            schema: self.schema.clone(),
            language,
            words,
            stems,
        })
    }
}

impl Highlighter {
    /// Returns the byte ranges of the query's terms in the text of a field.
    pub fn matches(&self, field: usize, text: &[u8]) -> impl Iterator<Item = Range<usize>> {
        self.find(field, text).map(|found| found.bytes)
    }

    fn find(&self, field: usize, text: &[u8]) -> impl Iterator<Item = Match<'_>> {
        let field = self
            .schema
            .fields
            .get(field)
            .filter(|field| !field.no_index);
        let (text, no_stem) = match field.map(|field| &field.kind) {
            Some(Kind::Text { no_stem, .. }) => (text, *no_stem),
            _ => (&[][..], true),
        };
        let (mut buffer, mut position) = (Vec::new(), 0);
        let words = self.language.split(text, &self.schema);
        words.filter_map(move |bytes| {
            let word = normalize(&text[bytes.clone()], self.schema.language, &mut buffer);
            if word.is_empty() || self.schema.is_stopword(word) {
                return None;
            }
            position += 1;
            let by_stem = || {
                let can_match = !no_stem && !self.stems.is_empty();
                can_match.then(|| self.stems.get_key_value(&*self.language.stem(word)))?
            };
            let by_sound = || {
                self.stems
                    .get_key_value(&field?.phonetic.and_then(|_| sound(word))?)
            };
            let found = self.words.get_key_value(word);
            let (term, &rarity) = found.or_else(by_stem).or_else(by_sound)?;
            Some(Match {
                bytes,
                position,
                term,
                rarity,
            })
        })
    }

    /// Renders a field's text, applying `HIGHLIGHT` if `tags` is given and `SUMMARIZE` if `summary`
    /// is given.
    pub fn render(
        &self,
        field: usize,
        text: &[u8],
        tags: Option<Tags<'_>>,
        summary: Option<&Summary<'_>>,
    ) -> Vec<u8> {
        let matches: Vec<_> = self.find(field, text).collect();
        match summary {
            Some(summary) if !matches.is_empty() => {
                summarize(text, &matches, tags.unwrap_or_default(), summary)
            }
            Some(summary) if tags.is_none() => beginning(text, summary),
            _ => mark(text, 0..text.len(), &matches, tags.unwrap_or_default()),
        }
    }
}

/// Returns the range `part` of `text` with each match wrapped in the tags.
fn mark(
    text: &[u8],
    mut part: Range<usize>,
    matches: &[Match<'_>],
    (open, close): Tags<'_>,
) -> Vec<u8> {
    let mut marked = Vec::with_capacity(part.len());
    for Match { bytes, .. } in matches {
        for piece in [
            &text[part.start..bytes.start],
            open,
            &text[bytes.clone()],
            close,
        ] {
            marked.extend_from_slice(piece);
        }
        part.start = bytes.end;
    }
    marked.extend_from_slice(&text[part]);
    marked
}

/// Collapses each run of whitespace into a single space.
fn squeeze(mut text: Vec<u8>) -> Vec<u8> {
    text.iter_mut()
        .filter(|byte| is_space(**byte))
        .for_each(|byte| *byte = b' ');
    text.dedup_by(|a, b| *a == b' ' && *b == b' ');
    text
}

/// Returns the start of the text, which serves as the summary if there are no matches.
fn beginning(text: &[u8], summary: &Summary<'_>) -> Vec<u8> {
    let len = summary
        .len
        .saturating_mul(summary.fragments)
        .saturating_add(1)
        .saturating_mul(WORD);
    let is_end = |at: &usize| separator_end(text, at - 1) == Some(*at) || begins_word(&text[*at..]);
    let end = match len < text.len() {
        true => (1..=len).rev().find(is_end).unwrap_or(0),
        false => text.len(),
    };
    squeeze(text[..end].to_vec()).trim_ascii_end().to_vec()
}

/// Selects the fragments with the most and rarest terms, and joins them in text order.
fn summarize(text: &[u8], matches: &[Match<'_>], tags: Tags<'_>, summary: &Summary<'_>) -> Vec<u8> {
    let mut fragments: Vec<_> = matches
        .chunk_by(|a, b| b.position - a.position <= MATCH_GAP_MAX)
        .collect();
    fragments.sort_by_cached_key(|fragment| {
        let terms: BTreeMap<_, _> = fragment
            .iter()
            .map(|found| (found.term, u64::from(found.rarity)))
            .collect();
        std::cmp::Reverse(terms.values().sum::<u64>())
    });
    fragments.truncate(summary.fragments);
    fragments.sort_by_key(|fragment| fragment[0].position);

    let span =
        |fragment: &[Match<'_>]| fragment[0].bytes.start..fragment[fragment.len() - 1].bytes.end;
    let mut summarized = Vec::new();
    for (at, fragment) in fragments.iter().enumerate() {
        let between =
            fragment[fragment.len() - 1].position - fragment[0].position + 1 - fragment.len();
        let context = (summary.len.saturating_sub(between) / 2).saturating_mul(WORD);
        let start = at
            .checked_sub(1)
            .map_or(0, |before| span(fragments[before]).end);
        let end = fragments
            .get(at + 1)
            .map_or(text.len(), |after| span(after).start);
        let has_room = summary.len > between;
        let part = if has_room {
            widen(text, span(fragment), context, start..end)
        } else {
            span(fragment)
        };
        summarized.extend(squeeze(mark(text, part, fragment, tags)));
        summarized.extend_from_slice(summary.separator);
    }
    summarized
}

/// Extends `part` by whole words, up to `context` bytes on each side. As in RediSearch, a word that
/// touches the bounds is omitted, and the separator after `part` is kept if no word follows it.
fn widen(text: &[u8], part: Range<usize>, context: usize, bounds: Range<usize>) -> Range<usize> {
    let is_word = |at: usize| separator_end(text, at).is_none();
    let mut starts = part.start.saturating_sub(context).max(bounds.start) + 1..part.start;
    let ends = part.end + 2
        ..=part
            .end
            .saturating_add(context)
            .min(bounds.end)
            .min(text.len() - 1);
    let is_chinese = |at: usize| begins_word(&text[at..]);
    let start = starts.find(|at| is_word(*at) && !is_word(at - 1) || is_chinese(*at));
    let end = (ends.rev()).find(|at| (!is_word(*at) || is_chinese(*at)) && is_word(at - 1));
    let separator = separator(&text[part.end..]).unwrap_or(0);
    start.unwrap_or(part.start)..end.unwrap_or(part.end + separator)
}
