//! A term dictionary that maps words or tags to their posting lists.

use super::sorted::Items;
use super::{Occurrence, Postings, Sorted, Table};
use holdfast_heap::{Mover, Relocate};

#[derive(Default)]
struct Term<T> {
    postings: Postings,
    note: T,
}

/// Each term has an id, a posting list and auxiliary data of type `T`. A term is removed when its
/// posting list becomes empty.
pub(crate) struct Terms<T = ()> {
    table: Table<Term<T>>,
    /// The term ids in lexicographic term order. `None` for a dictionary that supports only exact
    /// lookups.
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

    /// Returns the total number of entries in all posting lists.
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

    /// Returns the id of a term, adding the term if needed. The caller must add a document to a new
    /// term.
    pub(crate) fn intern(&mut self, term: &[u8]) -> u32 {
        let (id, is_new) = self.table.intern(term);
        if is_new && let Some(order) = &mut self.order {
            order.insert(order.locate(|other| self.table.name(*other) < term), id);
        }
        id
    }

    /// Adds, updates or removes a document's entry in a term's posting list.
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

    /// Removes a document from a term's posting list, if the term still exists and lists it.
    pub(crate) fn unset(&mut self, id: u32, doc: u32) {
        if self.table.ids().has(id) {
            self.set(id, doc, None);
        }
    }

    /// Iterates over the terms in id order, which is also their order in memory.
    pub(crate) fn unordered(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.table.ids().iter(0).map(|id| (id, self.name(id)))
    }

    /// Iterates over all term ids in lexicographic term order.
    pub(crate) fn in_order(&self) -> Items<'_, u32> {
        let order = self.order.as_ref();
        order.map_or_else(Items::default, |order| order.iter(order.locate(|_| false)))
    }

    /// Iterates over the terms in lexicographic order, starting at the first for which `is_before`
    /// is false.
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

    /// Returns the bytes of the allocated slots that are vacant.
    pub(crate) fn vacant_memory(&self) -> usize {
        self.table.vacant_memory()
    }

    pub(crate) fn memory(&self) -> usize {
        self.table.memory() + self.order.as_ref().map_or(0, Sorted::memory) + self.postings_size
    }
}

impl<T: Relocate> Relocate for Term<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(&mut [&mut self.postings, &mut self.note]);
    }
}

impl<T: Relocate> Relocate for Terms<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(&mut [&mut self.table, &mut self.order]);
    }
}
