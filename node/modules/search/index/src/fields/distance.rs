//! Conversion of vectors in the clients' binary formats, and exact distance computation.

use std::borrow::Cow;
use std::iter::Sum;
use std::ops::{Add, Mul, Sub};

use holdfast_vector::Metric;

use crate::{Element, Value, VectorOptions};

/// 2^112, where 112 is the difference between the exponent biases of `f32` and `f16`.
const HALF_SCALE: f32 = f32::from_bits((127 + 112) << 23);

fn from_half(bytes: [u8; 2]) -> f32 {
    let bits = u32::from(u16::from_le_bytes(bytes));
    let (sign, rest) = ((bits & 0x8000) << 16, (bits & 0x7fff) << 13);
    let special = if bits & 0x7c00 == 0x7c00 {
        0xff << 23
    } else {
        0
    };
    f32::from_bits(sign | rest | special) * HALF_SCALE
}

/// Shifts `bits` right by `dropped`, rounding to nearest with ties to even.
fn round(bits: u32, dropped: u32) -> u32 {
    bits.saturating_add((1 << (dropped - 1)) - 1 + (bits >> dropped & 1)) >> dropped
}

fn to_half(value: f32) -> u16 {
    let sign = (value.to_bits() >> 16) as u16 & 0x8000;
    sign | round((value.abs() / HALF_SCALE).to_bits(), 13).min(0x7c00) as u16
}

fn from_bfloat16(bytes: [u8; 2]) -> f32 {
    f32::from_bits(u32::from(u16::from_le_bytes(bytes)) << 16)
}

/// Encodes the vectors of `value` in the field's element format, concatenated.
pub(super) fn encode<'a>(
    options: &VectorOptions,
    value: &'a Value<'_>,
) -> Result<Cow<'a, [u8]>, String> {
    let size = options.size();
    let vectors = match value {
        Value::Bytes(bytes) if bytes.len() == size => return Ok(bytes[..].into()),
        Value::Bytes(bytes) => {
            return Err(format!(
                "Could not add vector with blob size {} (expected size {size})",
                bytes.len()
            ));
        }
        Value::Vectors(vectors) => &vectors[..],
        _ => &[],
    };
    if let Some(vector) = vectors.iter().find(|vector| vector.len() != options.dims) {
        return Err(format!(
            "Invalid vector length. Expected {}, got {}",
            options.dims,
            vector.len()
        ));
    }
    let mut bytes = Vec::with_capacity(vectors.len() * size);
    for &number in vectors.iter().flatten() {
        match options.element {
            Element::Float64 => bytes.extend(number.to_le_bytes()),
            Element::Float32 => bytes.extend((number as f32).to_le_bytes()),
            Element::Float16 => bytes.extend(to_half(number as f32).to_le_bytes()),
            Element::BFloat16 => {
                bytes.extend((round((number as f32).to_bits(), 16) as u16).to_le_bytes())
            }
            Element::Int8 if f64::from(number as i8) == number => bytes.push(number as i8 as u8),
            Element::Uint8 if f64::from(number as u8) == number => bytes.push(number as u8),
            element => {
                return Err(format!(
                    "Invalid vector element {number} for {}",
                    element.name()
                ));
            }
        }
    }
    Ok(bytes.into())
}

fn each<const N: usize, F>(bytes: &[u8], read: impl Fn([u8; N]) -> F) -> Vec<F> {
    bytes
        .as_chunks()
        .0
        .iter()
        .map(|number| read(*number))
        .collect()
}

/// Decodes a vector into the `f32` values that the graph expects.
pub(super) fn decode(element: Element, bytes: &[u8]) -> Vec<f32> {
    match element {
        Element::Float64 => each(bytes, |number| f64::from_le_bytes(number) as f32),
        Element::Float32 => each(bytes, f32::from_le_bytes),
        Element::Float16 => each(bytes, from_half),
        Element::BFloat16 => each(bytes, from_bfloat16),
        Element::Int8 => each(bytes, |[byte]| f32::from(byte as i8)),
        Element::Uint8 => each(bytes, |[byte]| f32::from(byte)),
    }
}

trait Float:
    Add<Output = Self> + Copy + Default + Into<f64> + Mul<Output = Self> + Sub<Output = Self> + Sum
{
}

impl Float for f32 {}
impl Float for f64 {}

/// Number of independent accumulators, which lets the compiler vectorize the sum.
const LANES: usize = 16;

#[inline(always)]
fn sum<const N: usize, F: Float>(own: &[F], other: &[u8], term: impl Fn(F, [u8; N]) -> F) -> f64 {
    let ((own, own_rest), (other, other_rest)) = (
        own.as_chunks::<LANES>(),
        other.as_chunks().0.as_chunks::<LANES>(),
    );
    let mut sums = [F::default(); LANES];
    for (own, other) in own.iter().zip(other) {
        for at in 0..LANES {
            sums[at] = sums[at] + term(own[at], other[at]);
        }
    }
    let rest = own_rest
        .iter()
        .zip(other_rest)
        .map(|(own, other)| term(*own, *other));
    sums.into_iter().chain(rest).sum::<F>().into()
}

/// A decoded query vector.
pub(crate) struct Target {
    options: VectorOptions,
    pub(super) singles: Vec<f32>,
    /// The full-precision vector. Empty unless the field is `FLOAT64`.
    doubles: Vec<f64>,
    length: f64,
}

impl Target {
    /// Decodes a query vector. `bytes` must be the size of exactly one vector.
    pub(crate) fn new(options: VectorOptions, bytes: &[u8]) -> Target {
        let singles = decode(options.element, bytes);
        let (doubles, squares): (_, f64) = if options.element == Element::Float64 {
            let doubles = each(bytes, f64::from_le_bytes);
            let squares = doubles.iter().map(|number| number * number).sum();
            (doubles, squares)
        } else {
            (
                Vec::new(),
                singles
                    .iter()
                    .map(|number| f64::from(*number).powi(2))
                    .sum(),
            )
        };
        Target {
            options,
            singles,
            doubles,
            length: squares.sqrt(),
        }
    }

    /// Returns the distance to the nearest of the concatenated `vectors`. A NaN distance counts as
    /// infinite.
    pub(crate) fn distance(&self, vectors: &[u8]) -> f64 {
        let singles = &self.singles;
        let distances =
            vectors
                .chunks_exact(self.options.size())
                .map(|other| match self.options.element {
                    Element::Float64 => self.between(&self.doubles, other, f64::from_le_bytes),
                    Element::Float32 => self.between(singles, other, f32::from_le_bytes),
                    Element::Float16 => self.between(singles, other, from_half),
                    Element::BFloat16 => self.between(singles, other, from_bfloat16),
                    Element::Int8 => self.between(singles, other, |[byte]| f32::from(byte as i8)),
                    Element::Uint8 => self.between(singles, other, |[byte]| f32::from(byte)),
                });
        let nearest = distances.fold(f64::INFINITY, f64::min);
        if self.options.element == Element::Float64 {
            nearest
        } else {
            f64::from(nearest as f32)
        }
    }

    fn between<const N: usize, F: Float>(
        &self,
        own: &[F],
        other: &[u8],
        read: impl Fn([u8; N]) -> F,
    ) -> f64 {
        let product = || sum(own, other, |a, b| a * read(b));
        match self.options.metric {
            Metric::L2 => sum(own, other, |a, b| (a - read(b)) * (a - read(b))),
            Metric::InnerProduct => 1.0 - product(),
            Metric::Cosine => {
                let lengths = self.length * sum(own, other, |_, b| read(b) * read(b)).sqrt();
                if lengths == 0.0 {
                    1.0
                } else {
                    (1.0 - product() / lengths).clamp(0.0, 2.0)
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_f16_values_round_trip() {
        assert_eq!(
            [0x3c00_u16, 0xc000, 0x7bff].map(|bits| from_half(bits.to_le_bytes())),
            [1.0, -2.0, 65504.0]
        );
        for bits in 0..=u16::MAX {
            let value = from_half(bits.to_le_bytes());
            assert_eq!(value.is_nan(), bits & 0x7fff > 0x7c00);
            assert!(value.is_nan() || to_half(value) == bits, "{bits:x}");
        }
        assert_eq!([0.1, 1e9].map(to_half), [0x2e66, 0x7c00]);
    }
}
