//! The `GROUPBY` stage. Groups are emitted in the order in which their first rows arrived.

use std::hash::RandomState;

use indexmap::IndexMap;

use crate::Result;
use crate::reduce::{Reducer, State};
use crate::run::{Budget, Documents, Row};
use crate::value::Value;

/// Maximum number of groups per row. A row with list-valued keys joins one group for each
/// combination of the list items.
const GROUPS_OF_ROW_MAX: usize = 1 << 16;

#[derive(Debug)]
pub(crate) struct Grouping {
    columns: Vec<usize>,
    reducers: Vec<Reducer>,
    groups: IndexMap<Box<[Value]>, Box<[State]>, RandomState>,
    /// Scratch buffer for the current key, reused to avoid allocations.
    key: Vec<Value>,
}

impl Grouping {
    pub fn new(columns: Vec<usize>, reducers: Vec<Reducer>) -> Self {
        Grouping {
            columns,
            reducers,
            groups: IndexMap::default(),
            key: Vec::new(),
        }
    }

    pub fn add(
        &mut self,
        row: &Row,
        budget: &mut Budget,
        random: &mut dyn FnMut(usize) -> usize,
    ) -> Result<()> {
        let lens = self.columns.iter().map(|it| choices(row, *it).len());
        let combinations = lens.fold(1, usize::saturating_mul);
        if combinations > GROUPS_OF_ROW_MAX {
            return Err(format!(
                "A row cannot belong to more than {GROUPS_OF_ROW_MAX} groups"
            ));
        }
        for mut combination in 0..combinations {
            self.key.clear();
            for column in &self.columns {
                let choices = choices(row, *column);
                self.key.push(choices[combination % choices.len()].clone());
                combination /= choices.len();
            }
            let at = self.group_of_key(budget)?;
            for (reducer, state) in self.reducers.iter().zip(&mut self.groups[at]) {
                reducer.add(state, row, budget, random)?;
            }
        }
        Ok(())
    }

    fn group_of_key(&mut self, budget: &mut Budget) -> Result<usize> {
        const ENTRY_BYTES: usize = 64;
        if let Some(at) = self.groups.get_index_of(&self.key[..]) {
            return Ok(at);
        }
        let key_bytes: usize = self.key.iter().map(Value::memory).sum();
        let states: Box<[State]> = self.reducers.iter().map(Reducer::start).collect();
        let room: usize = states.iter().map(State::room).sum();
        budget.spend(ENTRY_BYTES + key_bytes + size_of_val(&*states) + room)?;
        Ok(self.groups.insert_full(self.key[..].into(), states).0)
    }

    pub fn discard(&mut self, documents: &dyn Documents) {
        self.groups.drain(..).for_each(|_| documents.tick());
    }

    pub fn finish(&mut self, documents: &dyn Documents) -> Vec<Row> {
        let row = |(key, states): (Box<[Value]>, Box<[State]>)| {
            documents.tick();
            let reduced = self.reducers.iter().zip(states);
            let reduced = reduced.map(|(reducer, state)| reducer.finish(state, documents));
            Row::of(key.into_iter().chain(reduced))
        };
        let groups = std::mem::take(&mut self.groups);
        groups.into_iter().map(row).collect()
    }
}

/// Returns the values that `column` contributes to the group key. A missing value or an empty list
/// counts as null.
fn choices(row: &Row, column: usize) -> &[Value] {
    static NULL: [Value; 1] = [Value::Null];
    let items = row.cell(column).map(Value::items);
    items.filter(|it| !it.is_empty()).unwrap_or(&NULL)
}
