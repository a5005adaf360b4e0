//! Term patterns (prefix, suffix, infix, wildcard and fuzzy) and their expansion against a
//! dictionary.

use std::ops::Range;

use memchr::memmem::Finder;

use crate::Error;
use crate::store::Terms;

/// Maximum length in bytes of a wildcard pattern or fuzzy word. Matching costs the pattern length
/// times the term length.
pub(crate) const LONGEST: usize = 1024;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Shape {
    Prefix,
    Suffix,
    Infix,
    /// `?` matches one character and `*` any number of characters, unless escaped with a backslash.
    Wildcard,
    /// Matches terms within this Levenshtein distance.
    Fuzzy(u8),
}

/// Callback for each compared term. Receives the cost of the comparison in steps, and the term's id
/// if it matches. An error aborts the search.
pub(crate) trait Visit: FnMut(usize, Option<u32>) -> Result<(), Error> {}

impl<F: FnMut(usize, Option<u32>) -> Result<(), Error>> Visit for F {}

/// Compares the pattern with each candidate term in the dictionary and reports the outcome to
/// `visit`.
pub(crate) fn search<T: Default>(
    terms: &Terms<T>,
    shape: Shape,
    text: &[u8],
    mut visit: impl Visit,
) -> Result<(), Error> {
    let fixed = match shape {
        Shape::Fuzzy(edits) => return search_similar(terms, text, edits.into(), visit),
        Shape::Prefix => text,
        Shape::Wildcard => text
            .split(|byte| b"*?\\".contains(byte))
            .next()
            .unwrap_or(text),
        Shape::Suffix | Shape::Infix => b"",
    };
    let finder = (shape == Shape::Infix).then(|| Finder::new(text));
    let compare = |(id, term): (u32, &[u8])| {
        let mut steps = 1 + term.len() / 16;
        let matches = match (shape, &finder) {
            (_, Some(finder)) => finder.find(term).is_some(),
            (Shape::Suffix, _) => term.ends_with(text),
            (Shape::Wildcard, _) => fits(text, term, &mut steps),
            _ => true,
        };
        visit(steps, matches.then_some(id))
    };
    if fixed.is_empty() {
        return terms.unordered().try_for_each(compare);
    }
    terms
        .after(|term| term < fixed)
        .take_while(|(_, term)| term.starts_with(fixed))
        .try_for_each(compare)
}

/// Splits UTF-8 text into the byte sequences of its characters.
fn letters(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.chunk_by(|_, next| next & 0xc0 == 0x80)
}

/// Packs the bytes of a character into an integer.
fn code(letter: &[u8]) -> u32 {
    letter
        .iter()
        .fold(0, |code, byte| code << 8 | u32::from(*byte))
}

/// Returns whether `term` matches a wildcard pattern. On a mismatch, backtracks only to the most
/// recent `*`.
fn fits(mut pattern: &[u8], mut term: &[u8], steps: &mut usize) -> bool {
    let skip = |term: &'_ [u8]| letters(term).next().map_or(0, <[u8]>::len);
    let mut star: Option<(&[u8], &[u8])> = None;
    loop {
        *steps += 1;
        (pattern, term) = match (pattern, term) {
            ([], []) | ([b'*'], _) => return true,
            ([b'*', rest @ ..], _) => *star.insert((rest, term)),
            ([b'?', rest @ ..], [_, ..]) => (rest, &term[skip(term)..]),
            ([b'\\', own, rest @ ..], [byte, later @ ..]) if own == byte => (rest, later),
            ([own, rest @ ..], [byte, later @ ..])
                if own == byte && (*own != b'\\' || rest.is_empty()) =>
            {
                (rest, later)
            }
            _ => match star {
                Some((rest, from @ [_, ..])) => *star.insert((rest, &from[skip(from)..])),
                _ => return false,
            },
        };
    }
}

/// Computes Levenshtein distances from a fixed word. Keeps the matrix rows of the previous term,
/// because consecutive terms often share a prefix.
pub(crate) struct Speller {
    word: Vec<u32>,
    edits: usize,
    /// The characters of the previous term whose rows have been computed.
    known: Vec<u32>,
    /// The distance matrix: one row per prefix of the term, one column per prefix of the word.
    rows: Vec<usize>,
}

pub(crate) enum Likeness {
    Similar,
    Different,
    /// The term's prefix, up to and including the character at this byte range, already exceeds the
    /// edit limit. No term with that prefix can match.
    Hopeless(Range<usize>),
}

impl Speller {
    pub(crate) fn new(word: &[u8], edits: usize) -> Speller {
        let word: Vec<_> = letters(word).map(code).collect();
        Speller {
            rows: (0..=word.len()).collect(),
            word,
            edits,
            known: Vec::new(),
        }
    }

    pub(crate) fn compare(&mut self, term: &[u8]) -> Likeness {
        let width = self.word.len() + 1;
        let shared = letters(term)
            .zip(&self.known)
            .take_while(|(own, known)| code(own) == **known)
            .count();
        self.known.truncate(shared);
        self.rows.truncate((shared + 1) * width);
        for letter in letters(term).skip(shared).map(code) {
            let above = self.rows.len() - width;
            self.known.push(letter);
            self.rows.push(self.known.len());
            for (at, own) in self.word.iter().enumerate() {
                let replaced = self.rows[above + at] + usize::from(*own != letter);
                self.rows.push(
                    replaced.min(self.rows[above + at + 1].min(self.rows[above + width + at]) + 1),
                );
            }
            if self.rows[above + width..]
                .iter()
                .all(|distance| *distance > self.edits)
            {
                let end = |count| letters(term).take(count).map(<[u8]>::len).sum();
                return Likeness::Hopeless(end(self.known.len() - 1)..end(self.known.len()));
            }
        }
        if self.rows[self.rows.len() - 1] <= self.edits {
            Likeness::Similar
        } else {
            Likeness::Different
        }
    }

    /// After [`Likeness::Hopeless`], returns the positions of the word's characters that would stay
    /// within the edit limit in place of the prefix's last character. All edits are used up at that
    /// point, so only an exact match can continue.
    fn hopeful(&self) -> impl Iterator<Item = usize> {
        let width = self.word.len() + 1;
        let above = &self.rows[self.rows.len() - 2 * width..];
        (0..self.word.len()).filter(move |at| above[*at] <= self.edits)
    }
}

fn search_similar<T: Default>(
    terms: &Terms<T>,
    word: &[u8],
    edits: usize,
    mut visit: impl Visit,
) -> Result<(), Error> {
    let mut speller = Speller::new(word, edits);
    let own: Vec<&[u8]> = letters(word).collect();
    let mut ids = terms.in_order();
    while let Some(&id) = ids.next() {
        let term = terms.name(id);
        let likeness = speller.compare(term);
        let is_similar = matches!(likeness, Likeness::Similar);
        visit(word.len() + 1, is_similar.then_some(id))?;
        if let Likeness::Hopeless(letter) = likeness {
            let (prefix, letter) = (&term[..letter.start], &term[letter]);
            let hopeful = speller.hopeful().map(|at| own[at]);
            let next = hopeful.filter(|other| *other > letter).min();
            ids.skip_while_before(|id| {
                let rest = terms.name(*id).strip_prefix(prefix);
                rest.is_some_and(|rest| next.is_none_or(|next| rest < next))
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipping_misses_no_similar_term() {
        let alphabet = ["a", "b", "c", "é", "ü", "語"];
        let word = |mut number: usize| {
            let mut word = String::new();
            while number > 0 {
                word += alphabet[(number - 1) % 6];
                number = (number - 1) / 6;
            }
            word.into_bytes()
        };
        let mut terms: Terms = Terms::sorted(1);
        let ids: Vec<u32> = (1..9000)
            .step_by(2)
            .map(|n| terms.intern(&word(n)))
            .collect();
        for (number, edits) in (1..9000).step_by(211).zip([1, 2, 3].into_iter().cycle()) {
            let (word, mut found) = (word(number), Vec::new());
            let note = |_, id| {
                found.extend(id);
                Ok(())
            };
            search_similar(&terms, &word, edits, note).unwrap();
            found.sort_unstable();
            let is_similar = |id: &&u32| {
                let likeness = Speller::new(&word, edits).compare(terms.name(**id));
                matches!(likeness, Likeness::Similar)
            };
            let all: Vec<u32> = ids.iter().filter(is_similar).copied().collect();
            assert_eq!(found, all, "{}", String::from_utf8_lossy(&word));
        }
    }
}
