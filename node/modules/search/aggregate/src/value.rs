//! The values in a row: their conversions, their order and their identity in groups.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::Result;
use crate::args::shown;
use crate::number::{format_number, parse_number};

pub type Text = Arc<[u8]>;

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Number(f64),
    Text(Text),
    List(Arc<[Value]>),
    /// A JSON object. Only replies look into it.
    Map(Arc<[(Text, Value)]>),
    /// What computations use, and what replies show instead: the first match of a JSON path and all of them, for example.
    Dual(Arc<(Value, Value)>),
}

impl Value {
    pub fn text(bytes: &[u8]) -> Value {
        Value::Text(bytes.into())
    }

    pub(crate) fn truth(holds: bool) -> Value {
        Value::Number(f64::from(u8::from(holds)))
    }

    /// The value that computations use.
    pub fn first(&self) -> &Value {
        match self {
            Value::Dual(both) => &both.0,
            other => other,
        }
    }

    /// The items of a list, or else the value itself.
    pub(crate) fn items(&self) -> &[Value] {
        match self {
            Value::List(items) => items,
            other => std::slice::from_ref(other),
        }
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.first(), Value::Null)
    }

    pub fn as_text(&self) -> Option<&[u8]> {
        match self.first() {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Texts are converted. An empty one is zero.
    pub fn to_number(&self) -> Option<f64> {
        match self.first() {
            Value::Number(number) => Some(*number),
            Value::Text(text) if text.is_empty() => Some(0.0),
            Value::Text(text) => parse_number(text),
            _ => None,
        }
    }

    /// Numbers are converted. All else is empty.
    pub(crate) fn to_text(&self) -> Text {
        match self.first() {
            Value::Text(text) => text.clone(),
            Value::Number(number) => format_number(*number).as_bytes().into(),
            _ => Text::default(),
        }
    }

    pub(crate) fn is_true(&self) -> bool {
        match self.first() {
            Value::Number(number) => *number != 0.0,
            Value::Text(text) => !text.is_empty(),
            Value::List(items) => !items.is_empty(),
            _ => false,
        }
    }

    /// The bytes that the value takes, counted as if it shared none.
    pub fn memory(&self) -> usize {
        const COUNTERS: usize = 2 * size_of::<usize>();
        let pair = |(name, value): &(Text, Value)| 2 * COUNTERS + name.len() + value.memory();
        let held = match self {
            Value::Null | Value::Number(_) => return size_of::<Value>(),
            Value::Text(text) => text.len(),
            Value::List(items) => items.iter().map(Value::memory).sum(),
            Value::Map(pairs) => pairs.iter().map(pair).sum(),
            Value::Dual(both) => both.0.memory() + both.1.memory(),
        };
        size_of::<Value>() + COUNTERS + held
    }

    /// The order of `<` and its kin. A text beside a number must be a number, too.
    pub(crate) fn compare(&self, other: &Value) -> Result<Ordering> {
        let number = |value: &Value| {
            value.to_number().ok_or_else(|| {
                let text = shown(value.as_text().unwrap_or(b"(null)"));
                format!("Error converting string '{text}' to number")
            })
        };
        Ok(match (self.first(), other.first()) {
            (Value::Null, _) | (_, Value::Null) => self.order(other),
            (Value::Number(_), _) | (_, Value::Number(_)) => {
                let order = number(self)?.partial_cmp(&number(other)?);
                order.unwrap_or(Ordering::Equal)
            }
            _ => self.order(other),
        })
    }

    /// The total order of sorting: null, numbers, texts, lists, objects. NaN is the largest number.
    pub fn order(&self, other: &Value) -> Ordering {
        match (self.first(), other.first()) {
            (Value::Number(a), Value::Number(b)) => a
                .partial_cmp(b)
                .unwrap_or_else(|| a.is_nan().cmp(&b.is_nan())),
            (Value::Text(a), Value::Text(b)) => a.cmp(b),
            (Value::List(a), Value::List(b)) => {
                let mut orders = a.iter().zip(b.iter()).map(|(a, b)| a.order(b));
                let differing = orders.find(|it| it.is_ne());
                differing.unwrap_or(a.len().cmp(&b.len()))
            }
            (a, b) => a.rank().cmp(&b.rank()),
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Value::Null => 0,
            Value::Number(_) => 1,
            Value::Text(_) => 2,
            Value::List(_) => 3,
            Value::Map(_) | Value::Dual(_) => 4,
        }
    }
}

/// Equal values fall into the same group.
impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.order(other).is_eq()
    }
}

impl Eq for Value {}

impl Hash for Value {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self.first() {
            // Adding zero turns -0 into 0.
            Value::Number(number) if !number.is_nan() => (number + 0.0).to_bits().hash(state),
            Value::Text(text) => text.hash(state),
            Value::List(items) => items.hash(state),
            other => other.rank().hash(state),
        }
    }
}
