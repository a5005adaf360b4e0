//! Interns names as small integer ids. Uses linear hashing (Litwin, 1980), so the table grows and
//! shrinks one bucket at a time.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hasher};
use std::ops::Deref;

use foldhash::quality::FixedState;

use super::column::PAGE;
use super::{Bits, Column, END};
use holdfast_heap::{Mover, Relocate};

const INLINE: usize = 22;

/// A byte string that is stored inline if it is short.
pub(crate) enum Name {
    Inline(u8, [u8; INLINE]),
    Heap(Box<[u8]>),
}

impl Name {
    pub(crate) fn new(name: &[u8]) -> Name {
        if name.len() > INLINE {
            return Name::Heap(name.into());
        }
        let mut bytes = [0; INLINE];
        bytes[..name.len()].copy_from_slice(name);
        Name::Inline(name.len() as u8, bytes)
    }

    /// Returns the heap usage in bytes.
    pub(crate) fn heap(&self) -> usize {
        match self {
            Name::Inline(..) => 0,
            Name::Heap(name) => name.len(),
        }
    }
}

impl Default for Name {
    fn default() -> Name {
        Name::Inline(0, [0; INLINE])
    }
}

impl Deref for Name {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Name::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Name::Heap(name) => name,
        }
    }
}

#[derive(Default)]
struct Entry<T> {
    name: Name,
    hash: u32,
    /// The next entry in the same bucket, or `END`.
    next: u32,
    value: T,
}

pub(crate) struct Table<T> {
    entries: Column<Entry<T>>,
    /// The pages of `entries`, among the first `pages`, that may have a free slot. The lowest page
    /// is filled first.
    open: BTreeSet<usize>,
    pages: usize,
    /// The first entry of each non-empty bucket.
    heads: Column<u32>,
    buckets: u32,
    hasher: FixedState,
    names_size: usize,
}

impl<T: Default> Table<T> {
    pub(crate) fn new(seed: u64) -> Table<T> {
        Table {
            entries: Column::default(),
            open: BTreeSet::new(),
            pages: 0,
            heads: Column::default(),
            buckets: 1,
            hasher: FixedState::with_seed(seed),
            names_size: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the set of ids in use.
    pub(crate) fn ids(&self) -> &Bits {
        self.entries.present()
    }

    #[inline]
    pub(crate) fn name(&self, id: u32) -> &[u8] {
        &self.entries.at(id).name
    }

    #[inline]
    pub(crate) fn value(&self, id: u32) -> &T {
        &self.entries.at(id).value
    }

    pub(crate) fn value_mut(&mut self, id: u32) -> &mut T {
        &mut self.entries.at_mut(id).value
    }

    pub(crate) fn hash(&self, name: &[u8]) -> u64 {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(name);
        hasher.finish()
    }

    fn bucket(&self, hash: u32) -> u32 {
        let mask = self.buckets.next_power_of_two() - 1;
        if hash & mask < self.buckets {
            hash & mask
        } else {
            hash & (mask >> 1)
        }
    }

    fn head(&self, bucket: u32) -> u32 {
        self.heads.get(bucket).copied().unwrap_or(END)
    }

    pub(crate) fn find(&self, name: &[u8]) -> Option<u32> {
        self.find_hashed(name, self.hash(name) as u32)
    }

    fn find_hashed(&self, name: &[u8], hash: u32) -> Option<u32> {
        let mut id = self.head(self.bucket(hash));
        while id != END {
            let entry = self.entries.at(id);
            if entry.hash == hash && *entry.name == *name {
                return Some(id);
            }
            id = entry.next;
        }
        None
    }

    /// Returns the id of a name and whether it was newly added. A new name gets the lowest free id
    /// and the default value.
    pub(crate) fn intern(&mut self, name: &[u8]) -> (u32, bool) {
        let hash = self.hash(name) as u32;
        if let Some(id) = self.find_hashed(name, hash) {
            return (id, false);
        }
        let id = self.vacancy();
        let name = Name::new(name);
        self.names_size += name.heap();
        self.entries.replace(
            id,
            Some(Entry {
                name,
                hash,
                next: END,
                value: T::default(),
            }),
        );
        self.link(id);
        if self.len() > self.buckets as usize {
            let split = self.buckets - (1 << self.buckets.ilog2());
            self.buckets += 1;
            self.rehash(split);
        }
        (id, true)
    }

    fn vacancy(&mut self) -> u32 {
        while let Some(page) = self.open.first() {
            if let Some(id) = self.entries.vacancy(*page) {
                return id;
            }
            self.open.pop_first();
        }
        self.open.insert(self.pages);
        self.pages += 1;
        u32::try_from((self.pages - 1) * PAGE).expect("fewer than 2^32 names")
    }

    fn link(&mut self, id: u32) {
        let bucket = self.bucket(self.entries.at(id).hash);
        self.entries.at_mut(id).next = self.heads.replace(bucket, Some(id)).unwrap_or(END);
    }

    /// Redistributes a bucket's entries after the bucket count has changed.
    fn rehash(&mut self, bucket: u32) {
        let mut id = self.heads.replace(bucket, None).unwrap_or(END);
        while id != END {
            let next = self.entries.at(id).next;
            self.link(id);
            id = next;
        }
    }

    pub(crate) fn remove(&mut self, id: u32) {
        let Some(entry) = self.entries.replace(id, None) else {
            return;
        };
        self.names_size -= entry.name.heap();
        self.open.insert(id as usize / PAGE);
        let bucket = self.bucket(entry.hash);
        let mut before = self.head(bucket);
        if before == id {
            self.heads
                .replace(bucket, (entry.next != END).then_some(entry.next));
        } else {
            while self.entries.at(before).next != id {
                before = self.entries.at(before).next;
            }
            self.entries.at_mut(before).next = entry.next;
        }
        while self.buckets as usize > self.len() * 2 + 1 {
            self.buckets -= 1;
            self.rehash(self.buckets);
        }
    }

    /// Returns the bytes of the allocated slots that are vacant.
    pub(crate) fn vacant_memory(&self) -> usize {
        self.entries.vacant_memory()
    }

    /// Returns the memory usage in bytes, excluding allocations owned by the values.
    pub(crate) fn memory(&self) -> usize {
        self.entries.memory() + self.heads.memory() + self.names_size
    }
}

impl Relocate for Name {
    fn relocate(&mut self, mover: &mut Mover) {
        if let Name::Heap(it) = self {
            it.relocate(mover);
        }
    }
}

impl<T: Relocate> Relocate for Entry<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(&mut [&mut self.name, &mut self.value]);
    }
}

impl<T: Relocate> Relocate for Table<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(&mut [&mut self.entries, &mut self.heads]);
    }
}
