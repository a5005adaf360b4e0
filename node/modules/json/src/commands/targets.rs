//! The targets of a command that sets values: existing values to replace, and objects that gain a
//! new member.

use std::borrow::Cow;

use super::{Change, Context, Document, Edit, Editor, Fault, Given, Node, Outcome, Reply, Value};

#[derive(Clone, Debug, Default)]
pub struct Targets {
    /// Whether the entire document is created or replaced.
    pub whole: bool,
    pub places: Vec<Vec<u32>>,
    /// The objects that gain a member called `name`.
    pub objects: Vec<Vec<u32>>,
    pub name: Vec<u8>,
}

/// Translates a location in `from` to the location in `to` that has the same names and indexes, if
/// it exists.
fn translate_location(from: Node<'_>, place: &[u32], to: Node<'_>) -> Option<Vec<u32>> {
    let (mut from, mut to, mut there) = (from, to, Vec::with_capacity(place.len()));
    for (level, &item) in place.iter().enumerate() {
        // Fast path: most lookups end here, without searching for a member.
        if !matches!(to.value(), Value::Array(items) | Value::Object(items) if !items.is_empty()) {
            return None;
        }
        let (step, items) = match from.value() {
            Value::Object(members) => (Cow::from(members.item(item as usize)?.0), members),
            Value::Array(elements) => (item.to_string().into_bytes().into(), elements),
            _ => return None,
        };
        let (number, inner) = match to.value() {
            Value::Object(members) => members.member(&step)?,
            Value::Array(elements) => {
                let number = super::parse_int(&step)?.try_into().ok()?;
                (number, elements.get(number)?)
            }
            _ => return None,
        };
        there.push(number as u32);
        to = inner;
        if level + 1 < place.len() {
            from = items.get(item as usize)?;
        }
    }
    Some(there)
}

/// Returns the locations that are not nested in others. For each, also returns the relative
/// locations nested in it, in their original order.
fn outermost(mut places: Vec<Vec<u32>>) -> (Vec<Vec<u32>>, Vec<Vec<Vec<u32>>>) {
    let mut order: Vec<usize> = (0..places.len()).collect();
    order.sort_by(|a, b| places[*a].cmp(&places[*b]));
    let (mut outer, mut ways) = (Vec::new(), Vec::new());
    let mut rest = &order[..];
    while let Some((&first, after)) = rest.split_first() {
        let place = std::mem::take(&mut places[first]);
        let inside = after.iter();
        let inside = inside.take_while(|at| places[**at].starts_with(&place));
        let (inside, after) = after.split_at(inside.count());
        rest = after;
        let mut inside = inside.to_vec();
        inside.sort_unstable();
        let inside = inside.into_iter();
        ways.push(inside.map(|at| places[at].split_off(place.len())).collect());
        outer.push(place);
    }
    (outer, ways)
}

/// Returns the replacement for `old` when values nested in it are also targets. Those are set as
/// well, wherever the same names and indexes exist in the new value.
fn renewed<'a>(old: Node<'_>, ways: &[Vec<u32>], value: &Given<'a>) -> Given<'a> {
    let mut new = value.clone();
    for way in ways {
        if let Some(there) = translate_location(old, way, new.value.root()) {
            let mut changed = new.value;
            changed.set(&there, &value.value);
            new = changed.into();
        }
    }
    new
}

impl Targets {
    pub fn of_key() -> Targets {
        Targets {
            whole: true,
            ..Targets::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        !self.whole && self.places.is_empty() && self.objects.is_empty()
    }

    /// Returns the depth of the deepest target.
    fn deepest(&self) -> usize {
        let members = self.objects.iter().map(|object| object.len() + 1);
        let all = self.places.iter().map(Vec::len).chain(members);
        all.max().unwrap_or(0)
    }

    /// Checks that setting `value`, with nesting depth `depth`, at all targets stays within the
    /// size and depth limits.
    pub fn check(
        &self,
        context: &Context,
        document: Option<&Document>,
        value: &Given<'_>,
        depth: usize,
    ) -> Result<(), Fault> {
        let memory = value.value.memory();
        if self.whole {
            return context.check_size(None, memory, value.value.text_len_about());
        }
        let text = value.value.text_len();
        context.check_depth(self.deepest(), depth)?;
        let times = self.places.len() + self.objects.len();
        // In the worst case, each byte of the name needs a six-byte escape.
        let name = 6 * self.name.len() * self.objects.len();
        let memory = memory.saturating_mul(times);
        let text = text.saturating_mul(times).saturating_add(name);
        context.check_size(document, memory, text)
    }

    /// Sets the value at all targets.
    pub fn set<'a>(
        self,
        context: &Context,
        document: &mut Option<Document>,
        value: &Given<'a>,
    ) -> Outcome<'a> {
        let reply = Reply::Simple("OK");
        let document = match document {
            Some(document) if !self.whole => document,
            _ => {
                let old = document.replace(value.value.clone());
                let effect = super::effect::of_key(value);
                let effects = context.has_copies.then_some(effect);
                let change = Change::Replaced(effects.into_iter().collect(), old);
                return Outcome { reply, change };
            }
        };
        let mut editor = Editor::new(context, document);
        let (places, ways) = outermost(self.places);
        editor.each(&places, |at, old| {
            (Some(Edit::Set(renewed(old, &ways[at], value))), ())
        });
        editor.each(&self.objects, |_, _| {
            (Some(Edit::Add(self.name.clone(), value.clone())), ())
        });
        Outcome::edited(reply, editor)
    }
}
