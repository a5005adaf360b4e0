//! The full-text index: a posting list for each word and stem, and the token sequence of each
//! document.
//!
//! Posting lists do not store positions. Positions are derived from a document's token sequence,
//! which also identifies the posting lists to update when the document changes. The sequence
//! consists of varints: [`FIELD`] followed by the field's bit, [`GAP`], or the sum of
//! [`FIRST_TOKEN`] and a [`Token`].

use crate::phonetic::sound;
use crate::schema::Mask;
use crate::store::{Column, Occurrence, Postings, Terms, varint};
use crate::words::normalize;
use crate::{Field, Kind, Language, Schema, Stats, Value};

const FIELD: u64 = 0;
const GAP: u64 = 1;
const FIRST_TOKEN: u64 = 2;

/// Position gap between consecutive strings of a JSON array, so that phrases do not span them.
const GAP_LEN: u32 = 99;

/// Default minimum length of a word to be stemmed, in bytes.
const SHORTEST_STEMMED: usize = 4;

/// A longer token sequence is removed without counting its tokens first, which is slower but takes
/// no memory.
const TALLIED_BYTES_MAX: usize = 16 << 10;

/// A word or stem id, shifted left by one, with the low bit set for stems. A stem shares the
/// position of the preceding word.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Token(pub(crate) u64);

impl Token {
    pub(crate) fn word(id: u32) -> Token {
        Token(u64::from(id) << 1)
    }

    pub(crate) fn stem(id: u32) -> Token {
        Token(u64::from(id) << 1 | 1)
    }

    pub(crate) fn is_stem(self) -> bool {
        self.0 & 1 == 1
    }

    fn id(self) -> u32 {
        (self.0 >> 1) as u32
    }
}

/// Caches a word's stem in the schema's language as a prefix length, since most stems are a prefix
/// of their word.
#[derive(Clone, Copy, Default)]
pub(crate) enum StemHint {
    #[default]
    Unknown,
    Prefix(u8),
}

struct TextField {
    /// The field's index in the schema.
    number: usize,
    /// The amount that each occurrence adds to a term's frequency.
    weight: u32,
    is_stemmed: bool,
    is_indexed: bool,
    keeps_empty: bool,
}

/// Per-document text statistics used for scoring.
#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) top_frequency: u32,
    pub(crate) len: u32,
}

pub(crate) struct Text {
    pub(crate) words: Terms<StemHint>,
    /// The stem dictionary. A stem is indexed only if it differs from its word.
    pub(crate) stems: Terms,
    fields: Vec<TextField>,
    tokens: Column<Box<[u8]>>,
    tokens_size: usize,
    positions: usize,
}

/// A document's distinct tokens in sorted order, and its word count.
#[derive(Default)]
struct Tally {
    tokens: Vec<(Token, Occurrence)>,
    positions: usize,
}

impl Text {
    pub(crate) fn new(seed: u64) -> Text {
        Text {
            words: Terms::sorted(seed),
            stems: Terms::unsorted(seed),
            fields: Vec::new(),
            tokens: Column::default(),
            tokens_size: 0,
            positions: 0,
        }
    }

    pub(crate) fn add_field(&mut self, number: usize, field: &Field) {
        if let Kind::Text { weight, no_stem } = field.kind {
            self.fields.push(TextField {
                number,
                weight: (weight as u32).max(1),
                is_stemmed: !no_stem,
                is_indexed: !field.no_index,
                keeps_empty: field.index_empty,
            });
        }
    }

    pub(crate) fn postings(&self, token: Token) -> &Postings {
        if token.is_stem() {
            self.stems.postings(token.id())
        } else {
            self.words.postings(token.id())
        }
    }

    pub(crate) fn name(&self, token: Token) -> &[u8] {
        if token.is_stem() {
            self.stems.name(token.id())
        } else {
            self.words.name(token.id())
        }
    }

    /// Replaces a document's text, updating only the posting lists whose entries change.
    pub(crate) fn set(
        &mut self,
        doc: u32,
        schema: &Schema,
        language: Language,
        values: &[Value<'_>],
    ) -> Counts {
        let tokens = self.tokenize(schema, language, values);
        let new = self.tally(&tokens);
        let old_tokens = self.tokens.get(doc).map_or(&[][..], |tokens| tokens);
        if *old_tokens != *tokens {
            let old = self.tally(old_tokens);
            self.tokens_size = self.tokens_size + tokens.len() - old_tokens.len();
            self.positions = self.positions + new.positions - old.positions;
            self.tokens
                .replace(doc, (!tokens.is_empty()).then(|| tokens[..].into()));
            self.change(doc, &old, &new);
        }
        let mut counts = Counts::default();
        for (token, Occurrence { frequency, .. }) in &new.tokens {
            counts.top_frequency = counts.top_frequency.max(*frequency);
            counts.len = counts
                .len
                .saturating_add(if token.is_stem() { 0 } else { *frequency });
        }
        counts
    }

    /// Returns the size of a document's token sequence in bytes.
    pub(crate) fn encoded_len(&self, doc: u32) -> usize {
        self.tokens.get(doc).map_or(0, |tokens| tokens.len())
    }

    /// Removes a document's text, using a bounded amount of memory.
    pub(crate) fn remove(&mut self, doc: u32) {
        let tokens = self.tokens.replace(doc, None).unwrap_or_default();
        self.tokens_size -= tokens.len();
        if tokens.len() <= TALLIED_BYTES_MAX {
            let old = self.tally(&tokens);
            self.positions -= old.positions;
            return self.change(doc, &old, &Tally::default());
        }
        // Skips most repeats of frequent words.
        let mut recent = vec![None; 4096];
        walk(&tokens, |token, _, _| {
            self.positions -= usize::from(!token.is_stem());
            let at = token.0 as usize % recent.len();
            match token.is_stem() {
                _ if recent[at].replace(token) == Some(token) => {}
                true => self.stems.unset(token.id(), doc),
                false => self.words.unset(token.id(), doc),
            }
        });
    }

    fn change(&mut self, doc: u32, old: &Tally, new: &Tally) {
        old.tokens
            .iter()
            .chain(&new.tokens)
            .for_each(|(token, _)| self.postings(*token).prefetch());
        let mut set = |token: Token, occurrence| match token.is_stem() {
            true => self.stems.set(token.id(), doc, occurrence),
            false => self.words.set(token.id(), doc, occurrence),
        };
        let mut old = old.tokens.iter().peekable();
        for entry @ (token, occurrence) in &new.tokens {
            while let Some((gone, _)) = old.next_if(|(other, _)| other < token) {
                set(*gone, None);
            }
            if old.next_if(|(other, _)| other == token) != Some(entry) {
                set(*token, Some(*occurrence));
            }
        }
        old.for_each(|(gone, _)| set(*gone, None));
    }

    /// Encodes a document's token sequence, adding new words and stems to the dictionaries.
    fn tokenize(&mut self, schema: &Schema, language: Language, values: &[Value<'_>]) -> Vec<u8> {
        let (mut tokens, mut buffer) = (Vec::new(), Vec::new());
        for bit in 0..self.fields.len() {
            let TextField {
                number,
                is_stemmed,
                is_indexed,
                keeps_empty,
                ..
            } = self.fields[bit];
            let is_phonetic = schema.fields[number].phonetic.is_some();
            let strings = values
                .get(number)
                .filter(|_| is_indexed)
                .map_or(&[][..], Value::strings);
            for (at, text) in strings.iter().enumerate() {
                tokens.reserve(text.len() / 2 + 2);
                match at {
                    0 => tokens.extend([FIELD as u8, bit as u8]),
                    _ => tokens.push(GAP as u8),
                }
                if text.is_empty() && keeps_empty {
                    varint::write(
                        &mut tokens,
                        FIRST_TOKEN + Token::word(self.words.intern(b"")).0,
                    );
                }
                for range in language.split(text, schema) {
                    let word = normalize(&text[range], schema.language, &mut buffer);
                    if word.is_empty() || schema.is_stopword(word) {
                        continue;
                    }
                    let id = self.words.intern(word);
                    varint::write(&mut tokens, FIRST_TOKEN + Token::word(id).0);
                    if is_stemmed
                        && word.len() >= schema.min_stem_size.unwrap_or(SHORTEST_STEMMED)
                        && let Some(stem) =
                            self.stem(id, word, language, language == schema.language)
                    {
                        varint::write(&mut tokens, FIRST_TOKEN + stem.0);
                    }
                    // The phonetic code is stored as an additional stem.
                    if is_phonetic && let Some(sound) = sound(word) {
                        let token = Token::stem(self.stems.intern(&sound));
                        varint::write(&mut tokens, FIRST_TOKEN + token.0);
                    }
                }
            }
        }
        tokens
    }

    /// Returns the token of a word's stem, or `None` if the stem equals the word.
    fn stem(&mut self, id: u32, word: &[u8], language: Language, is_usual: bool) -> Option<Token> {
        let hint = self.words.note(id);
        let stem = match *hint {
            StemHint::Prefix(len) if is_usual => word[..usize::from(len)].into(),
            _ => language.stem(word),
        };
        if is_usual
            && word.starts_with(&stem)
            && let Ok(len) = u8::try_from(stem.len())
        {
            *hint = StemHint::Prefix(len);
        }
        (*stem != *word).then(|| Token::stem(self.stems.intern(&stem)))
    }

    fn tally(&self, tokens: &[u8]) -> Tally {
        let varints = tokens.iter().filter(|byte| **byte < 0x80).count();
        let mut all = Vec::with_capacity(varints);
        walk(tokens, |token, bit, _| {
            all.push(token.0 << 8 | u64::from(bit))
        });
        all.sort_unstable();
        let distinct = || all.chunk_by(|a, b| a >> 8 == b >> 8);
        let mut tally = Tally {
            tokens: Vec::with_capacity(distinct().count()),
            positions: 0,
        };
        for same in distinct() {
            let (token, mut frequency, mut fields): (_, u32, Mask) = (Token(same[0] >> 8), 0, 0);
            for bit in same.iter().map(|packed| *packed as u8) {
                let weight = self.fields[usize::from(bit)].weight;
                // A stem contributes a fifth of the field's weight, but at least 1.
                frequency = frequency.saturating_add(if token.is_stem() {
                    (weight / 5).max(1)
                } else {
                    weight
                });
                fields |= 1 << bit;
            }
            tally.positions += if token.is_stem() { 0 } else { same.len() };
            tally.tokens.push((token, Occurrence { frequency, fields }));
        }
        tally
    }

    /// Calls `visit` with each token of a document, its field bit and its position. Returns the
    /// encoded size of the tokens in bytes.
    #[inline]
    pub(crate) fn visit(&self, doc: u32, visit: impl FnMut(Token, u8, u32)) -> usize {
        let tokens = self.tokens.get(doc).map_or(&[][..], |tokens| tokens);
        walk(tokens, visit);
        tokens.len()
    }

    /// Pulls a document's tokens into the CPU cache. Calling this for a batch of documents overlaps
    /// their cache misses.
    #[inline]
    pub(crate) fn prefetch(&self, doc: u32) {
        if let Some(tokens) = self.tokens.get(doc) {
            let [first, middle, last] = [0, tokens.len() / 2, tokens.len() - 1];
            std::hint::black_box(tokens[first] ^ tokens[middle] ^ tokens[last]);
        }
    }

    /// Prefilter for phrases: returns `false` only if the document does not contain `words`
    /// consecutively. Much faster than [`visit`](Self::visit), because it decodes only at bytes
    /// that could start the first word.
    pub(crate) fn may_have_phrase(&self, doc: u32, words: &[Token]) -> bool {
        let (Some(tokens), Some(first)) = (self.tokens.get(doc), words.first()) else {
            return false;
        };
        let next_word = |at: &mut usize| {
            while *at < tokens.len() {
                match varint::read(tokens, at) {
                    FIELD => *at += 1,
                    GAP => break,
                    number if Token(number - FIRST_TOKEN).is_stem() => {}
                    number => return Some(Token(number - FIRST_TOKEN)),
                }
            }
            None
        };
        let mut starts = memchr::memchr_iter(varint::first_byte(FIRST_TOKEN + first.0), tokens);
        starts.any(|mut at| words.iter().all(|word| next_word(&mut at) == Some(*word)))
    }

    pub(crate) fn count(&self, stats: &mut Stats) {
        stats.vacant_size +=
            self.words.vacant_memory() + self.stems.vacant_memory() + self.tokens.vacant_memory();
        stats.terms += self.words.len() + self.stems.len();
        stats.records += self.words.records() + self.stems.records();
        stats.positions += self.positions;
        stats.inverted_size += self.words.memory() + self.stems.memory();
        stats.positions_size += self.tokens.memory() + self.tokens_size;
    }
}

#[inline]
fn walk(tokens: &[u8], mut visit: impl FnMut(Token, u8, u32)) {
    let (mut at, mut bit, mut position) = (0, 0, 0_u32);
    while at < tokens.len() {
        match varint::read(tokens, &mut at) {
            FIELD => bit = varint::read(tokens, &mut at) as u8,
            GAP => position = position.saturating_add(GAP_LEN),
            number => {
                let token = Token(number - FIRST_TOKEN);
                position = position.saturating_add(u32::from(!token.is_stem()));
                visit(token, bit, position);
            }
        }
    }
}

holdfast_heap::relocate! {
    StemHint {}
    Text { words, stems, tokens }
}
