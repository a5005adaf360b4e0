//! The `SORTBY` stage: a top-k selection that buffers at most 2k rows.

use std::cmp::Ordering;

use crate::Result;
use crate::run::{Budget, Documents, Row};
use crate::value::Value;

/// Keeps the `limit` smallest of the items offered. All calls must use the same total order.
#[derive(Debug)]
pub struct Top<T> {
    items: Vec<T>,
    limit: usize,
    /// Whether the item at `limit - 1` is the largest of the first `limit`, and so can serve as a
    /// cutoff.
    has_bound: bool,
}

impl<T> Top<T> {
    pub fn new(limit: usize) -> Self {
        Top {
            items: Vec::new(),
            limit,
            has_bound: false,
        }
    }

    /// Offers an item. `dropped` is called for each item that is rejected or evicted.
    #[inline]
    pub fn offer(
        &mut self,
        item: T,
        order: impl Fn(&T, &T) -> Ordering,
        mut dropped: impl FnMut(T),
    ) {
        let Some(last) = self.limit.checked_sub(1) else {
            return dropped(item);
        };
        if self.has_bound && order(&item, &self.items[last]).is_ge() {
            return dropped(item);
        }
        self.items.push(item);
        if self.items.len() / 2 >= self.limit {
            self.items.select_nth_unstable_by(last, order);
            self.items.drain(self.limit..).for_each(dropped);
            self.has_bound = true;
        }
    }

    /// Removes the retained items and returns them in sorted order.
    pub fn take(&mut self, order: impl Fn(&T, &T) -> Ordering, dropped: impl FnMut(T)) -> Vec<T> {
        self.has_bound = false;
        self.items.sort_unstable_by(order);
        let end = self.limit.min(self.items.len());
        self.items.drain(end..).for_each(dropped);
        std::mem::take(&mut self.items)
    }
}

/// Compares two cells. Missing values sort last in both directions.
pub fn compare_cells(a: Option<&Value>, b: Option<&Value>, descending: bool) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) if descending => b.order(a),
        (Some(a), Some(b)) => a.order(b),
        _ => a.is_none().cmp(&b.is_none()),
    }
}

#[derive(Debug)]
pub(crate) struct Sorting {
    /// The sort columns, each with a flag for descending order.
    keys: Vec<(usize, bool)>,
    /// The best rows so far, each with its arrival sequence number.
    top: Top<(usize, Row)>,
    arrived: usize,
}

impl Sorting {
    pub fn new(keys: Vec<(usize, bool)>, limit: usize) -> Self {
        Sorting {
            keys,
            top: Top::new(limit),
            arrived: 0,
        }
    }

    pub fn add(&mut self, row: Row, budget: &mut Budget, documents: &dyn Documents) -> Result<()> {
        budget.spend(row.memory())?;
        self.arrived += 1;
        let dropped = |(_, row): (usize, Row)| {
            documents.tick();
            budget.refund(row.memory());
        };
        let order = |a: &_, b: &_| {
            documents.tick();
            order(&self.keys, a, b)
        };
        self.top.offer((self.arrived, row), order, dropped);
        Ok(())
    }

    pub fn discard(&mut self, documents: &dyn Documents) {
        self.top.items.drain(..).for_each(|_| documents.tick());
        self.top.has_bound = false;
    }

    pub fn finish(&mut self, budget: &mut Budget, documents: &dyn Documents) -> Vec<Row> {
        let mut refund = |(_, row): (usize, Row)| {
            documents.tick();
            budget.refund(row.memory());
            row
        };
        let order = |a: &_, b: &_| {
            documents.tick();
            order(&self.keys, a, b)
        };
        let rows = self.top.take(order, |it| drop(refund(it)));
        rows.into_iter().map(refund).collect()
    }
}

/// Compares two rows. Ties are broken by arrival order, reversed if the last key is descending.
fn order(keys: &[(usize, bool)], a: &(usize, Row), b: &(usize, Row)) -> Ordering {
    let by = |(at, descending): &_| compare_cells(a.1.cell(*at), b.1.cell(*at), *descending);
    let differing = keys.iter().map(by).find(|it| it.is_ne());
    differing.unwrap_or_else(|| match keys.last() {
        Some((_, true)) => b.0.cmp(&a.0),
        _ => a.0.cmp(&b.0),
    })
}
