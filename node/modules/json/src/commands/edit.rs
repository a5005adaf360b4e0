//! Changes of values that a path has found, one by one or all at once, and the notes for copies.

use std::borrow::Cow;
use std::ops::Range;
use std::rc::Rc;

use super::effect::{self, Effect};
use super::{Change, Context};
use crate::builder::Builder;
use crate::edit::NewItem;
use crate::tree::{Document, Node, PIECE, Value};

/// A value to put into a document.
#[derive(Clone, Debug)]
pub struct Given<'a> {
    pub value: Document,
    /// What a client has sent, if copies read the same in it.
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

/// What becomes of a value.
#[derive(Clone, Debug)]
pub enum Edit<'a> {
    Set(Given<'a>),
    Remove,
    /// The last member of the object takes its place, as in RedisJSON. An array closes the gap.
    Swap,
    /// An object gets a member that it lacks.
    Add(Vec<u8>, Given<'a>),
    /// An array gets elements before that of a number.
    Insert(usize, Rc<[Given<'a>]>),
    /// An array loses an element.
    Cut(usize),
    /// An array keeps these elements only.
    Keep(Range<usize>),
    /// A string gets longer.
    Extend(Given<'a>),
}

fn len(node: Option<Node<'_>>) -> usize {
    match node.map(Node::value) {
        Some(Value::Array(items) | Value::Object(items)) => items.len(),
        _ => 0,
    }
}

impl Edit<'_> {
    /// Whether it can be made at a place.
    pub fn fits(&self, document: &Document, place: &[u32]) -> bool {
        match (self, document.at(place).map(Node::value)) {
            (Edit::Set(_), Some(_)) => true,
            // The document itself stays: its key would have to go.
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

    /// Makes it at a place where it [`fits`](Self::fits).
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

/// Edits a document, and notes for its copies what has become of it.
pub struct Editor<'d, 'a> {
    context: &'d Context,
    document: &'d mut Document,
    changed: bool,
    effects: Vec<Effect<'a>>,
}

impl<'d, 'a> Editor<'d, 'a> {
    pub fn new(context: &'d Context, document: &'d mut Document) -> Editor<'d, 'a> {
        Editor {
            context,
            document,
            changed: false,
            effects: Vec::new(),
        }
    }

    pub fn document(&self) -> &Document {
        self.document
    }

    /// What the command did to its key.
    pub fn change(self) -> Change<'a> {
        match self.changed {
            true => Change::Changed(self.effects),
            false => Change::Unchanged,
        }
    }

    /// Returns the length of the value that copies get in place of the edit: 0 if they get the edit.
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
        self.effects.push(effect);
        len
    }

    /// Edits the values at many places. `plan` is given the number of a place and the value there, and returns what becomes of it,
    /// and a result. Returns the results in the order of the places.
    ///
    /// What lies in another of the values has its turn before that, and what lies behind before what is in front. So the places of
    /// all others stay. A place that comes twice has two turns.
    pub fn each<T>(
        &mut self,
        places: &[Vec<u32>],
        mut plan: impl FnMut(usize, Node<'_>) -> (Option<Edit<'a>>, T),
    ) -> Vec<T> {
        /// Places that are edited one by one in any case.
        const FEW: usize = 100;
        if let [place] = places {
            let value = self.document.at(place).expect("a place leads to a value");
            let (edit, result) = plan(0, value);
            if let Some(edit) = edit {
                self.edit(place, &edit);
            }
            return vec![result];
        }
        let mut order: Vec<usize> = (0..places.len()).collect();
        if places.len() > FEW && places.len() * PIECE > self.document.text_len() {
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
                .expect("places stay until their turn");
            let (edit, result) = plan(at, value);
            results.push((at, result));
            let noted = edit.map_or(0, |edit| self.edit(place, &edit));
            // Copies would get the same large value again and again.
            if rest.len() > 1 && noted * rest.len() > self.document.text_len() {
                results.extend(self.all(places, rest.to_vec(), plan));
                break;
            }
        }
        in_order(results)
    }

    /// Edits the places of these numbers by making the value anew that has them all in it.
    fn all<T>(
        &mut self,
        places: &[Vec<u32>],
        mut order: Vec<usize>,
        plan: impl FnMut(usize, Node<'_>) -> (Option<Edit<'a>>, T),
    ) -> Vec<(usize, T)> {
        order.sort_by(|a, b| places[*a].cmp(&places[*b]));
        let (first, last) = (&places[order[0]], &places[order[order.len() - 1]]);
        let mut above = (first.iter().zip(last)).take_while(|(a, b)| a == b).count();
        // One of them may be removed. So what is around it is made anew.
        above = above.min(first.len().saturating_sub(1));
        let above = &first[..above];
        let mut making = Making {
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

/// Makes a value with edits at many places.
struct Making<'p, F, T> {
    places: &'p [Vec<u32>],
    plan: F,
    results: Vec<(usize, T)>,
    changed: bool,
}

impl<'a, F, T> Making<'_, F, T>
where
    F: FnMut(usize, Node<'_>) -> (Option<Edit<'a>>, T),
{
    /// The new value, if it stays. `order` has the sorted places in it, which are equal for so many steps.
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
            _ => unreachable!("a place leads through containers"),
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
