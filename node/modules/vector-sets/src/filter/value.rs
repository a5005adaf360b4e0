//! Values of filter expressions, and the conversions between their types.

use std::sync::Arc;

use super::json;

/// Strings longer than this are not parsed as numbers.
const NUMBER_BYTES_MAX: usize = 255;

/// An expression value. Cheap to clone. `true` and `false` are the numbers 1 and 0.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    Null,
    Number(f64),
    Text(&'a [u8]),
    /// A string that cannot borrow from its source, for example because it was unescaped.
    Owned(Arc<[u8]>),
    /// An array in the attributes, as unparsed JSON text.
    Array(&'a [u8]),
    /// A list literal in the expression.
    List(&'a List),
}

impl From<bool> for Value<'_> {
    fn from(value: bool) -> Self {
        Value::Number(f64::from(u8::from(value)))
    }
}

impl Value<'_> {
    /// Returns an equal value that borrows this value's string.
    pub fn borrowed(&self) -> Value<'_> {
        self.text().map_or_else(|| self.clone(), Value::Text)
    }

    fn text(&self) -> Option<&[u8]> {
        match self {
            Value::Text(text) => Some(text),
            Value::Owned(text) => Some(text),
            _ => None,
        }
    }

    /// Converts to a number. Anything other than a number or a numeric string is 0.
    pub fn number(&self) -> f64 {
        match self {
            Value::Number(number) => *number,
            _ => self.text().and_then(parse_number).unwrap_or(0.0),
        }
    }

    pub fn is_true(&self) -> bool {
        match self {
            Value::Null => false,
            Value::Number(number) => *number != 0.0,
            _ => self.text().is_none_or(|text| !text.is_empty()),
        }
    }

    /// Tests for equality. Two strings are compared bytewise, null equals only null, and everything
    /// else is compared numerically.
    pub fn equals(&self, other: &Value<'_>) -> bool {
        if let (Some(a), Some(b)) = (self.text(), other.text()) {
            return a == b;
        }
        match (self, other) {
            (Value::Null, Value::Null) => true,
            (Value::Null, _) | (_, Value::Null) => false,
            _ => self.number() == other.number(),
        }
    }

    /// Implements `in`: returns whether this list or array has an item equal to `wanted`, or this
    /// string contains it as a substring.
    pub fn contains(&self, wanted: &Value<'_>) -> bool {
        match (self, self.text(), wanted.text()) {
            (Value::List(list), ..) => list.contains(wanted),
            (Value::Array(array), ..) => json::has_item(array, |item| item.equals(wanted)),
            (_, Some(text), Some(part)) => {
                part.len() <= text.len() && memchr::memmem::find(text, part).is_some()
            }
            _ => false,
        }
    }
}

pub fn parse_number(text: &[u8]) -> Option<f64> {
    if text.len() > NUMBER_BYTES_MAX {
        return None;
    }
    str::from_utf8(text.trim_ascii_start()).ok()?.parse().ok()
}

/// The items of a list literal, sorted for binary search.
#[derive(Debug, Default)]
pub struct List {
    texts: Vec<Box<[u8]>>,
    /// The [`key`]s of the numeric items. `text_numbers` has those of the string items, converted
    /// to numbers.
    numbers: Vec<u64>,
    text_numbers: Vec<u64>,
}

/// Returns a key that is equal for numerically equal values, or `None` for NaN, which equals
/// nothing.
fn key(value: &Value<'_>) -> Option<u64> {
    // Adding zero turns -0 into 0.
    let number = value.number() + 0.0;
    (!number.is_nan()).then(|| number.to_bits())
}

impl List {
    pub fn new(items: &[Value<'_>]) -> List {
        let mut list = List::default();
        for item in items {
            match item.text() {
                Some(text) => {
                    list.texts.push(text.into());
                    list.text_numbers.extend(key(item));
                }
                None => list.numbers.extend(key(item)),
            }
        }
        list.texts.sort_unstable();
        list.numbers.sort_unstable();
        list.text_numbers.sort_unstable();
        list
    }

    /// Returns whether any item [equals](Value::equals) `wanted`.
    fn contains(&self, wanted: &Value<'_>) -> bool {
        let is_among = |keys: &[u64]| {
            !keys.is_empty() && key(wanted).is_some_and(|it| keys.binary_search(&it).is_ok())
        };
        match (wanted, wanted.text()) {
            (Value::Null, _) => false,
            (_, Some(text)) => {
                let found = self.texts.binary_search_by(|item| (**item).cmp(text));
                found.is_ok() || is_among(&self.numbers)
            }
            (_, None) => is_among(&self.numbers) || is_among(&self.text_numbers),
        }
    }
}
