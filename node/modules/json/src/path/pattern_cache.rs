//! Finds or compiles the pattern of a comparison, and charges it.
//!
//! Each [`Budget`](super::Budget) has an allowance, which a pattern's compilation is charged to at
//! its first use. Beyond the allowance, each use is charged to the search. A cache saves the work
//! of compiling, but never the charge, so that all nodes index the same documents.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::Fault;
use super::pattern::Pattern;
use super::select::Search;

/// Maximum length of a pattern. A longer one matches nothing, like an invalid one.
const TEXT_BYTES_MAX: usize = 32 << 10;
/// The allowance, in the steps of a budget. It suffices for the largest repetition of a class.
const ALLOWANCE_STEPS: usize = 400_000;
/// Maximum size of the cache. It suffices for the patterns of one allowance.
const CACHE_BYTES_MAX: usize = 16 << 20;

thread_local! {
    /// Recent patterns. Transactions, scripts and indexes use one for many documents.
    static CACHE: RefCell<Patterns> = RefCell::default();
}

/// Returns the memory of this thread's cache of regular expressions.
pub fn cached_pattern_bytes() -> usize {
    CACHE.with_borrow(|cache| cache.bytes)
}

#[derive(Clone, Debug, Default)]
pub(super) struct Patterns {
    /// By their text. The second map has those that were compiled for ASCII text.
    maps: [BTreeMap<Vec<u8>, Rc<Pattern>>; 2],
    steps: usize,
    bytes: usize,
}

impl Patterns {
    fn get(&self, text: &[u8], is_for_ascii: bool) -> Option<Rc<Pattern>> {
        self.maps[usize::from(is_for_ascii)].get(text).cloned()
    }

    fn add(&mut self, text: &[u8], is_for_ascii: bool, pattern: &Rc<Pattern>) {
        self.steps += pattern.steps;
        self.bytes += text.len() + pattern.memory();
        self.maps[usize::from(is_for_ascii)].insert(text.to_vec(), Rc::clone(pattern));
    }

    /// Returns a cached pattern, after compiling it if necessary.
    fn load(&mut self, text: &[u8], is_for_ascii: bool, room: usize) -> Result<Rc<Pattern>, Fault> {
        if let Some(pattern) = self.get(text, is_for_ascii) {
            return Ok(pattern);
        }
        let pattern = Rc::new(Pattern::new(text, is_for_ascii, room)?);
        if self.bytes + text.len() + pattern.memory() > CACHE_BYTES_MAX {
            *self = Patterns::default();
        }
        self.add(text, is_for_ascii, &pattern);
        Ok(pattern)
    }
}

impl Search<'_, '_> {
    /// Returns whether `pattern` matches a part of `text`.
    pub fn matches(&mut self, text: &[u8], pattern: &[u8]) -> Result<bool, Fault> {
        if pattern.len() > TEXT_BYTES_MAX {
            return Ok(false);
        }
        self.spend((text.len() + pattern.len()) / 256)?;
        let pattern = self.charge_pattern(pattern, text.is_ascii())?;
        self.spend(pattern.matching_steps(text))?;
        pattern.is_match(text)
    }

    fn charge_pattern(&mut self, text: &[u8], is_for_ascii: bool) -> Result<Rc<Pattern>, Fault> {
        let (charged, room) = (&mut self.shared.patterns, self.shared.room);
        if let Some(pattern) = charged.get(text, is_for_ascii) {
            return Ok(pattern);
        }
        let pattern = CACHE.with_borrow_mut(|cache| cache.load(text, is_for_ascii, room))?;
        match charged.steps + pattern.steps {
            ..=ALLOWANCE_STEPS => charged.add(text, is_for_ascii, &pattern),
            _ => self.spend(pattern.steps)?,
        }
        Ok(pattern)
    }
}
