//! Applies edits to the values that a path selected, individually or in bulk, and records the
//! effects for replicas.

use std::borrow::Cow;
use std::ops::Range;
use std::rc::Rc;

use super::effect::{self, Effect};
use super::{Change, Context};
use crate::builder::Builder;
use crate::edit::NewItem;
use crate::tree::{Document, Node, PIECE, Value};

/// A value to insert into a document.
#[derive(Clone, Debug)]
pub struct Given<'a> {
    pub value: Document,
    /// The client's original text, if replicas would parse it to the same value.
    text: Option<&'a [u8]>,
}

impl<'a> Given<'a> {
    pub fn with_text(value: Document, text: &'a [u8]) -> Given<'a> {
        let text = Some(text);
        Given { value, text }
    }

    pub fn text(&self) -> Cow<'a, [u8]> {
        match self.text {
            Some(text) => text.into(),
            None => self.value.to_text().into(),
        }
    }
}

impl From<Document> for Given<'_> {
    fn from(value: Document) -> Self {
        Given { value, text: None }
    }
}

/// An edit of a single value.
#[derive(Clone, Debug)]
pub enum Edit<'a> {
    Set(Given<'a>),
    Remove,
    /// Removes the value as RedisJSON does: in an object, the last member moves into its position;
    /// in an array, later elements shift down.
    Swap,
    /// Adds a new member to an object.
    Add(Vec<u8>, Given<'a>),
    /// Inserts elements into an array before the given index.
    Insert(usize, Rc<[Given<'a>]>),
    /// Removes the array element at the given index.
    Cut(usize),
    /// Trims an array to the given range.
    Keep(Range<usize>),
    /// Appends to a string.
    Extend(Given<'a>),
}

fn len(node: Option<Node<'_>>) -> usize {
    match node.map(Node::value) {
        Some(Value::Array(items) | Value::Object(items)) => items.len(),
        _ => 0,
    }
}

impl Edit<'_> {
    /// Returns whether the edit can be applied to the value at `place`.
    pub fn fits(&self, document: &Document, place: &[u32]) -> bool {
        match (self, document.at(place).map(Node::value)) {
            (Edit::Set(_), Some(_)) => true,
            // The root cannot be removed here, because that would require deleting the key.
            (Edit::Remove | Edit::Swap, Some(_)) => !place.is_empty(),
            (Edit::Add(name, _), Some(Value::Object(members))) => members.member(name).is_none(),
            (Edit::Insert(at, _), Some(Value::Array(elements))) => *at <= elements.len(),
            (Edit::Keep(range), Some(Value::Array(elements))) => range.end <= elements.len(),
            (Edit::Extend(more), Some(Value::String(_))) => {
                matches!(more.value.root().value(), Value::String(_))
            }
            _ => false,
        }
    }

    /// Applies the edit at `place`, where it must [`fit`](Self::fits).
    pub fn run(&self, document: &mut Document, place: &[u32]) {
        match self {
            Edit::Set(given) => document.set(place, &given.value),
            Edit::Remove => document.remove(place),
            Edit::Swap => {
                let (&item, above) = place.split_last().expect("the document itself stays");
                let Some(Value::Object(members)) = document.at(above).map(Node::value) else {
                    return document.remove(place);
                };
                let last = members.len() - 1;
                let (name, value) = members.item(last).expect("the last member is there");
                let moved = NewItem::member(name, &value.to_document());
                document.splice(above, last..last + 1, &[]);
                let item = item as usize;
                if item < last {
                    document.splice(above, item..item + 1, &[moved]);
                }
            }
            Edit::Add(name, given) => {
                let end = len(document.at(place));
                let member = NewItem::member(name, &given.value);
                document.splice(place, end..end, &[member]);
            }
            Edit::Insert(at, values) => {
                let elements = values.iter().map(|given| NewItem::element(&given.value));
                document.splice(place, *at..*at, &elements.collect::<Vec<_>>());
            }
            Edit::Cut(at) => document.splice(place, *at..*at + 1, &[]),
            Edit::Keep(range) => {
                let end = len(document.at(place));
                document.splice(place, range.end..end, &[]);
                document.splice(place, 0..range.start, &[]);
            }
            Edit::Extend(more) => {
                let old = document.at(place).map(Node::value);
                let (Some(Value::String(old)), Value::String(more)) =
                    (old, more.value.root().value())
                else {
                    unreachable!("only strings get longer");
                };
                document.set(place, &Document::string(&[old, more].concat()));
            }
        }
    }
}

/// Returns whether an edit of this many locations rebuilds their common ancestor.
pub fn is_bulk(document: &Document, places: usize) -> bool {
    /// Up to this many locations are edited individually, regardless of the document's size.
    const FEW: usize = 100;
    places > FEW && places * PIECE > document.text_len()
}

/// Once the keys and paths in its effects exceed both this and the document's size, an update
/// continues in bulk.
pub const ADDRESS_BYTES: usize = 64 << 10;

/// Edits a document and records the corresponding effects for replicas.
pub struct Editor<'d, 'a> {
    context: &'d Context,
    document: &'d mut Document,
    changed: bool,
    effects: Vec<Effect<'a>>,
    /// The total length of the effects' keys and paths.
    address_bytes: usize,
}

impl<'d, 'a> Editor<'d, 'a> {
    pub fn new(context: &'d Context, document: &'d mut Document) -> Editor<'d, 'a> {
        Editor {
            context,
            document,
            changed: false,
            effects: Vec::new(),
            address_bytes: 0,
        }
    }

    pub fn document(&self) -> &Document {
        self.document
    }

    /// Returns the resulting change to the key.
    pub fn change(self) -> Change<'a> {
        match self.changed {
            true => Change::Changed(self.effects),
            false => Change::Unchanged,
        }
    }

    /// Applies an edit and records its effect. Returns 0, unless other servers could not parse the
    /// edit's path. The effect then sets a whole enclosing value, and its size is returned.
    fn edit(&mut self, place: &[u32], edit: &Edit<'a>) -> usize {
        self.changed = true;
        if !self.context.has_copies {
            edit.run(self.document, place);
            return 0;
        }
        let effect = effect::of(self.document, place, edit, self.context.dialect);
        edit.run(self.document, place);
        let (effect, len) = match effect {
            Ok(effect) => (effect, 0),
            Err(steps) => {
                let effect = effect::whole(self.document, &place[..steps]);
                let len = effect.args.iter().map(|arg| arg.len()).sum();
                (effect, len)
            }
        };
        self.address_bytes += self.context.budget.key_len + effect.args[0].len();
        self.effects.push(effect);
        len
    }

    /// Edits the values at several locations. `plan` receives an index into `places` and the value
    /// there, and returns an optional edit and a result. The results are returned in the order of
    /// `places`.
    ///
    /// Nested values are edited before their ancestors, and later values before earlier ones, so
    /// that the remaining locations stay valid. A location that occurs twice is edited twice.
    pub fn each<T>(
        &mut self,
        places: &[Vec<u32>],
        mut plan: impl FnMut(usize, Node<'_>) -> (Option<Edit<'a>>, T),
    ) -> Vec<T> {
        if let [place] = places {
            let value = self.document.at(place).expect("a place leads to a value");
            let (edit, result) = plan(0, value);
            if let Some(edit) = edit {
                self.edit(place, &edit);
            }
            return vec![result];
        }
        let mut order: Vec<usize> = (0..places.len()).collect();
        if is_bulk(self.document, places.len()) {
            return in_order(self.all(places, order, plan));
        }
        order.sort_by(|a, b| places[*b].cmp(&places[*a]));
        let mut results = Vec::with_capacity(places.len());
        let mut rest = &order[..];
        while let Some((&at, after)) = rest.split_first() {
            rest = after;
            let place = &places[at];
            let value = self
                .document
                .at(place)
                .expect("pending locations remain valid");
            let (edit, result) = plan(at, value);
            results.push((at, result));
            let noted = edit.map_or(0, |edit| self.edit(place, &edit));
            // Switch to a bulk edit if replicas would otherwise receive the same large value, key or
            // path repeatedly.
            let repeats = |size: usize| {
                noted * rest.len() > size || self.address_bytes > size.max(ADDRESS_BYTES)
            };
            if rest.len() > 1 && repeats(self.document.text_len()) {
                results.extend(self.all(places, rest.to_vec(), plan));
                break;
            }
        }
        in_order(results)
    }

    /// Edits the locations selected by `order` in bulk, by rebuilding their common ancestor.
    fn all<T>(
        &mut self,
        places: &[Vec<u32>],
        mut order: Vec<usize>,
        plan: impl FnMut(usize, Node<'_>) -> (Option<Edit<'a>>, T),
    ) -> Vec<(usize, T)> {
        order.sort_by(|a, b| places[*a].cmp(&places[*b]));
        let (first, last) = (&places[order[0]], &places[order[order.len() - 1]]);
        let mut above = (first.iter().zip(last)).take_while(|(a, b)| a == b).count();
        // An edited value may be removed, so the rebuilt value must be a proper ancestor.
        above = above.min(first.len().saturating_sub(1));
        let above = &first[..above];
        let mut making = BulkEdit {
            places,
            plan,
            results: Vec::with_capacity(order.len()),
            changed: false,
        };
        let old = self.document.at(above).expect("places lead to values");
        let new = making.value(old, above.len(), &order);
        if making.changed {
            let new = new.expect("the whole document is not removed");
            self.edit(above, &Edit::Set(new.into()));
        }
        making.results
    }
}

fn in_order<T>(mut results: Vec<(usize, T)>) -> Vec<T> {
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Rebuilds a value while applying edits at many locations.
struct BulkEdit<'p, F, T> {
    places: &'p [Vec<u32>],
    plan: F,
    results: Vec<(usize, T)>,
    changed: bool,
}

impl<'a, F, T> BulkEdit<'_, F, T>
where
    F: FnMut(usize, Node<'_>) -> (Option<Edit<'a>>, T),
{
    /// Returns the rebuilt value, or `None` if it is removed. `order` lists the sorted locations
    /// within it, which share their first `steps` path steps.
    fn value(&mut self, old: Node<'_>, steps: usize, order: &[usize]) -> Option<Document> {
        let own = order
            .iter()
            .take_while(|at| self.places[**at].len() == steps);
        let (own, inside) = order.split_at(own.count());
        let mut value = match inside {
            [] => old.to_document(),
            _ => self.items(old, steps, inside),
        };
        for &at in own {
            let (edit, result) = (self.plan)(at, value.root());
            self.results.push((at, result));
            self.changed |= edit.is_some();
            match edit {
                None => {}
                Some(Edit::Remove | Edit::Swap) => return None,
                Some(edit) => edit.run(&mut value, &[]),
            }
        }
        Some(value)
    }

    fn items(&mut self, old: Node<'_>, steps: usize, mut order: &[usize]) -> Document {
        let (object, items) = match old.value() {
            Value::Array(items) => (false, items),
            Value::Object(items) => (true, items),
            _ => unreachable!("a location passes only through containers"),
        };
        let mut builder = Builder::new();
        builder.begin(object);
        for (number, (name, item)) in items.iter().enumerate() {
            let here = (order.iter()).take_while(|at| self.places[**at][steps] == number as u32);
            let (here, rest) = order.split_at(here.count());
            order = rest;
            let new = match here {
                [] => None,
                _ => match self.value(item, steps + 1, here) {
                    None => continue,
                    new => new,
                },
            };
            if object {
                builder.name(name);
            }
            match new {
                Some(new) => builder.document(&new),
                None => builder.copy(item),
            }
        }
        builder.end();
        builder.build()
    }
}
