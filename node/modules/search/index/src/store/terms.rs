//! A dictionary of words or tags, each with its documents.

use super::sorted::Items;
use super::{Occurrence, Postings, Sorted, Table};

#[derive(Default)]
struct Term<T> {
    postings: Postings,
    note: T,
}

/// Terms are numbered, and each has a note of type `T`. A term leaves with its last document.
pub(crate) struct Terms<T = ()> {
    table: Table<Term<T>>,
    /// All numbers in the order of their terms, unless terms are only looked up.
    order: Option<Sorted<u32>>,
    records: usize,
    postings_size: usize,
}

impl<T: Default> Terms<T> {
    pub(crate) fn sorted(seed: u64) -> Terms<T> {
        Terms {
            order: Some(Sorted::default()),
            ..Terms::unsorted(seed)
        }
    }

    pub(crate) fn unsorted(seed: u64) -> Terms<T> {
        Terms {
            table: Table::new(seed),
            order: None,
            records: 0,
            postings_size: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Entries of all lists.
    pub(crate) fn records(&self) -> usize {
        self.records
    }

    pub(crate) fn find(&self, term: &[u8]) -> Option<u32> {
        self.table.find(term)
    }

    pub(crate) fn name(&self, id: u32) -> &[u8] {
        self.table.name(id)
    }

    pub(crate) fn postings(&self, id: u32) -> &Postings {
        &self.table.value(id).postings
    }

    pub(crate) fn note(&mut self, id: u32) -> &mut T {
        &mut self.table.value_mut(id).note
    }

    /// The number of a term. If it is new, the caller has to give it a document.
    pub(crate) fn intern(&mut self, term: &[u8]) -> u32 {
        let (id, is_new) = self.table.intern(term);
        if is_new && let Some(order) = &mut self.order {
            order.insert(order.locate(|other| self.table.name(*other) < term), id);
        }
        id
    }

    /// Adds, changes or removes a document's entry.
    pub(crate) fn set(&mut self, id: u32, doc: u32, occurrence: Option<Occurrence>) {
        let postings = &mut self.table.value_mut(id).postings;
        let (len, size) = (postings.len(), postings.heap());
        postings.set(doc, occurrence);
        self.records = self.records + postings.len() - len;
        self.postings_size = self.postings_size + postings.heap() - size;
        if postings.len() == 0 {
            if let Some(order) = &mut self.order {
                let term = self.table.name(id);
                order.remove(order.locate(|other| self.table.name(*other) < term));
            }
            self.table.remove(id);
        }
    }

    /// The terms in the order of their numbers, which is that of their memory.
    pub(crate) fn unordered(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.table.ids().iter(0).map(|id| (id, self.name(id)))
    }

    /// The numbers of all terms, in the order of the terms.
    pub(crate) fn in_order(&self) -> Items<'_, u32> {
        let order = self.order.as_ref();
        order.map_or_else(Items::default, |order| order.iter(order.locate(|_| false)))
    }

    /// The terms in their order, from the first one that is not before what the caller looks for.
    pub(crate) fn after<F: Fn(&[u8]) -> bool>(
        &self,
        is_before: F,
    ) -> impl Iterator<Item = (u32, &[u8])> {
        let ids = self
            .order
            .as_ref()
            .map(|order| order.iter(order.locate(|id| is_before(self.name(*id)))));
        ids.into_iter().flatten().map(|id| (*id, self.name(*id)))
    }

    pub(crate) fn memory(&self) -> usize {
        self.table.memory() + self.order.as_ref().map_or(0, Sorted::memory) + self.postings_size
    }
}
