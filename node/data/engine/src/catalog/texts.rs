//! An ordered map from names to texts whose clones share their memory.

use std::sync::Arc;

/// A change copies at most this many pointers of a shared page.
const PAGE_ENTRIES_MAX: usize = 512;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub name: Box<[u8]>,
    pub text: Arc<[u8]>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Texts {
    /// Sorted by name. No page is empty.
    pages: Vec<Arc<Vec<Arc<Entry>>>>,
    pub len: usize,
    /// The total length of the texts.
    pub bytes: usize,
}

impl Texts {
    /// Returns the page for `name`, and the result of a binary search in it.
    fn find(&self, name: &[u8]) -> (usize, Result<usize, usize>) {
        let page = self
            .pages
            .partition_point(|it| *it[0].name <= *name)
            .saturating_sub(1);
        match self.pages.get(page) {
            Some(entries) => (page, entries.binary_search_by(|it| it.name[..].cmp(name))),
            None => (0, Err(0)),
        }
    }

    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let (page, at) = self.find(name);
        at.ok().map(|at| &*self.pages[page][at].text)
    }

    pub fn insert(&mut self, name: Box<[u8]>, text: Arc<[u8]>) {
        let (page, at) = self.find(&name);
        if self.pages.is_empty() {
            self.pages.push(Arc::default());
        }
        self.bytes += text.len();
        let entry = Arc::new(Entry { name, text });
        let entries = Arc::make_mut(&mut self.pages[page]);
        match at {
            Ok(at) => self.bytes -= std::mem::replace(&mut entries[at], entry).text.len(),
            Err(at) => {
                entries.insert(at, entry);
                self.len += 1;
            }
        }
        if entries.len() == PAGE_ENTRIES_MAX {
            let upper = entries.split_off(PAGE_ENTRIES_MAX / 2);
            entries.shrink_to_fit();
            self.pages.insert(page + 1, Arc::new(upper));
        }
    }

    pub fn remove(&mut self, name: &[u8]) -> bool {
        let (page, Ok(at)) = self.find(name) else {
            return false;
        };
        let entries = Arc::make_mut(&mut self.pages[page]);
        self.bytes -= entries.remove(at).text.len();
        self.len -= 1;
        if entries.is_empty() {
            self.pages.remove(page);
        }
        true
    }

    /// Iterates in order over the entries whose names are not less than `name`.
    pub fn starting_at<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let (page, Ok(at) | Err(at)) = self.find(name);
        let entries = self.pages[page..].iter().flat_map(|it| it.iter());
        entries.skip(at).map(|it| &**it)
    }

    /// Iterates in order, and releases each entry once the caller has dropped it.
    pub fn into_entries(self) -> impl Iterator<Item = Arc<Entry>> {
        self.pages.into_iter().flat_map(Arc::unwrap_or_clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn each_clone_agrees_with_a_map() {
        let mut rng = crate::Rng::new(1);
        let (mut texts, mut map) = (Texts::default(), BTreeMap::<Vec<u8>, Vec<u8>>::new());
        let mut clones = Vec::new();
        for step in 0..30_000_usize {
            let name = rng.below(2000).to_string().into_bytes();
            assert_eq!(texts.get(&name), map.get(&name).map(Vec::as_slice));
            let next = map.range(name.clone()..).next().map(|it| &it.0[..]);
            assert_eq!(texts.starting_at(&name).next().map(|it| &*it.name), next);
            if step < 5000 {
                let text = step.to_string().into_bytes();
                texts.insert(name[..].into(), text[..].into());
                map.insert(name, text);
            } else {
                assert_eq!(texts.remove(&name), map.remove(&name).is_some());
            }
            if step.is_multiple_of(2000) {
                clones.push((texts.clone(), map.clone()));
            }
        }
        for (texts, map) in clones {
            assert_eq!(texts.len, map.len());
            assert_eq!(texts.bytes, map.values().map(Vec::len).sum::<usize>());
            assert!(
                texts
                    .into_entries()
                    .map(|it| it.text.to_vec())
                    .eq(map.into_values())
            );
        }
    }
}
