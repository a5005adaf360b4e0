//! Vector quantization. A vector is stored as a *code*, which packs its components in a [`Format`]
//! into 32-bit words, and a scale factor.

/// The storage format of a vector's components.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Format {
    Float32,
    /// Half precision, with about three significant decimal digits.
    Float16,
    /// 255 evenly spaced levels between plus and minus the vector's largest magnitude.
    Int8,
    /// 16 levels. Suitable for finding candidates among vectors with hundreds of dimensions, which
    /// are then reranked at higher precision.
    Int4,
    /// Only the sign. Suitable for vectors with hundreds of dimensions, where only the direction
    /// matters.
    Bits,
}

impl Format {
    /// Returns the number of words in the code of a vector with `dims` dimensions.
    pub(crate) fn words(self, dims: usize) -> usize {
        match self {
            Format::Float32 => dims,
            Format::Float16 => dims.div_ceil(2),
            Format::Int8 => dims.div_ceil(4),
            Format::Int4 => dims.div_ceil(64) * 8,
            Format::Bits => dims.div_ceil(32),
        }
    }

    /// Returns the number of words in a code of format `target` that is compared with codes of this
    /// format.
    pub(crate) fn target_words(self, dims: usize, target: Format) -> usize {
        if self == Format::Int4 && target == Format::Int8 {
            dims.div_ceil(64) * 16
        } else {
            target.words(dims)
        }
    }

    /// Returns the format in which a query is encoded for comparison with codes of this format.
    pub(crate) fn target(self) -> Format {
        if self == Format::Int4 {
            Format::Int8
        } else {
            self
        }
    }

    /// Encodes a vector into `code` and returns its scale.
    pub(crate) fn encode(self, vector: &[f32], code: &mut [u32]) -> f32 {
        code.fill(0);
        match self {
            Format::Float32 => {
                for (word, value) in code.iter_mut().zip(vector) {
                    *word = value.to_bits();
                }
                1.0
            }
            Format::Float16 => {
                // Scale the largest magnitude to 1, to avoid both overflow and needless underflow.
                let (largest, factor) = range(vector, 1.0);
                for (word, values) in code.iter_mut().zip(vector.chunks(2)) {
                    for (at, value) in values.iter().enumerate() {
                        *word |= single_to_half(value * factor) << (16 * at);
                    }
                }
                largest
            }
            Format::Int8 => {
                let (largest, factor) = range(vector, 127.0);
                for (word, values) in code.iter_mut().zip(vector.chunks(4)) {
                    let mut bytes = [0; 4];
                    for (byte, value) in bytes.iter_mut().zip(values) {
                        *byte = (value * factor).round_ties_even() as i8 as u8;
                    }
                    *word = u32::from_ne_bytes(bytes);
                }
                largest / 127.0
            }
            Format::Int4 => {
                let squares: f32 = vector.iter().map(|value| value * value).sum();
                let (largest, _) = range(vector, 1.0);
                // Clip at three times the RMS. Few components exceed that, and clipping makes the
                // steps finer.
                let largest = largest.min(3.0 * (squares / vector.len() as f32).sqrt());
                let factor = 8.0 / largest;
                if !factor.is_finite() {
                    return 0.0;
                }
                let (mut product, mut own) = (0.0, 0.0);
                for (at, value) in vector.iter().enumerate() {
                    let step = (value * factor + 8.0).clamp(0.0, 15.0).floor();
                    let (block, within) = (at / 64, at % 64);
                    let (byte, high) = (within % 32, within / 32);
                    code[block * 8 + byte / 4] |= (step as u32) << (byte % 4 * 8 + high * 4);
                    product += value * (step - 7.5);
                    own += (step - 7.5) * (step - 7.5);
                }
                product / own
            }
            Format::Bits => {
                for (word, values) in code.iter_mut().zip(vector.chunks(32)) {
                    for (at, value) in values.iter().enumerate() {
                        *word |= u32::from(*value > 0.0) << at;
                    }
                }
                let squares = vector.iter().map(|value| value * value);
                (squares.sum::<f32>() / vector.len() as f32).sqrt()
            }
        }
    }

    /// Returns the constant to subtract from every raw product with the query code `target`.
    pub(crate) fn offset(self, target: &[u32], dims: usize) -> f32 {
        match self {
            Format::Float32 | Format::Float16 | Format::Int8 => 0.0,
            Format::Int4 => {
                let bytes = target.iter().flat_map(|word| word.to_ne_bytes());
                7.5 * bytes.map(|byte| i32::from(byte as i8)).sum::<i32>() as f32
            }
            // The padding bits of the last word always match, and must not count.
            Format::Bits => (target.len() * 32 - dims) as f32,
        }
    }

    /// Widens an [`Int4`](Format::Int4) code into an 8-bit query code. The values are doubled,
    /// which makes them odd integers.
    #[inline(always)]
    pub(crate) fn widen(code: &[u32], dims: usize, target: &mut Vec<u32>) {
        target.clear();
        for block in code.as_chunks::<8>().0 {
            let step = |word: u32| {
                // Computes 2 * n - 15 for all four bytes at once, without borrows between bytes.
                ((((word & 0x0f0f_0f0f) * 2) | 0x8080_8080) - 0x0f0f_0f0f) ^ 0x8080_8080
            };
            target.extend(block.iter().map(|word| step(*word)));
            target.extend(block.iter().map(|word| step(word >> 4)));
        }
        // The 4-bit format cannot represent 0, so zero the padding explicitly.
        for at in dims..target.len() * 4 {
            let mut bytes = target[at / 4].to_ne_bytes();
            bytes[at % 4] = 0;
            target[at / 4] = u32::from_ne_bytes(bytes);
        }
    }

    /// Decodes a code into its approximate vector.
    pub(crate) fn decode(self, code: &[u32], scale: f32, dims: usize) -> Vec<f32> {
        let value = |at: usize| match self {
            Format::Float32 => f32::from_bits(code[at]),
            Format::Float16 => half_to_single(code[at / 2] >> (16 * (at % 2)) & 0xffff),
            Format::Int8 => f32::from(code[at / 4].to_ne_bytes()[at % 4] as i8),
            Format::Int4 => {
                let (block, within) = (at / 64, at % 64);
                let (byte, high) = (within % 32, within / 32);
                (code[block * 8 + byte / 4] >> (byte % 4 * 8 + high * 4) & 15) as f32 - 7.5
            }
            Format::Bits => (code[at / 32] >> (at % 32) & 1) as f32 * 2.0 - 1.0,
        };
        (0..dims).map(|at| value(at) * scale).collect()
    }
}

/// Returns the largest absolute value, and the factor that scales it to `becomes`.
fn range(vector: &[f32], becomes: f32) -> (f32, f32) {
    let largest = vector
        .iter()
        .fold(0.0, |max: f32, value| max.max(value.abs()));
    let factor = becomes / largest;
    // If the factor overflows, treat the vector as zero.
    if !factor.is_finite() {
        return (0.0, 0.0);
    }
    (largest, factor)
}

/// 2^112, where 112 is the difference between the exponent biases of `f32` and `f16`.
const HALF_BIAS: f32 = f32::from_bits((127 + 112) << 23);

/// Converts a finite half-precision number to `f32`.
#[inline(always)]
pub(crate) fn half_to_single(half: u32) -> f32 {
    let magnitude = f32::from_bits((half & 0x7fff) << 13) * HALF_BIAS;
    f32::from_bits(magnitude.to_bits() | (half & 0x8000) << 16)
}

/// Converts a value in `-1..=1` to the nearest half-precision number.
fn single_to_half(value: f32) -> u32 {
    let sign = value.to_bits() >> 16 & 0x8000;
    // Dividing by `HALF_BIAS` rebiases the exponent. To round to nearest even, add 0xfff, plus the
    // lowest kept bit, before dropping the low 13 bits. Values below 2^-14 are rounded twice, but
    // that error is negligible compared with that of larger values.
    let bits = (value.abs() / HALF_BIAS).to_bits();
    sign | (bits + 0xfff + (bits >> 13 & 1)) >> 13
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn f16_conversion_follows_ieee_754() {
        for (half, single) in [
            (0x0000, 0.0),
            (0x0001, 2f32.powi(-24)),
            (0x0400, 2f32.powi(-14)),
            (0x3555, 0.333_251_95),
            (0x3c00, 1.0),
            (0xbc00, -1.0),
        ] {
            assert_eq!(half_to_single(half), single);
            assert_eq!(single_to_half(single), half);
        }
        // Every half-precision value from 0 to 1 round-trips.
        for half in 0..=0x3c00 {
            assert_eq!(single_to_half(half_to_single(half)), half);
        }
        // Ties round to even.
        assert_eq!(single_to_half(1.0 - 2f32.powi(-12)), 0x3c00);
        assert_eq!(single_to_half(1.0 - 3.0 * 2f32.powi(-12)), 0x3bfe);
    }

    #[test]
    fn quantization_error_is_bounded() {
        let vector: Vec<f32> = (0..100)
            .map(|at| ((at * 37 % 100) as f32 - 50.0) * 3.0)
            .collect();
        for (format, error) in [
            (Format::Float32, 0.0),
            (Format::Float16, 0.08),
            (Format::Int8, 0.6),
            (Format::Int4, 10.0),
        ] {
            let mut code = vec![0; format.words(vector.len())];
            let scale = format.encode(&vector, &mut code);
            let back = format.decode(&code, scale, vector.len());
            let worst = vector
                .iter()
                .zip(&back)
                .map(|(a, b)| (a - b).abs())
                .fold(0.0, f32::max);
            assert!(worst <= error, "{format:?}: {worst}");
        }
    }

    #[test]
    fn a_widened_code_has_twice_the_values() {
        let vector: Vec<f32> = (0..101).map(|at| (at * 29 % 101) as f32 - 50.0).collect();
        let mut code = vec![0; Format::Int4.words(101)];
        Format::Int4.encode(&vector, &mut code);
        let (mut narrow, mut wide) = (Format::Int4.decode(&code, 2.0, 101), Vec::new());
        Format::widen(&code, 101, &mut wide);
        narrow.resize(128, 0.0);
        assert_eq!(Format::Int8.decode(&wide, 1.0, 128), narrow);
    }
}
