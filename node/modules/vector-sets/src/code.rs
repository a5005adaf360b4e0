//! Vector encoding. A set stores each vector as its norm and its direction (the unit vector), in
//! one of three quantizations.

use std::borrow::Cow;

use holdfast_vector::{Coded, Format};

/// Maximum number of dimensions.
pub const DIMS_MAX: usize = 65_536;

/// How each component of a direction is quantized. The discriminants are stored in RDB files.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Quantization {
    None = 0,
    /// 255 evenly spaced levels between plus and minus the largest magnitude.
    Int8 = 1,
    /// Only the sign.
    Binary = 2,
}

impl Quantization {
    pub const ALL: [Quantization; 3] = [Self::None, Self::Int8, Self::Binary];

    /// Returns the name used in replies.
    pub fn name(self) -> &'static str {
        ["f32", "int8", "bin"][self as usize]
    }

    /// Returns the corresponding `VADD` option.
    pub fn option(self) -> &'static str {
        ["NOQUANT", "Q8", "BIN"][self as usize]
    }

    pub fn format(self) -> Format {
        [Format::Float32, Format::Int8, Format::Bits][self as usize]
    }
}

/// An encoded vector.
#[derive(Clone, Debug, PartialEq)]
pub struct Code<'a> {
    /// The direction, in the graph's format.
    pub words: Cow<'a, [u32]>,
    /// The vector's norm, or 1 for the zero vector.
    pub length: f32,
    /// The largest magnitude in the direction for [`Quantization::Int8`], and 0 otherwise.
    pub range: f32,
}

/// The encoding parameters shared by all vectors of a set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Coding {
    pub quantization: Quantization,
    pub dims: usize,
}

impl Coding {
    /// Encodes a vector. Returns `None` if a component or the norm is not finite.
    pub fn encode(self, vector: &[f32]) -> Option<Code<'static>> {
        let length = length(vector)?;
        let direction = vector.iter().map(|number| number / length);
        let mut range = 0.0;
        let words = match self.quantization {
            Quantization::None => direction.map(f32::to_bits).collect(),
            Quantization::Int8 => {
                let direction: Vec<f32> = direction.collect();
                range = direction.iter().fold(range, |max, it| it.abs().max(max));
                let factor = if range > 0.0 { 127.0 / range } else { 0.0 };
                let step = |number: &f32| (number * factor).round() as i8 as u8;
                let steps: Vec<u8> = direction.iter().map(step).collect();
                words(&steps, u32::from_ne_bytes)
            }
            Quantization::Binary => {
                let mut words = vec![0; self.dims.div_ceil(32)];
                for (at, number) in direction.enumerate() {
                    words[at / 32] |= u32::from(number > 0.0) << (at % 32);
                }
                words
            }
        };
        Some(Code {
            words: words.into(),
            length,
            range,
        })
    }

    /// Reconstructs a vector, up to quantization error. With binary quantization, the components
    /// are 1 or -1.
    pub fn decode(self, code: &Code<'_>) -> Vec<f32> {
        let number = |at: usize| match self.quantization {
            Quantization::None => f32::from_bits(code.words[at]) * code.length,
            Quantization::Int8 => {
                let step = code.words[at / 4].to_ne_bytes()[at % 4] as i8;
                f32::from(step) * code.range / 127.0 * code.length
            }
            Quantization::Binary => (code.words[at / 32] >> (at % 32) & 1) as f32 * 2.0 - 1.0,
        };
        (0..self.dims).map(number).collect()
    }

    /// Returns the size in bytes of a serialized direction.
    pub fn raw_len(self) -> usize {
        match self.quantization {
            Quantization::None => self.dims * 4,
            Quantization::Int8 => self.dims,
            Quantization::Binary => self.dims.div_ceil(64) * 8,
        }
    }

    /// Serializes a direction as it appears in files and `RAW` replies.
    pub fn raw(self, code: &Code<'_>) -> Vec<u8> {
        let bytes = match self.quantization {
            Quantization::Int8 => u32::to_ne_bytes,
            Quantization::None | Quantization::Binary => u32::to_le_bytes,
        };
        let mut raw = Vec::with_capacity(self.raw_len() + 3);
        for word in code.words.iter() {
            raw.extend_from_slice(&bytes(*word));
        }
        raw.resize(self.raw_len(), 0);
        raw
    }

    /// Deserializes a vector from a file. Returns `None` if it is not a valid encoding.
    pub fn read(self, raw: &[u8], length: f32, range: f32) -> Option<Code<'static>> {
        // Components are at most 1, but allow a margin because Redis may have rounded the norm of a
        // tiny vector.
        let is_small = |number: f32| number.abs() <= 2.0;
        if raw.len() != self.raw_len() || !length.is_finite() || length <= 0.0 {
            return None;
        }
        let (words, range, is_sound) = match self.quantization {
            Quantization::None => {
                let words = words(raw, u32::from_le_bytes);
                let is_sound = words.iter().all(|word| is_small(f32::from_bits(*word)));
                (words, 0.0, is_sound)
            }
            Quantization::Int8 => {
                let is_sound = range >= 0.0 && is_small(range) && !raw.contains(&(i8::MIN as u8));
                (words(raw, u32::from_ne_bytes), range, is_sound)
            }
            Quantization::Binary => {
                let mut unused = self.dims..raw.len() * 8;
                let is_sound = unused.all(|at| raw[at / 8] >> (at % 8) & 1 == 0);
                let used = &raw[..self.dims.div_ceil(8)];
                (words(used, u32::from_le_bytes), 0.0, is_sound)
            }
        };
        is_sound.then(|| Code {
            words: words.into(),
            length,
            range,
        })
    }

    /// Converts a direction into a node for the graph, which uses the inner product metric.
    pub fn node<'a>(self, code: &'a Code<'_>, level: usize) -> Coded<'a> {
        let scale = match self.quantization {
            Quantization::None => 1.0,
            Quantization::Int8 => code.range / 127.0,
            Quantization::Binary => 1.0 / (self.dims as f32).sqrt(),
        };
        Coded {
            numbers: Cow::Borrowed(&code.words),
            scale,
            norm: 0.0,
            level,
        }
    }

    /// Converts a graph distance into a similarity score: 1 for the same direction, 0 for the
    /// opposite.
    pub fn score(self, distance: f32) -> f64 {
        let mut distance = distance.clamp(0.0, 2.0);
        if self.quantization == Quantization::Binary {
            // The number of differing signs is an integer, so round to cancel the error of the
            // scale factor.
            let half = self.dims as f32 / 2.0;
            distance = (distance * half).round() / half;
        }
        1.0 - f64::from(distance) / 2.0
    }
}

/// Returns a vector's norm, 1 for the zero vector, or `None` if the norm is not finite.
fn length(vector: &[f32]) -> Option<f32> {
    // Sum in groups of four to reproduce Redis' rounding, so that both produce the same encoding.
    let (fours, rest) = vector.as_chunks::<4>();
    let fours = fours.iter().map(|it| it.iter().map(|x| x * x).sum::<f32>());
    let squares: f32 = fours.chain(rest.iter().map(|x| x * x)).sum();
    if squares.is_normal() {
        return Some(squares.sqrt());
    }
    let squares: f64 = vector.iter().map(|x| f64::from(*x) * f64::from(*x)).sum();
    let length = if squares == 0.0 { 1.0 } else { squares.sqrt() } as f32;
    length.is_finite().then_some(length)
}

/// Packs bytes into 32-bit words, zero-padding the last one.
fn words(bytes: &[u8], word: fn([u8; 4]) -> u32) -> Vec<u32> {
    let filled = |some: &[u8]| {
        let mut all = [0; 4];
        all[..some.len()].copy_from_slice(some);
        word(all)
    };
    bytes.chunks(4).map(filled).collect()
}

/// Decodes little-endian `f32` values.
pub fn floats(bytes: &[u8]) -> impl Iterator<Item = f32> {
    let fours = bytes.as_chunks::<4>().0.iter();
    fours.map(|four| f32::from_le_bytes(*four))
}

/// The inverse of [`floats`].
pub fn float_bytes(numbers: &[f32]) -> Vec<u8> {
    numbers.iter().flat_map(|it| it.to_le_bytes()).collect()
}
