//! Sparse arrays indexed by id. Values are stored in pages, and a page is freed when it becomes
//! empty.

use super::Bits;
use holdfast_heap::{Mover, Relocate};

/// Number of values per page.
pub(super) const PAGE: usize = 512;

/// A map from small integers to values.
#[derive(Default)]
pub(crate) struct Column<T> {
    present: Bits,
    pages: Vec<Vec<T>>,
    len: usize,
    /// The total capacity of all pages, in values.
    slots: usize,
}

impl<T: Default> Column<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the set of numbers that have a value.
    pub(crate) fn present(&self) -> &Bits {
        &self.present
    }

    #[inline]
    pub(crate) fn get(&self, number: u32) -> Option<&T> {
        self.present.has(number).then(|| self.at(number))
    }

    /// Returns the value for `number`, which must be present.
    #[inline]
    pub(crate) fn at(&self, number: u32) -> &T {
        &self.pages[number as usize / PAGE][number as usize % PAGE]
    }

    #[inline]
    pub(crate) fn at_mut(&mut self, number: u32) -> &mut T {
        &mut self.pages[number as usize / PAGE][number as usize % PAGE]
    }

    /// Sets or removes a value, and returns the previous one.
    pub(crate) fn replace(&mut self, number: u32, value: Option<T>) -> Option<T> {
        match (self.present.has(number), value) {
            (true, Some(value)) => Some(std::mem::replace(self.at_mut(number), value)),
            (true, None) => Some(self.remove(number)),
            (false, Some(value)) => {
                self.insert(number, value);
                None
            }
            (false, None) => None,
        }
    }

    fn insert(&mut self, number: u32, value: T) {
        let (page, at) = (number as usize / PAGE, number as usize % PAGE);
        if page >= self.pages.len() {
            self.pages.resize_with(page + 1, Vec::new);
        }
        let page = &mut self.pages[page];
        if at >= page.len() {
            let len = (at + 1).next_power_of_two();
            self.slots += len - page.len();
            page.reserve_exact(len - page.len());
            page.resize_with(len, T::default);
        }
        page[at] = value;
        self.present.insert(number);
        self.len += 1;
    }

    fn remove(&mut self, number: u32) -> T {
        let value = std::mem::take(self.at_mut(number));
        self.present.remove(number);
        self.len -= 1;
        let page = number as usize / PAGE;
        if self.words(page).all(|word| word == 0) {
            self.slots -= std::mem::take(&mut self.pages[page]).len();
            while self.pages.pop_if(|page| page.is_empty()).is_some() {}
            if self.pages.len() <= self.pages.capacity() / 4 {
                self.pages.shrink_to_fit();
            }
        }
        value
    }

    fn words(&self, page: usize) -> impl Iterator<Item = u64> {
        (page * PAGE / 64..(page + 1) * PAGE / 64).map(|at| self.present.word(at))
    }

    /// Returns the first unused number in a page.
    pub(super) fn vacancy(&self, page: usize) -> Option<u32> {
        let (at, word) = self
            .words(page)
            .enumerate()
            .find(|(_, word)| *word != u64::MAX)?;
        Some((page * PAGE + at * 64) as u32 + word.trailing_ones())
    }

    /// Returns the bytes of the allocated slots that are vacant.
    pub(crate) fn vacant_memory(&self) -> usize {
        (self.slots - self.len) * size_of::<T>()
    }

    /// Returns the memory usage in bytes, excluding allocations owned by the values.
    pub(crate) fn memory(&self) -> usize {
        self.present.memory()
            + self.pages.capacity() * size_of::<Vec<T>>()
            + self.slots * size_of::<T>()
    }
}

/// A map from small integers to lists, optimized for lists with one item.
#[derive(Default)]
pub(crate) struct Lists<T> {
    single: Column<T>,
    longer: Column<Box<[T]>>,
    items: usize,
}

impl<T: Copy + Default> Lists<T> {
    #[inline]
    pub(crate) fn get(&self, number: u32) -> &[T] {
        match self.single.get(number) {
            Some(item) => std::slice::from_ref(item),
            None => self.longer.get(number).map_or(&[], |items| items),
        }
    }

    pub(crate) fn set(&mut self, number: u32, items: &[T]) {
        self.items = self.items + items.len() - self.get(number).len();
        self.single
            .replace(number, (items.len() == 1).then(|| items[0]));
        self.longer
            .replace(number, (items.len() > 1).then(|| items.into()));
    }

    /// Returns the total number of items in all lists.
    pub(crate) fn items(&self) -> usize {
        self.items
    }

    /// Returns the bytes of the allocated slots that are vacant.
    pub(crate) fn vacant_memory(&self) -> usize {
        self.single.vacant_memory() + self.longer.vacant_memory()
    }

    pub(crate) fn memory(&self) -> usize {
        self.single.memory()
            + self.longer.memory()
            + (self.items - self.single.len()) * size_of::<T>()
    }
}

impl<T: Relocate> Relocate for Column<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(&mut [&mut self.present, &mut self.pages]);
    }
}

impl<T: Relocate> Relocate for Lists<T> {
    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(&mut [&mut self.single, &mut self.longer]);
    }
}
