//! Rounding of numeric arrays, for the `FPHA` option of `JSON.SET`.

use crate::builder::Builder;
use crate::number::{shortest, shortest_of};
use crate::tree::{Node, Value};
use crate::{Context, Fault};

/// A floating-point type.
#[derive(Clone, Copy, Debug)]
pub enum Precision {
    BF16,
    F16,
    F32,
    F64,
}

impl Precision {
    /// Parses the value of `FPHA`, ignoring case.
    pub fn parse(name: &[u8]) -> Option<Precision> {
        Some(match &name.to_ascii_uppercase()[..] {
            b"BF16" => Precision::BF16,
            b"FP16" => Precision::F16,
            b"FP32" => Precision::F32,
            b"FP64" => Precision::F64,
            _ => return None,
        })
    }

    /// Returns `text` with the elements of all purely numeric arrays rounded to this type.
    ///
    /// # Errors
    ///
    /// Fails if `text` is not JSON, or if such an element is out of the type's range.
    pub fn round_arrays(self, context: &Context, text: &[u8]) -> Result<Vec<u8>, Fault> {
        // Rounding turns `1,` into `1.0,`.
        context.budget.allocate(2 * text.len())?;
        let mut builder = Builder::new();
        self.copy(context.parse_document(text)?.0.root(), &mut builder)?;
        Ok(builder.build().to_text())
    }

    fn copy(self, node: Node<'_>, builder: &mut Builder) -> Result<(), Fault> {
        let (Value::Array(items) | Value::Object(items)) = node.value() else {
            builder.copy(node);
            return Ok(());
        };
        let is_object = matches!(node.value(), Value::Object(_));
        let is_numeric = !is_object && items.into_iter().all(|(_, item)| number(item).is_some());
        builder.begin(is_object);
        for (name, item) in items {
            if is_object {
                builder.name(name);
            }
            if is_numeric {
                let text = number(item).and_then(|value| self.round(value));
                let text = text.ok_or_else(|| format!("value out of range for {self:?}"))?;
                builder.number(text.as_bytes());
            } else {
                self.copy(item, builder)?;
            }
        }
        builder.end();
        Ok(())
    }

    /// Returns the shortest text that identifies the nearest value of this type, if it is finite.
    fn round(self, value: f64) -> Option<String> {
        let single = value as f32;
        let (fraction_bits, exponent_max) = match self {
            Precision::F64 => return value.is_finite().then(|| shortest(value)),
            Precision::F32 => return single.is_finite().then(|| format!("{single:?}")),
            Precision::F16 => (10, 15),
            Precision::BF16 => (7, 127),
        };
        let exponent = |value: f64| (value.abs().to_bits() >> 52) as i32 - 1023;
        let step = |value: f64| 2f64.powi(exponent(value).max(1 - exponent_max) - fraction_bits);
        let rounded = (value / step(value)).round_ties_even() * step(value);
        // At a power of two, the nearer neighbour is the one towards zero.
        let neighbour = rounded + step(rounded.abs().next_down());
        (exponent(rounded) <= exponent_max).then(|| shortest_of(rounded, neighbour, neighbour))
    }
}

fn number(node: Node<'_>) -> Option<f64> {
    match node.value() {
        Value::Int(value) => Some(value as f64),
        Value::Number(number) => Some(number.to_double()),
        _ => None,
    }
}
