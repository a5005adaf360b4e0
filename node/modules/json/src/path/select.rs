//! Path evaluation: finds the values that a path selects.

use super::budget::{Budget, Cost};
use super::filter::Shared;
use super::{Dialect, Fault, Path, Step};
use crate::parse::MAX_DEPTH;
use crate::tree::{List, Node, Value};

/// Recursion limit: one call per document level, plus some for steps that stay on the same level.
const MAX_CALLS: usize = MAX_DEPTH + 200;
/// Limit on the total depth of nested `..` descents. A filter at the deepest level can start again
/// from the root.
const MAX_DESCENTS: usize = 2 * MAX_DEPTH;
/// Factor on the size of the matches of a path with several `..`. Such a path can select each value
/// many times, so on a large document it has to fail long before it has used the whole allowance.
const REPEATING_WEIGHT: usize = 8;
/// Number of values that can be skipped for the cost of visiting one.
const SKIPS_PER_STEP: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Read,
    /// The values will be modified, so their locations are needed.
    Change,
    /// The values will be removed. valkey-json then reports an error for a name step on a
    /// non-object.
    Delete,
    /// The values will be set, which may add new members.
    Set,
}

/// A value selected by a path.
#[derive(Clone, Debug)]
pub struct Found<'a> {
    pub node: Node<'a>,
    /// The value's location: the item indices leading to it from the root. May be empty for a
    /// read-only search.
    pub place: Vec<u32>,
}

/// The result of evaluating a path.
#[derive(Clone, Debug, Default)]
pub struct Selection<'a> {
    pub found: Vec<Found<'a>>,
    /// The locations of objects that lack the path's final member, to which it can be added.
    pub missing: Vec<Vec<u32>>,
    /// The name of that missing member.
    pub name: Vec<u8>,
}

pub(super) struct Search<'a, 's> {
    pub dialect: Dialect,
    many: bool,
    purpose: Purpose,
    pub root: Node<'a>,
    keeps_places: bool,
    /// Factor on the size of each match. It is zero inside a filter, which returns no matches.
    weight: usize,
    trail: Vec<u32>,
    descended: bool,
    pub shared: &'s mut Shared<'a>,
    into: Selection<'a>,
}

/// Finds the values that a path selects, in path order, within the limits that apply to each
/// document of an index or a query.
///
/// # Errors
///
/// Returns valkey-json's errors along with the partial selection. Each command decides which errors
/// to report: see [`Fault`].
pub fn select<'a>(
    root: Node<'a>,
    path: &Path,
    purpose: Purpose,
) -> (Selection<'a>, Result<(), Fault>) {
    select_within(Some(&Budget::per_document(usize::MAX)), root, path, purpose)
}

/// Returns the values that [`select`] finds for a read.
///
/// # Errors
///
/// Also fails, with [`Fault::NoMemory`], if the search may take more than `room` bytes.
pub fn select_nodes<'a>(root: Node<'a>, path: &Path, room: usize) -> Result<Vec<Node<'a>>, Fault> {
    let budget = Budget::per_document(room);
    match evaluate(Some(&budget), root, path, Purpose::Read) {
        (_, Err(_), spent) if spent.exceeds(room) => Err(Fault::NoMemory),
        (all, result, _) => result.map(|()| all.found.into_iter().map(|it| it.node).collect()),
    }
}

/// Like [`select`], but charges a command's budget. Without a budget, the cost is not limited.
pub fn select_within<'a>(
    budget: Option<&Budget>,
    root: Node<'a>,
    path: &Path,
    purpose: Purpose,
) -> (Selection<'a>, Result<(), Fault>) {
    let (selection, result, _) = evaluate(budget, root, path, purpose);
    (selection, result)
}

fn evaluate<'a>(
    budget: Option<&Budget>,
    root: Node<'a>,
    path: &Path,
    purpose: Purpose,
) -> (Selection<'a>, Result<(), Fault>, Cost) {
    let mut shared = Shared::default();
    shared.limit = Budget::limit(budget, root.memory());
    shared.room = budget.map_or(usize::MAX, Budget::room);
    shared.patterns = budget.map(|it| it.patterns.take()).unwrap_or_default();
    let mut search = Search::new(path.dialect, root, &mut shared);
    (search.many, search.purpose) = (path.many, purpose);
    search.keeps_places |= purpose != Purpose::Read;
    let mut descents = path.steps.iter().filter(|it| matches!(it, Step::Descend));
    search.weight = descents.nth(1).map_or(1, |_| REPEATING_WEIGHT);
    let result = search.run(root, &path.steps);
    if let Some(budget) = budget {
        budget.charge(search.shared.spent, root.memory());
        budget
            .patterns
            .replace(std::mem::take(&mut search.shared.patterns));
    }
    (search.into, result, search.shared.spent)
}

/// Removes duplicates, keeping each first occurrence. Compares locations, because distinct but
/// equal values may share memory.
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
    /// Creates a read-only search, as used by filters.
    pub fn new(dialect: Dialect, root: Node<'a>, shared: &'s mut Shared<'a>) -> Search<'a, 's> {
        Search {
            dialect,
            many: true,
            purpose: Purpose::Read,
            root,
            keeps_places: false,
            weight: 0,
            trail: Vec::new(),
            descended: false,
            shared,
            into: Selection::default(),
        }
    }

    /// Evaluates a whole path.
    fn run(&mut self, from: Node<'a>, steps: &[Step]) -> Result<(), Fault> {
        self.keeps_places |= self.valkey() && steps.contains(&Step::Descend);
        let result = self.follow(from, steps);
        if self.valkey() && self.descended && result != Err(Fault::TooManyMatches) {
            self.into.found = unique(std::mem::take(&mut self.into.found));
        }
        result
    }

    /// Evaluates a path inside a filter.
    pub fn values(mut self, from: Node<'a>, steps: &[Step]) -> Result<Vec<Found<'a>>, Fault> {
        let matches = self.shared.spent.matches;
        self.run(from, steps)?;
        // The filter drops these matches at once.
        self.shared.spent.matches = matches;
        Ok(self.into.found)
    }

    pub fn valkey(&self) -> bool {
        self.dialect == Dialect::Valkey
    }

    /// Fails unless there is memory to collect `count` candidates for a match.
    pub fn check_room(&self, count: usize) -> Result<(), Fault> {
        const CANDIDATE_BYTES: usize = 128;
        /// The process's reserve covers this many, so that a full node still filters.
        const UNCHECKED_MAX: usize = 1 << 15;
        // A candidate that is only kept takes less than one that is being tested.
        let count = count + self.shared.held / 4;
        match count <= UNCHECKED_MAX || count <= self.shared.room / CANDIDATE_BYTES {
            true => Ok(()),
            false => Err(Fault::NoMemory),
        }
    }

    /// Charges `work` against the search's budget.
    pub fn spend(&mut self, work: usize) -> Result<(), Fault> {
        self.shared.spent.steps += work;
        if self.shared.spent.steps > self.shared.limit.steps {
            return Err(Fault::TooManyMatches);
        }
        Ok(())
    }

    /// Looks up a member by name, charging the cost of the lookup.
    pub fn member(
        &mut self,
        members: List<'a>,
        name: &[u8],
    ) -> Result<Option<(usize, Node<'a>)>, Fault> {
        self.spend(members.search_cost() + name.len() / 256)?;
        Ok(members.member(name))
    }

    /// Charges a match of `bytes` bytes at the current location.
    fn count_match(&mut self, bytes: usize) -> Result<(), Fault> {
        let levels = if self.keeps_places {
            self.trail.len()
        } else {
            0
        };
        let Shared { spent, limit, .. } = &mut *self.shared;
        spent.matches += 1;
        spent.levels += levels;
        spent.bytes = spent.bytes.saturating_add(self.weight * (bytes + levels));
        if spent.matches > limit.matches || spent.levels > limit.levels || spent.bytes > limit.bytes
        {
            return Err(Fault::TooManyMatches);
        }
        Ok(())
    }

    fn found(&mut self, node: Node<'a>) -> Result<(), Fault> {
        self.count_match(match node {
            Node::Packed(bytes) => bytes.len(),
            // In a deeply nested value, most of the memory is overhead that no command reads.
            Node::Large(large) => large.memory.min(large.text),
        })?;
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

    /// Evaluates one of several branches. Only fatal errors propagate and abort the other branches.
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
        let held = self.shared.held;
        let result = self.step(node, step, rest);
        self.shared.held = held;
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
                self.shared.held += passing.capacity();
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
            self.count_match(name.len())?;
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
                    self.spend(elements.search_cost().max(1))?;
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
                    // Go backwards from `start`, which may be past the last element.
                    _ => (end + 1, (start + 1).min(len)),
                };
                // Skipped elements also have to be traversed.
                self.spend(last.max(0) as usize / SKIPS_PER_STEP)?;
                let chosen = (elements.iter().enumerate())
                    .take(last.max(0) as usize)
                    .skip(first as usize);
                if *step > 0 {
                    for (number, (_, element)) in chosen.step_by(stride) {
                        self.branch(number, element, rest)?;
                    }
                    return Ok(());
                }
                // A `start` past the last element selects no element itself, but strides still
                // count from it.
                let skipped = if start < len { 0 } else { stride - 1 };
                self.check_room((last - first).max(0) as usize)?;
                let chosen: Vec<_> = chosen.collect();
                self.shared.held += chosen.capacity();
                for (number, (_, element)) in chosen.into_iter().rev().skip(skipped).step_by(stride)
                {
                    self.branch(number, element, rest)?;
                }
                Ok(())
            }
            _ => unreachable!("only these steps choose elements"),
        }
    }

    /// Resolves a negative index. RedisJSON clamps an index before the start to the first element.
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
            // valkey-json skips scalars without visiting them.
            self.spend(usize::from(
                self.valkey() && (number + 1) % SKIPS_PER_STEP == 0,
            ))?;
            self.trail.push(number as u32);
            self.shared.descents += 1;
            self.descend(item, steps)?;
            self.shared.descents -= 1;
            self.trail.pop();
        }
        Ok(())
    }
}
