//! Evaluation of filter expressions in paths.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};

use super::budget::Cost;
use super::pattern_cache::Patterns;
use super::select::{Found, Search, items};
use super::{Dialect, Fault, Operator, Step, Term, Test};
use crate::tree::{Node, Value};

/// State shared between a search and the nested searches of its filters.
#[derive(Debug, Default)]
pub(super) struct Shared<'a> {
    pub spent: Cost,
    pub limit: Cost,
    /// The memory that the search may allocate, in bytes.
    pub room: usize,
    /// The number of candidates that enclosing steps and tests keep.
    pub held: usize,
    /// The current recursion depth.
    pub calls: usize,
    /// The current total depth of all nested `..` descents.
    pub descents: usize,
    /// Cached results of `$` paths, keyed by the address of their steps.
    roots: HashMap<usize, Option<Node<'a>>>,
    /// The regular expressions that have been charged to the allowance.
    pub patterns: Patterns,
}

impl<'a> Search<'a, '_> {
    /// Returns the items of `node` that pass a test, in reply order. Returns `None` if the test
    /// applies to `node` itself and it passes.
    pub fn filter(
        &mut self,
        node: Node<'a>,
        test: &Test,
    ) -> Result<Option<Vec<(usize, Node<'a>)>>, Fault> {
        if !self.valkey() {
            let Some(items) = items(node) else {
                return Ok(match self.passes(node, test)? {
                    true => None,
                    false => Some(Vec::new()),
                });
            };
            let mut all = Vec::new();
            for (number, (_, item)) in items.iter().enumerate() {
                if self.passes(item, test)? {
                    self.check_room(all.len())?;
                    all.push((number, item));
                }
            }
            return Ok(Some(all));
        }
        // valkey-json evaluates all `$` paths, even if there is nothing to compare them with.
        self.read_roots(test)?;
        if let Value::Array(elements) = node.value() {
            self.check_room(elements.len())?;
            let elements: Vec<_> = elements.iter().map(|(_, element)| element).collect();
            let passing = self.choose(elements.len(), test, &|search, number, test| {
                search.element_passes(elements[number], test)
            })?;
            let passing = passing.into_iter();
            return Ok(Some(passing.map(|at| (at, elements[at])).collect()));
        }
        let alone = self.choose(1, test, &|search, _, test| search.value_passes(node, test))?;
        Ok(alone.is_empty().then(Vec::new))
    }

    /// Returns the indices that pass, in valkey-json's order: for `a || b`, those that pass `a`
    /// come first.
    fn choose(
        &mut self,
        len: usize,
        test: &Test,
        passes: &dyn Fn(&mut Self, usize, &Test) -> Result<bool, Fault>,
    ) -> Result<Vec<usize>, Fault> {
        self.check_room(len)?;
        let held = self.shared.held;
        match test {
            Test::Any(tests) => {
                let (mut all, mut seen) = (Vec::new(), HashSet::new());
                for test in tests {
                    self.shared.held = held + all.len();
                    let passing = self.choose(len, test, passes)?.into_iter();
                    all.extend(passing.filter(|number| seen.insert(*number)));
                }
                Ok(all)
            }
            Test::All(tests) => {
                let mut all = self.choose(len, &tests[0], passes)?;
                for test in &tests[1..] {
                    self.shared.held = held + all.capacity();
                    let passing: HashSet<_> = self.choose(len, test, passes)?.into_iter().collect();
                    all.retain(|number| passing.contains(number));
                }
                Ok(all)
            }
            _ => {
                self.spend(len.max(1))?;
                let mut all = Vec::new();
                for number in 0..len {
                    if passes(self, number, test)? {
                        all.push(number);
                    }
                }
                Ok(all)
            }
        }
    }

    fn read_roots(&mut self, test: &Test) -> Result<(), Fault> {
        match test {
            Test::Any(tests) | Test::All(tests) => {
                tests.iter().try_for_each(|test| self.read_roots(test))
            }
            Test::Compare(left, _, right) => {
                for term in [left, right] {
                    match term {
                        Term::Root(steps) => {
                            let value = self.root_value(steps)?;
                            if value.is_none_or(Node::is_container) {
                                return Err(Fault::Path);
                            }
                        }
                        Term::Item(steps) => {
                            if let [_, Step::Filter { test, .. }] = &steps[..] {
                                self.read_roots(test)?;
                            }
                        }
                        Term::Value(_) => {}
                    }
                }
                Ok(())
            }
            Test::Exists(Term::Item(steps)) => match &steps[..] {
                [_, Step::Filter { test, .. }] => self.read_roots(test),
                _ => Ok(()),
            },
            Test::Exists(_) => Ok(()),
        }
    }

    /// Returns whether an array element passes a test, with valkey-json's semantics.
    fn element_passes(&mut self, element: Node<'a>, test: &Test) -> Result<bool, Fault> {
        let steps = match test {
            Test::Compare(Term::Item(steps), ..) | Test::Exists(Term::Item(steps)) => &steps[..],
            _ => return Ok(false),
        };
        let Some((Step::Name(name), inner)) = steps.split_first() else {
            return self.compares(element, test);
        };
        let Value::Object(members) = element.value() else {
            return Ok(false);
        };
        let Some((_, member)) = self.member(members, name)? else {
            return Ok(false);
        };
        match (inner, member.value()) {
            ([], _) if matches!(test, Test::Exists(_)) => Ok(true),
            ([], _) => self.compares(member, test),
            ([Step::Index(index)], Value::Array(elements)) => {
                self.spend(elements.search_cost())?;
                let len = elements.len() as i64;
                let index = if *index < 0 {
                    index.saturating_add(len)
                } else {
                    *index
                };
                match usize::try_from(index).ok().and_then(|at| elements.get(at)) {
                    Some(element) => self.compares(element, test),
                    None => Ok(false),
                }
            }
            ([Step::Filter { test, .. }], Value::Array(elements)) => {
                for (_, element) in elements {
                    self.spend(1)?;
                    if self.compares(element, test)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            _ => Ok(false),
        }
    }

    /// Returns whether a non-array value itself passes a test, with valkey-json's semantics.
    fn value_passes(&mut self, value: Node<'a>, test: &Test) -> Result<bool, Fault> {
        match (value.value(), test) {
            (Value::Object(members), Test::Compare(Term::Item(steps), ..)) => {
                let name = match &steps[..] {
                    // For a bare `@`, valkey-json looks up the member with the empty name.
                    [] => &[][..],
                    [Step::Name(name)] => name,
                    _ => return Ok(false),
                };
                match self.member(members, name)? {
                    Some((_, member)) => self.compares(member, test),
                    None => Ok(false),
                }
            }
            (Value::Object(members), Test::Exists(Term::Item(steps))) => match &steps[..] {
                [Step::Name(name)] => Ok(self.member(members, name)?.is_some()),
                _ => Ok(false),
            },
            (_, Test::Compare(Term::Item(steps), ..)) if steps.is_empty() => {
                self.compares(value, test)
            }
            (_, Test::Exists(Term::Item(steps))) if steps.len() == 1 => Err(Fault::Path),
            _ => Ok(false),
        }
    }

    fn compares(&mut self, left: Node<'a>, test: &Test) -> Result<bool, Fault> {
        let Test::Compare(_, operator, right) = test else {
            return Ok(false);
        };
        let right = match right {
            Term::Value(value) => Some(value.root()),
            Term::Root(steps) => self.root_value(steps)?,
            Term::Item(_) => None,
        };
        self.compare(Some(left), *operator, right)
    }

    /// Returns whether an item passes a test, with RedisJSON's semantics.
    fn passes(&mut self, item: Node<'a>, test: &Test) -> Result<bool, Fault> {
        match test {
            Test::Any(tests) => {
                for test in tests {
                    if self.passes(item, test)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            Test::All(tests) => {
                for test in tests {
                    if !self.passes(item, test)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            Test::Exists(term) => {
                self.spend(1)?;
                Ok(self.term(item, term)?.is_some())
            }
            Test::Compare(left, operator, right) => {
                self.spend(1)?;
                let (left, right) = (self.term(item, left)?, self.term(item, right)?);
                self.compare(left, *operator, right)
            }
        }
    }

    /// Evaluates a term. Returns `None` unless it yields exactly one value.
    fn term<'t>(&mut self, item: Node<'a>, term: &'t Term) -> Result<Option<Node<'t>>, Fault>
    where
        'a: 't,
    {
        match term {
            Term::Value(value) => Ok(Some(value.root())),
            Term::Root(steps) => Ok(self.root_value(steps)?),
            Term::Item(steps) => match (&steps[..], item.value()) {
                ([], _) => Ok(Some(item)),
                ([Step::Name(name)], Value::Object(members)) => {
                    Ok(self.member(members, name)?.map(|(_, member)| member))
                }
                _ => Ok(only(self.inner(item, steps)?)),
            },
        }
    }

    fn inner(&mut self, from: Node<'a>, steps: &[Step]) -> Result<Vec<Found<'a>>, Fault> {
        Search::new(self.dialect, self.root, self.shared).values(from, steps)
    }

    fn root_value(&mut self, steps: &[Step]) -> Result<Option<Node<'a>>, Fault> {
        let address = steps.as_ptr() as usize;
        if let Some(value) = self.shared.roots.get(&address) {
            return Ok(*value);
        }
        let value = only(self.inner(self.root, steps)?);
        self.shared.roots.insert(address, value);
        Ok(value)
    }

    fn compare(
        &mut self,
        left: Option<Node<'_>>,
        operator: Operator,
        right: Option<Node<'_>>,
    ) -> Result<bool, Fault> {
        let redis = self.dialect == Dialect::Redis;
        let (Some(left), Some(right)) = (left, right) else {
            return Ok(redis && operator == Operator::NotEqual);
        };
        if operator == Operator::Matches {
            return match (left.value(), right.value()) {
                (Value::String(text), Value::String(pattern)) => self.matches(text, pattern),
                _ => Ok(false),
            };
        }
        let values = (left.value(), right.value());
        let smaller = left.memory().min(right.memory());
        self.spend(match values {
            (Value::Array(_), Value::Array(_)) | (Value::Object(_), Value::Object(_)) => {
                smaller / 4
            }
            (Value::Number(_) | Value::Int(_), Value::Number(_) | Value::Int(_)) => {
                (left.memory() + right.memory()) / 64
            }
            _ => smaller / 256,
        })?;
        let order = order(values.0, values.1);
        if !redis && matches!(left.value(), Value::Null) {
            return Ok(order.is_some() && operator == Operator::Equal);
        }
        let Some(order) = order else {
            if redis {
                self.check_room(compared_members(if left.memory() == smaller {
                    left
                } else {
                    right
                }))?;
            }
            let equal = redis && left.is_container() && left == right;
            return Ok(match operator {
                Operator::Equal => equal,
                Operator::NotEqual => redis && !equal,
                _ => false,
            });
        };
        Ok(match operator {
            Operator::Less => order.is_lt(),
            Operator::LessOrEqual => order.is_le(),
            Operator::Greater => order.is_gt(),
            Operator::GreaterOrEqual => order.is_ge(),
            Operator::Equal => order.is_eq(),
            Operator::NotEqual => order.is_ne(),
            Operator::Matches => false,
        })
    }
}

/// Returns how many members a comparison with `node` may index at the same time.
fn compared_members(node: Node<'_>) -> usize {
    let (Node::Large(large), Some(all)) = (node, items(node)) else {
        return 0;
    };
    let below = all.iter().map(|(_, item)| compared_members(item)).max();
    usize::from(large.object) * all.len() + below.unwrap_or(0)
}

fn only(found: Vec<Found<'_>>) -> Option<Node<'_>> {
    match &found[..] {
        [one] => Some(one.node),
        _ => None,
    }
}

fn order(a: Value<'_>, b: Value<'_>) -> Option<Ordering> {
    let doubles = |a: f64, b: f64| a.partial_cmp(&b);
    match (a, b) {
        (Value::Null, Value::Null) => Some(Ordering::Equal),
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(&b)),
        (Value::Int(a), Value::Int(b)) => Some(a.cmp(&b)),
        (Value::Int(a), Value::Number(b)) => doubles(a as f64, b.to_double()),
        (Value::Number(a), Value::Int(b)) => doubles(a.to_double(), b as f64),
        (Value::Number(a), Value::Number(b)) => doubles(a.to_double(), b.to_double()),
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        _ => None,
    }
}
