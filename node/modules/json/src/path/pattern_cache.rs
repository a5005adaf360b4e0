//! Keeps compiled patterns for the paths of a command, or for the documents that one path is
//! evaluated on.
//!
//! Each command or document has an allowance for compilations, which its patterns are charged to
//! at their first use. The charge is the same if the pattern was kept from an earlier document, so
//! all nodes index the same documents. Beyond the allowance, each use is charged to the search.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::Fault;
use super::pattern::Pattern;
use super::select::Search;

/// Maximum length of a pattern. A longer one matches nothing, like an invalid one.
const TEXT_BYTES_MAX: usize = 32 << 10;
/// The allowance, in the steps of a `Budget`. It suffices for the largest repetition of a class.
const ALLOWANCE_STEPS: usize = 400_000;

/// Holds [`Patterns`] between evaluations. It is not part of its owner's value: a clone is empty,
/// and all are equal.
#[derive(Debug, Default)]
pub(super) struct PatternCache(pub RefCell<Patterns>);

impl Clone for PatternCache {
    fn clone(&self) -> PatternCache {
        PatternCache::default()
    }
}

impl PartialEq for PatternCache {
    fn eq(&self, _: &PatternCache) -> bool {
        true
    }
}

#[derive(Debug, Default)]
pub(super) struct Patterns {
    /// By their text. The second map has those that were compiled for ASCII text.
    kept: [BTreeMap<Vec<u8>, Kept>; 2],
    /// The total cost of the kept patterns, which is at most twice the allowance.
    kept_steps: usize,
    /// How much of the current allowance is used.
    charged_steps: usize,
    /// The number of the current allowance.
    allowance: u64,
}

#[derive(Debug)]
struct Kept {
    pattern: Pattern,
    /// The latest allowance that the pattern was charged to.
    allowance: Option<u64>,
}

impl Patterns {
    /// Grants a new allowance, for another document.
    pub fn renew(&mut self) {
        if self.kept_steps > ALLOWANCE_STEPS {
            *self = Patterns::default();
        }
        self.charged_steps = 0;
        self.allowance += 1;
    }

    /// Returns whether the current allowance covers a pattern, and charges it if necessary.
    fn covers(&mut self, kept: &mut Kept) -> bool {
        let steps = kept.pattern.steps;
        if kept.allowance != Some(self.allowance) && self.charged_steps + steps <= ALLOWANCE_STEPS {
            self.charged_steps += steps;
            if kept.allowance.replace(self.allowance).is_none() {
                self.kept_steps += steps;
            }
        }
        kept.allowance == Some(self.allowance)
    }
}

impl Search<'_, '_> {
    /// Returns whether `pattern` matches a part of `text`.
    pub fn matches(&mut self, text: &[u8], pattern: &[u8]) -> Result<bool, Fault> {
        if pattern.len() > TEXT_BYTES_MAX {
            return Ok(false);
        }
        self.spend((text.len() + pattern.len()) / 256)?;
        let is_ascii = text.is_ascii();
        let map = usize::from(is_ascii);
        let (key, mut kept) = match self.shared.patterns.kept[map].remove_entry(pattern) {
            Some(entry) => entry,
            None => {
                let kept = Kept {
                    pattern: Pattern::new(pattern, is_ascii, self.shared.room)?,
                    allowance: None,
                };
                (pattern.to_vec(), kept)
            }
        };
        let mut steps = kept.pattern.matching_steps(text);
        if !self.shared.patterns.covers(&mut kept) {
            steps += kept.pattern.steps;
        }
        let matches = self.spend(steps).and_then(|()| kept.pattern.is_match(text));
        if kept.allowance.is_some() {
            self.shared.patterns.kept[map].insert(key, kept);
        }
        matches
    }
}
