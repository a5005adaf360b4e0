//! Finds what paths name.

use super::filter::Shared;
use super::{Dialect, Fault, Path, Step};
use crate::parse::MAX_DEPTH;
use crate::tree::{List, Node, Value};

/// Values that a search may look at, some of them often: a few seconds at most.
const MAX_WORK: usize = 10_000_000;
/// Calls inside each other: one for each level of a document, and some for what stays on a level.
const MAX_CALLS: usize = MAX_DEPTH + 200;
/// Levels that `..` may go down inside each other: a filter at the deepest place can begin at the root again.
const MAX_DESCENTS: usize = 2 * MAX_DEPTH;
/// Values that a path may match.
const MAX_FOUND: usize = 2_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Read,
    /// Values will change: their places are wanted.
    Change,
    /// They will also be removed. valkey-json then sees a fault in a name where no object is.
    Delete,
    /// Or set, which can add members.
    Set,
}

/// A value that a path names.
#[derive(Clone, Debug)]
pub struct Found<'a> {
    pub node: Node<'a>,
    /// The numbers of the items that lead to it. Those who only read need not have them.
    pub place: Vec<u32>,
}

/// What a path names.
#[derive(Clone, Debug, Default)]
pub struct Selection<'a> {
    pub found: Vec<Found<'a>>,
    /// Places of objects that lack the path's last name, which can be added.
    pub missing: Vec<Vec<u32>>,
    /// That name.
    pub name: Vec<u8>,
}

pub(super) struct Search<'a, 's> {
    pub dialect: Dialect,
    many: bool,
    purpose: Purpose,
    pub root: Node<'a>,
    keeps_places: bool,
    trail: Vec<u32>,
    descended: bool,
    pub shared: &'s mut Shared<'a>,
    into: Selection<'a>,
}

/// Finds the values that a path names, in its order.
///
/// # Errors
/// valkey-json's faults. A command decides which of them matter: see [`Fault`].
pub fn select<'a>(
    root: Node<'a>,
    path: &Path,
    purpose: Purpose,
) -> (Selection<'a>, Result<(), Fault>) {
    let mut shared = Shared::default();
    let mut search = Search::new(path.dialect, root, &mut shared);
    (search.many, search.purpose) = (path.many, purpose);
    search.keeps_places |= purpose != Purpose::Read;
    let result = search.run(root, &path.steps);
    (search.into, result)
}

/// Each value once, in its first place. Equal ones may share their memory, so only places tell them apart.
pub fn unique(found: Vec<Found<'_>>) -> Vec<Found<'_>> {
    if found.is_sorted_by(|a, b| a.place < b.place) {
        return found;
    }
    let mut order: Vec<usize> = (0..found.len()).collect();
    order.sort_by(|a, b| found[*a].place.cmp(&found[*b].place));
    order.dedup_by(|a, b| found[*a].place == found[*b].place);
    order.sort_unstable();
    let mut order = order.into_iter().peekable();
    let first = |(at, _): &(usize, Found<'_>)| order.next_if_eq(at).is_some();
    let found = found.into_iter().enumerate().filter(first);
    found.map(|(_, found)| found).collect()
}

pub(super) fn items(node: Node<'_>) -> Option<List<'_>> {
    match node.value() {
        Value::Array(items) | Value::Object(items) => Some(items),
        _ => None,
    }
}

impl<'a, 's> Search<'a, 's> {
    /// A search for reading, as filters have them.
    pub fn new(dialect: Dialect, root: Node<'a>, shared: &'s mut Shared<'a>) -> Search<'a, 's> {
        Search {
            dialect,
            many: true,
            purpose: Purpose::Read,
            root,
            keeps_places: false,
            trail: Vec::new(),
            descended: false,
            shared,
            into: Selection::default(),
        }
    }

    /// Follows a whole path.
    fn run(&mut self, from: Node<'a>, steps: &[Step]) -> Result<(), Fault> {
        self.keeps_places |= self.valkey() && steps.contains(&Step::Descend);
        let result = self.follow(from, steps);
        if self.valkey() && self.descended {
            self.into.found = unique(std::mem::take(&mut self.into.found));
        }
        result
    }

    /// The values of a path in a filter.
    pub fn values(mut self, from: Node<'a>, steps: &[Step]) -> Result<Vec<Found<'a>>, Fault> {
        self.run(from, steps)?;
        Ok(self.into.found)
    }

    pub fn valkey(&self) -> bool {
        self.dialect == Dialect::Valkey
    }

    /// Counts what was looked at.
    pub fn spend(&mut self, work: usize) -> Result<(), Fault> {
        self.shared.work += work;
        if self.shared.work > MAX_WORK {
            return Err(Fault::TooManyMatches);
        }
        Ok(())
    }

    /// The member of a name.
    pub fn member(
        &mut self,
        members: List<'a>,
        name: &[u8],
    ) -> Result<Option<(usize, Node<'a>)>, Fault> {
        self.spend(members.search_cost())?;
        Ok(members.member(name))
    }

    fn found(&mut self, node: Node<'a>) -> Result<(), Fault> {
        if self.into.found.len() >= MAX_FOUND {
            return Err(Fault::TooManyMatches);
        }
        let place = match self.keeps_places {
            true => self.trail.clone(),
            false => Vec::new(),
        };
        self.into.found.push(Found { node, place });
        Ok(())
    }

    fn item(&mut self, number: usize, node: Node<'a>, steps: &[Step]) -> Result<(), Fault> {
        self.trail.push(number as u32);
        let result = self.follow(node, steps);
        self.trail.pop();
        result
    }

    /// One branch of several: only fatal faults end the others.
    fn branch(&mut self, number: usize, node: Node<'a>, steps: &[Step]) -> Result<(), Fault> {
        match self.item(number, node, steps) {
            Err(fault) if fault.is_fatal() => Err(fault),
            _ => Ok(()),
        }
    }

    fn follow(&mut self, node: Node<'a>, steps: &[Step]) -> Result<(), Fault> {
        self.spend(1)?;
        let Some((step, rest)) = steps.split_first() else {
            return self.found(node);
        };
        if self.shared.calls >= MAX_CALLS {
            return Err(Fault::PathTooDeep);
        }
        self.shared.calls += 1;
        let result = self.step(node, step, rest);
        self.shared.calls -= 1;
        result
    }

    fn step(&mut self, node: Node<'a>, step: &Step, rest: &[Step]) -> Result<(), Fault> {
        match step {
            Step::Wrong { fault, .. } => Err(fault.clone()),
            Step::Name(name) => self.name(node, name, rest),
            Step::Names(names) => {
                let Value::Object(members) = node.value() else {
                    return self.no_object();
                };
                for name in names {
                    self.spend(1)?;
                    if let Some((number, member)) = self.member(members, name)? {
                        self.branch(number, member, rest)?;
                    }
                }
                Ok(())
            }
            Step::All => {
                let Some(items) = items(node) else {
                    return match (self.dialect, self.many) {
                        (Dialect::Redis, _) => Ok(()),
                        (Dialect::Valkey, true) => Err(Fault::Wildcard),
                        (Dialect::Valkey, false) => Err(Fault::Path),
                    };
                };
                for (number, (_, item)) in items.iter().enumerate() {
                    self.branch(number, item, rest)?;
                }
                Ok(())
            }
            Step::Descend => {
                self.descended = true;
                self.descend(node, rest)
            }
            Step::Filter { test, in_array } => {
                if *in_array && !matches!(node.value(), Value::Array(_)) {
                    return Err(Fault::Path);
                }
                let Some(passing) = self.filter(node, test)? else {
                    return self.follow(node, rest);
                };
                for (number, item) in passing {
                    self.branch(number, item, rest)?;
                }
                Ok(())
            }
            Step::Index(_) | Step::Indexes(_) | Step::Slice { .. } => match node.value() {
                Value::Array(elements) => self.elements(elements, step, rest),
                _ if self.valkey() => Err(Fault::NotArray),
                _ => Ok(()),
            },
        }
    }

    fn no_object(&self) -> Result<(), Fault> {
        match (self.dialect, self.purpose) {
            (Dialect::Valkey, Purpose::Set | Purpose::Delete) => Err(Fault::NotInsertable),
            _ => Ok(()),
        }
    }

    fn name(&mut self, node: Node<'a>, name: &[u8], rest: &[Step]) -> Result<(), Fault> {
        let Value::Object(members) = node.value() else {
            return self.no_object();
        };
        if let Some((number, member)) = self.member(members, name)? {
            return self.item(number, member, rest);
        }
        if self.purpose == Purpose::Set && !self.descended {
            let is_last = match rest {
                [] | [Step::Descend] => true,
                [Step::Wrong { overlooked, .. }] => *overlooked,
                _ => false,
            };
            if !is_last {
                return Err(Fault::NoPath);
            }
            self.into.missing.push(self.trail.clone());
            self.into.name = name.to_vec();
        }
        Ok(())
    }

    fn elements(&mut self, elements: List<'a>, step: &Step, rest: &[Step]) -> Result<(), Fault> {
        self.spend(elements.search_cost())?;
        let len = elements.len() as i64;
        let element = |index: i64| {
            let index = usize::try_from(index).ok()?;
            Some((index, elements.get(index)?))
        };
        match step {
            Step::Index(index) => match element(self.index(*index, len)) {
                Some((index, element)) => self.item(index, element, rest),
                None if self.valkey() => Err(Fault::OutOfBounds),
                None => Ok(()),
            },
            Step::Indexes(indexes) => {
                for index in indexes {
                    self.spend(elements.search_cost())?;
                    if let Some((index, element)) = element(self.index(*index, len)) {
                        self.item(index, element, rest)?;
                    }
                }
                Ok(())
            }
            Step::Slice { start, end, step } => {
                let bound = |bound: Option<i64>, default: i64| match bound {
                    None => default,
                    Some(bound) if bound < 0 => bound.saturating_add(len).max(0),
                    Some(bound) => bound.min(len),
                };
                let (start, end) = (bound(*start, 0), bound(*end, len));
                let stride = usize::try_from(step.unsigned_abs()).unwrap_or(usize::MAX);
                let (first, last) = match step {
                    1.. => (start, end),
                    // Backwards from the start, which may lie behind the last element.
                    _ => (end + 1, (start + 1).min(len)),
                };
                // Also those in front and in between are passed.
                self.spend(last.max(0) as usize / 32)?;
                let chosen = (elements.iter().enumerate())
                    .take(last.max(0) as usize)
                    .skip(first as usize);
                if *step > 0 {
                    for (number, (_, element)) in chosen.step_by(stride) {
                        self.branch(number, element, rest)?;
                    }
                    return Ok(());
                }
                // The element behind the last is none, but steps are counted from it.
                let skipped = if start < len { 0 } else { stride - 1 };
                let chosen: Vec<_> = chosen.collect();
                for (number, (_, element)) in chosen.into_iter().rev().skip(skipped).step_by(stride)
                {
                    self.branch(number, element, rest)?;
                }
                Ok(())
            }
            _ => unreachable!("only these steps choose elements"),
        }
    }

    /// An index counted from the start. RedisJSON takes the first element where one lies before the start.
    fn index(&self, index: i64, len: i64) -> i64 {
        match index {
            0.. => index,
            _ if self.valkey() => index.saturating_add(len),
            _ => index.saturating_add(len).max(0),
        }
    }

    fn descend(&mut self, node: Node<'a>, steps: &[Step]) -> Result<(), Fault> {
        if self.shared.descents >= MAX_DESCENTS {
            return Err(Fault::PathTooDeep);
        }
        let items = items(node);
        if self.valkey() && items.is_none() {
            return Ok(());
        }
        match self.follow(node, steps) {
            Err(fault) if fault.is_fatal() => return Err(fault),
            _ => {}
        }
        for (number, (_, item)) in items.into_iter().flatten().enumerate() {
            self.trail.push(number as u32);
            self.shared.descents += 1;
            self.descend(item, steps)?;
            self.shared.descents -= 1;
            self.trail.pop();
        }
        Ok(())
    }
}
