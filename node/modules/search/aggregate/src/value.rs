//! Row values, with their conversions, ordering, and equality for grouping.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::Result;
use crate::args::shown;
use crate::number::{EXACT_INTEGERS_END, format_number, keeps_digits, parse_number};

pub type Text = Arc<[u8]>;

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Number(f64),
    Text(Text),
    List(Arc<[Value]>),
    /// A JSON object. It is opaque to the pipeline and only expanded in replies.
    Map(Arc<[(Text, Value)]>),
    /// A pair of the value used in computations and the value shown in replies, such as the first
    /// match of a JSON path and all of its matches. See also [`Value::stored`] and
    /// [`Value::unrounded`].
    Dual(Arc<(Value, Value)>),
}

impl Value {
    pub fn text(bytes: &[u8]) -> Value {
        Value::Text(bytes.into())
    }

    /// A number that a document stores as `text`. Replies show all its significant digits.
    pub fn stored(number: f64, text: &[u8]) -> Value {
        match keeps_digits(number, text) {
            true => Value::Number(number),
            false => Value::Dual((Value::Number(number), Value::text(text.trim_ascii())).into()),
        }
    }

    /// Marks a number so that replies show it with the full precision of a double. It is not
    /// formatted yet, because most rows never reach the reply.
    pub fn unrounded(self) -> Value {
        match self {
            Value::Number(number) if number.fract() != 0.0 => {
                Value::Dual((self.clone(), self).into())
            }
            other => other,
        }
    }

    /// Returns the exact value of an integer that was made by [`Value::stored`] with its text.
    pub fn stored_integer(&self) -> Option<i128> {
        let Value::Dual(both) = self else {
            return None;
        };
        // Dialect 3 shows the match of a JSON path as an array.
        let text = str::from_utf8(both.1.as_text()?).ok()?;
        text.trim_matches(['[', ']']).parse().ok()
    }

    pub(crate) fn truth(holds: bool) -> Value {
        Value::Number(f64::from(u8::from(holds)))
    }

    /// Returns the value used in computations, unwrapping a [`Value::Dual`].
    pub fn first(&self) -> &Value {
        match self {
            Value::Dual(both) => &both.0,
            other => other,
        }
    }

    /// Returns the items of a list, or any other value as a one-element slice.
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

    /// Converts to a number. Strings are parsed, and the empty string is zero.
    pub fn to_number(&self) -> Option<f64> {
        match self.first() {
            Value::Number(number) => Some(*number),
            Value::Text(text) if text.is_empty() => Some(0.0),
            Value::Text(text) => parse_number(text),
            _ => None,
        }
    }

    /// Converts to a string. Numbers are formatted; other non-string values yield the empty string.
    pub(crate) fn to_text(&self) -> Text {
        match self.first() {
            Value::Text(text) => text.clone(),
            Value::Number(number) => format_number(*number).as_bytes().into(),
            _ => Text::default(),
        }
    }

    pub fn is_true(&self) -> bool {
        match self.first() {
            Value::Number(number) => *number != 0.0,
            Value::Text(text) => !text.is_empty(),
            Value::List(items) => !items.is_empty(),
            _ => false,
        }
    }

    /// Returns the value's size in bytes, counting shared allocations in full.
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

    /// Compares values for `<`, `==` and the other comparison operators. Fails if a number is
    /// compared with a non-numeric string.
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

    /// The total order used for sorting: null, numbers, strings, lists, objects. NaN is the largest
    /// number.
    pub fn order(&self, other: &Value) -> Ordering {
        match (self.first(), other.first()) {
            // Large integers, such as IDs, can differ although they round to the same double.
            (Value::Number(a), Value::Number(b)) if a == b && a.abs() >= EXACT_INTEGERS_END => {
                let exact = |value: &Value| value.stored_integer().unwrap_or(*a as i128);
                exact(self).cmp(&exact(other))
            }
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

/// Equality as used by `GROUPBY`.
impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.order(other).is_eq()
    }
}

impl Eq for Value {}

impl Hash for Value {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self.first() {
            Value::Number(number) if number.abs() >= EXACT_INTEGERS_END => {
                let exact = self.stored_integer().unwrap_or(*number as i128);
                (number.to_bits(), exact).hash(state);
            }
            // Adding zero turns -0 into 0.
            Value::Number(number) if !number.is_nan() => (number + 0.0).to_bits().hash(state),
            Value::Text(text) => text.hash(state),
            Value::List(items) => items.hash(state),
            other => other.rank().hash(state),
        }
    }
}
