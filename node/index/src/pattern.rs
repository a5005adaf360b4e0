//! Patterns that stand for many terms, and how a dictionary is searched for them.

use memchr::memmem::Finder;

use crate::Error;
use crate::store::Terms;

/// Bytes of a wildcard pattern or a fuzzy word at most: comparing takes their length times that of a term.
pub(crate) const LONGEST: usize = 1024;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Shape {
    Prefix,
    Suffix,
    Infix,
    /// `?` is any letter and `*` any letters, unless a backslash precedes them.
    Wildcard,
    /// At most so many letters are added, removed or replaced.
    Fuzzy(u8),
}

/// Gets the steps that comparing a term took, and its number if it matches. An error ends the search.
pub(crate) trait Visit: FnMut(usize, Option<u32>) -> Result<(), Error> {}

impl<F: FnMut(usize, Option<u32>) -> Result<(), Error>> Visit for F {}

/// Compares the terms that can match a pattern.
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

/// The letters of UTF-8 text.
fn letters(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.chunk_by(|_, next| next & 0xc0 == 0x80)
}

/// The bytes of a letter as one number.
fn code(letter: &[u8]) -> u32 {
    letter
        .iter()
        .fold(0, |code, byte| code << 8 | u32::from(*byte))
}

/// Whether a term fits a wildcard pattern. After a mismatch only the last star takes more.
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

/// Levenshtein distances from one word. It keeps the rows of the last term, of which the next one often shares many.
pub(crate) struct Speller {
    word: Vec<u32>,
    edits: usize,
    /// The letters of the last term that have rows.
    known: Vec<u32>,
    /// The distances of each prefix of the term from each prefix of the word.
    rows: Vec<usize>,
}

pub(crate) enum Likeness {
    Similar,
    Different,
    /// No term that begins with so many of this one's bytes is similar.
    Hopeless(usize),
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
                return Likeness::Hopeless(
                    letters(term).take(self.known.len()).map(<[u8]>::len).sum(),
                );
            }
        }
        if self.rows[self.rows.len() - 1] <= self.edits {
            Likeness::Similar
        } else {
            Likeness::Different
        }
    }
}

/// Terms with a hopeless prefix that are passed one by one, before a search for their end is quicker.
const PASSED: usize = 16;

fn search_similar<T: Default>(
    terms: &Terms<T>,
    word: &[u8],
    edits: usize,
    mut visit: impl Visit,
) -> Result<(), Error> {
    let mut speller = Speller::new(word, edits);
    let mut hopeless: Option<&[u8]> = None;
    'search: loop {
        let (skipped, mut passed) = (hopeless, 0);
        for (id, term) in terms
            .after(|term| skipped.is_some_and(|prefix| term < prefix || term.starts_with(prefix)))
        {
            if hopeless.is_some_and(|prefix| term.starts_with(prefix)) {
                passed += 1;
                if passed == PASSED {
                    continue 'search;
                }
                continue;
            }
            let likeness = speller.compare(term);
            if let Likeness::Hopeless(len) = likeness {
                (hopeless, passed) = (Some(&term[..len]), 0);
            }
            visit(
                word.len() + 1,
                matches!(likeness, Likeness::Similar).then_some(id),
            )?;
        }
        return Ok(());
    }
}
