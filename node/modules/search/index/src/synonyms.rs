//! Synonym groups. They are expanded at query time, so changing them requires no reindexing.

use std::collections::BTreeMap;

use crate::words::lower;

#[derive(Default)]
pub(crate) struct Synonyms {
    groups_of: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    words_of: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    size: usize,
}

impl Synonyms {
    pub(crate) fn add(&mut self, group: &[u8], word: &[u8]) {
        let word = lower(word);
        let groups = self.groups_of.entry(word.clone()).or_default();
        if !groups.iter().any(|own| own == group) {
            self.size += 2 * (group.len() + word.len() + 2 * size_of::<Vec<u8>>());
            groups.push(group.to_vec());
            self.words_of.entry(group.to_vec()).or_default().push(word);
        }
    }

    pub(crate) fn groups(&self, word: &[u8]) -> &[Vec<u8>] {
        self.groups_of.get(word).map_or(&[], Vec::as_slice)
    }

    /// Iterates over the words of every group that contains `word`, including `word` itself.
    pub(crate) fn of(&self, word: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.groups(word)
            .iter()
            .flat_map(|group| &self.words_of[group])
            .map(Vec::as_slice)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[Vec<u8>])> {
        self.groups_of
            .iter()
            .map(|(word, groups)| (&word[..], &groups[..]))
    }

    pub(crate) fn memory(&self) -> usize {
        self.size
    }
}
