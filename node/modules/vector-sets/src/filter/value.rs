//! What an expression computes with, and how its types mix.

use std::rc::Rc;

use super::json;

/// Longer texts are no numbers.
const NUMBER_BYTES_MAX: usize = 255;

/// Cheap to clone. `true` and `false` are the numbers 1 and 0.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    Null,
    Number(f64),
    Text(&'a [u8]),
    /// A text that is written differently in its source.
    Owned(Rc<[u8]>),
    /// An array of attributes, as its JSON text.
    Array(&'a [u8]),
    /// A list in the expression.
    List(&'a List),
}

impl From<bool> for Value<'_> {
    fn from(value: bool) -> Self {
        Value::Number(f64::from(u8::from(value)))
    }
}

impl Value<'_> {
    /// The same value, without a copy of its text.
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

    /// What is neither a number nor the text of one counts as 0.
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

    /// Two texts are compared by their bytes, null equals only null, and all else is compared as numbers.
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

    /// Whether a list has an item that equals a value, or a text has it as a part.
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

/// The items of a list in the expression. They are sorted, so that a long list takes little longer than a short one.
#[derive(Debug, Default)]
pub struct List {
    texts: Vec<Box<[u8]>>,
    /// The [`key`]s of the numbers, and of the numbers that the texts count as.
    numbers: Vec<u64>,
    text_numbers: Vec<u64>,
}

/// Equal for equal numbers. `None` for what is not a number, which equals nothing.
fn key(value: &Value<'_>) -> Option<u64> {
    // This makes 0 of -0.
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

    /// Whether an item [equals](Value::equals) the value.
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
