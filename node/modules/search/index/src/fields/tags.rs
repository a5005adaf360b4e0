//! Storage for a tag field: the posting list of each tag, and the tags of each document.

use std::borrow::Cow;

use crate::Stats;
use crate::store::{Lists, Occurrence, Terms};
use crate::words::lower;

pub(crate) struct Tags {
    pub(crate) terms: Terms,
    /// The tag ids of each document, in ascending order.
    of_docs: Lists<u32>,
    separator: Option<u8>,
    case_sensitive: bool,
    keeps_empty: bool,
}

impl Tags {
    pub(crate) fn new(
        separator: Option<u8>,
        case_sensitive: bool,
        keeps_empty: bool,
        seed: u64,
    ) -> Tags {
        Tags {
            terms: Terms::sorted(seed),
            of_docs: Lists::default(),
            separator,
            case_sensitive,
            keeps_empty,
        }
    }

    /// Returns a tag in its indexed form: lowercased unless the field is case-sensitive.
    pub(crate) fn normalize<'a>(&self, tag: &'a [u8]) -> Cow<'a, [u8]> {
        let stays = self.case_sensitive
            || tag
                .iter()
                .all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase());
        if stays { tag.into() } else { lower(tag).into() }
    }

    pub(crate) fn set(&mut self, doc: u32, strings: &[Cow<'_, [u8]>]) {
        let separator = self.separator;
        let mut ids = Vec::new();
        for tag in strings
            .iter()
            .flat_map(|string| string.split(|byte| Some(*byte) == separator))
        {
            let tag = if separator.is_some() {
                tag.trim_ascii()
            } else {
                tag
            };
            if self.keeps_empty || !tag.is_empty() {
                ids.push(self.terms.intern(&self.normalize(tag)));
            }
        }
        ids.sort_unstable();
        ids.dedup();
        let old = self.of_docs.get(doc);
        for id in ids.iter().filter(|id| old.binary_search(id).is_err()) {
            self.terms.set(*id, doc, Some(Occurrence::PLAIN));
        }
        for id in old.iter().filter(|id| ids.binary_search(id).is_err()) {
            self.terms.set(*id, doc, None);
        }
        self.of_docs.set(doc, &ids);
    }

    pub(crate) fn has(&self, doc: u32, tag: u32) -> bool {
        self.of_docs.get(doc).binary_search(&tag).is_ok()
    }

    pub(crate) fn count(&self, stats: &mut Stats) {
        stats.vacant_size += self.terms.vacant_memory() + self.of_docs.vacant_memory();
        stats.records += self.terms.records();
        stats.inverted_size += self.terms.memory() + self.of_docs.memory();
    }
}

holdfast_heap::relocate!(Tags { terms, of_docs });
