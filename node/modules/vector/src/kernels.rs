//! Distance kernels: inner products and squared distances of quantized vectors, using the widest
//! SIMD instructions available.
//!
//! Each kernel is written once as plain loops that the compiler vectorizes. The same loops are
//! compiled for several instruction sets, and [`Kernel::new`] selects one at run time.

use crate::Metric;
use crate::codes::{Format, half_to_single};
use crate::nodes::Nodes;
use crate::pages::{LINE, prefetch};

/// Computes the distance from a target to each of the given nodes, and stores the results in the
/// same order.
type Distances = unsafe fn(Target<'_>, &Nodes, &[u32], &mut Vec<f32>);

/// A distance function that this CPU supports.
#[derive(Clone, Copy)]
pub(crate) struct Kernel {
    distances: Distances,
}

impl Kernel {
    pub(crate) fn new(format: Format, metric: Metric) -> Kernel {
        let all = Kernel::all(format, metric);
        all.last().expect("there is a plain one").1
    }

    /// Returns all kernels that this CPU supports, with the names of their instruction sets. The
    /// fastest is last.
    pub(crate) fn all(format: Format, metric: Metric) -> Vec<(&'static str, Kernel)> {
        let squares = Kernel::squares(format, metric);
        #[cfg_attr(
            not(target_arch = "x86_64"),
            expect(unused_mut, reason = "only x86 has others")
        )]
        let mut all = vec![("plain", plain::distances(format, squares))];
        #[cfg(target_arch = "x86_64")]
        {
            let avx2 = is_x86_feature_detected!("avx2")
                && is_x86_feature_detected!("fma")
                && is_x86_feature_detected!("popcnt");
            if avx2 {
                all.push(("AVX2", avx2::distances(format, squares)));
            }
            let avx512 = is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512vl");
            if avx2 && avx512 {
                all.push(("AVX-512", avx512::distances(format, squares)));
            }
        }
        let kernel = |(name, distances)| (name, Kernel { distances });
        all.into_iter().map(kernel).collect()
    }

    /// Returns whether the kernel computes squared Euclidean distances directly. Deriving them from
    /// inner products loses precision for nearby vectors far from the origin. Quantized formats
    /// lack that precision anyway.
    pub(crate) fn squares(format: Format, metric: Metric) -> bool {
        format == Format::Float32 && metric == Metric::L2
    }

    /// Computes the distance from `target` to each node in `places`, in order.
    #[inline]
    pub(crate) fn distances(
        self,
        target: Target<'_>,
        nodes: &Nodes,
        places: &[u32],
        distances: &mut Vec<f32>,
    ) {
        // SAFETY: `all` has checked that the CPU supports the required instructions, which is these
        // functions' only safety requirement.
        unsafe { (self.distances)(target, nodes, places, distances) }
    }
}

/// A query vector prepared for comparison: its code, and the coefficients that convert a product
/// into a distance.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) code: &'a [u32],
    /// Subtracted from each raw product.
    pub(crate) offset: f32,
    pub(crate) factor: f32,
    pub(crate) bias: f32,
}

/// The prefetch distance in words of the target's code, and its minimum in nodes. Short codes are
/// compared so quickly that a few nodes would not cover the latency of memory.
const PREFETCH_WORDS: usize = 512;
const PREFETCH_NODES_MIN: usize = 4;

#[inline(always)]
fn each(
    target: Target<'_>,
    nodes: &Nodes,
    places: &[u32],
    distances: &mut Vec<f32>,
    product: impl Fn(&[u32], &[u32]) -> f32,
) {
    let ahead = (PREFETCH_WORDS >> target.code.len().max(LINE).ilog2()).max(PREFETCH_NODES_MIN);
    for place in places.iter().take(ahead) {
        prefetch(nodes.get(*place).coded());
    }
    distances.clear();
    distances.extend(places.iter().enumerate().map(|(at, place)| {
        if let Some(later) = places.get(at + ahead) {
            prefetch(nodes.get(*later).coded());
        }
        let node = nodes.get(*place);
        let product = product(target.code, node.code()) - target.offset;
        target.bias + node.bias() + target.factor * node.scale() * product
    }));
}

/// Compiles the kernels for one instruction set. `$fused` indicates support for fused multiply-add.
macro_rules! compile {
    ($name:ident, $fused:literal, $integers:ident $(, $features:literal)?) => {
        mod $name {
            use super::{Distances, Format, Nodes, Target, each};

            pub(super) fn distances(format: Format, squares: bool) -> Distances {
                match format {
                    Format::Float32 if squares => float32_squares,
                    Format::Float32 => float32,
                    Format::Float16 => float16,
                    Format::Int8 => int8,
                    Format::Int4 => int4,
                    Format::Bits => bits,
                }
            }

            $(#[target_feature(enable = $features)])?
            fn float32(target: Target<'_>, nodes: &Nodes, places: &[u32], distances: &mut Vec<f32>) {
                each(target, nodes, places, distances, |a, b| {
                    super::float32(a, b, |sum, a, b| super::add::<$fused>(sum, a, b))
                });
            }

            $(#[target_feature(enable = $features)])?
            fn float32_squares(
                target: Target<'_>,
                nodes: &Nodes,
                places: &[u32],
                distances: &mut Vec<f32>,
            ) {
                each(target, nodes, places, distances, |a, b| {
                    super::float32(a, b, |sum, a, b| super::add::<$fused>(sum, a - b, a - b))
                });
            }

            $(#[target_feature(enable = $features)])?
            fn float16(target: Target<'_>, nodes: &Nodes, places: &[u32], distances: &mut Vec<f32>) {
                each(target, nodes, places, distances, |a, b| super::float16::<$fused>(a, b));
            }

            $(#[target_feature(enable = $features)])?
            fn int8(target: Target<'_>, nodes: &Nodes, places: &[u32], distances: &mut Vec<f32>) {
                each(target, nodes, places, distances, |a, b| super::$integers::int8(a, b));
            }

            $(#[target_feature(enable = $features)])?
            fn int4(target: Target<'_>, nodes: &Nodes, places: &[u32], distances: &mut Vec<f32>) {
                each(target, nodes, places, distances, |a, b| super::$integers::int4(a, b));
            }

            $(#[target_feature(enable = $features)])?
            fn bits(target: Target<'_>, nodes: &Nodes, places: &[u32], distances: &mut Vec<f32>) {
                each(target, nodes, places, distances, |a, b| super::bits(a, b));
            }
        }
    };
}

compile!(plain, false, loops);
#[cfg(target_arch = "x86_64")]
compile!(avx2, true, x86, "avx2,fma,popcnt");
#[cfg(target_arch = "x86_64")]
compile!(
    avx512,
    true,
    x86,
    "avx2,fma,popcnt,avx512f,avx512bw,avx512vl"
);

/// Number of independent accumulators, which lets the CPU perform additions in parallel.
const LANES: usize = 32;

#[inline(always)]
fn add<const FUSED: bool>(sum: f32, a: f32, b: f32) -> f32 {
    if FUSED {
        a.mul_add(b, sum)
    } else {
        sum + a * b
    }
}

#[inline(always)]
fn total(mut sums: [f32; LANES]) -> f32 {
    let mut half = LANES / 2;
    while half > 0 {
        for at in 0..half {
            sums[at] += sums[at + half];
        }
        half /= 2;
    }
    sums[0]
}

/// Returns the sum of `term` over corresponding components of `a` and `b`.
#[inline]
pub(crate) fn sum(a: &[f32], b: &[f32], term: impl Fn(f32, f32) -> f32) -> f32 {
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<LANES>(), b.as_chunks::<LANES>());
    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        for at in 0..LANES {
            sums[at] += term(a[at], b[at]);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(a, b)| term(*a, *b));
    total(sums) + rest.sum::<f32>()
}

#[inline(always)]
fn float32(a: &[u32], b: &[u32], add: impl Fn(f32, f32, f32) -> f32) -> f32 {
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<LANES>(), b.as_chunks::<LANES>());
    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        for at in 0..LANES {
            sums[at] = add(sums[at], f32::from_bits(a[at]), f32::from_bits(b[at]));
        }
    }
    for (at, (a, b)) in a_rest.iter().zip(b_rest).enumerate() {
        sums[at] = add(sums[at], f32::from_bits(*a), f32::from_bits(*b));
    }
    total(sums)
}

#[inline(always)]
fn float16<const FUSED: bool>(a: &[u32], b: &[u32]) -> f32 {
    const HALF: usize = LANES / 2;
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<HALF>(), b.as_chunks::<HALF>());
    let mut sums = [0.0; LANES];
    let mut step = |at: usize, a: u32, b: u32| {
        let (low, high) = (at, at + HALF);
        let (a_low, b_low) = (half_to_single(a & 0xffff), half_to_single(b & 0xffff));
        sums[low] = add::<FUSED>(sums[low], a_low, b_low);
        let (a_high, b_high) = (half_to_single(a >> 16), half_to_single(b >> 16));
        sums[high] = add::<FUSED>(sums[high], a_high, b_high);
    };
    for (a, b) in a.iter().zip(b) {
        for at in 0..HALF {
            step(at, a[at], b[at]);
        }
    }
    for (at, (a, b)) in a_rest.iter().zip(b_rest).enumerate() {
        step(at, *a, *b);
    }
    total(sums)
}

/// Reinterprets a code as bytes, in memory order.
#[inline(always)]
fn bytes(code: &[u32]) -> &[u8] {
    // SAFETY: a `u32` consists of four initialized bytes, and `u8` has no alignment requirement.
    unsafe { std::slice::from_raw_parts(code.as_ptr().cast(), size_of_val(code)) }
}

/// Portable integer dot products.
mod loops {
    use super::bytes;

    #[inline(always)]
    pub(super) fn int8(a: &[u32], b: &[u32]) -> f32 {
        let products = bytes(a).iter().zip(bytes(b));
        let sum: i32 = products
            .map(|(a, b)| i32::from(*a as i8) * i32::from(*b as i8))
            .sum();
        sum as f32
    }

    /// `a` has eight bits per component and `b` has four: see
    /// [`Format::Int4`](super::Format::Int4).
    #[inline(always)]
    pub(super) fn int4(a: &[u32], b: &[u32]) -> f32 {
        let (a, b) = (bytes(a).as_chunks::<64>().0, bytes(b).as_chunks::<32>().0);
        let mut sum = 0;
        for (a, b) in a.iter().zip(b) {
            for at in 0..32 {
                sum += i32::from(a[at] as i8) * i32::from(b[at] & 15);
                sum += i32::from(a[at + 32] as i8) * i32::from(b[at] >> 4);
            }
        }
        sum as f32
    }
}

/// Integer dot products with AVX2 intrinsics. Compilers do not emit the pairwise byte multiply-add
/// instruction on their own.
#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::*;

    use super::bytes;

    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(bytes: &[u8; 32]) -> __m256i {
        // SAFETY: this reads exactly the 32 referenced bytes, and the load permits any alignment.
        unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn total(sums: __m256i) -> f32 {
        let sums = _mm_add_epi32(
            _mm256_castsi256_si128(sums),
            _mm256_extracti128_si256::<1>(sums),
        );
        let sums = _mm_add_epi32(sums, _mm_shuffle_epi32::<0b1110>(sums));
        let sums = _mm_add_epi32(sums, _mm_shuffle_epi32::<0b0001>(sums));
        _mm_cvtsi128_si32(sums) as f32
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn int8(a: &[u32], b: &[u32]) -> f32 {
        let ((a, a_rest), (b, b_rest)) = (bytes(a).as_chunks::<32>(), bytes(b).as_chunks::<32>());
        let ones = _mm256_set1_epi16(1);
        let mut sums = _mm256_setzero_si256();
        for (a, b) in a.iter().zip(b) {
            let (a, b) = (load(a), load(b));
            // One operand must be unsigned, so move the signs of `a` to `b`. No byte is -128, so
            // the sum of two products fits in 16 bits.
            let pairs = _mm256_maddubs_epi16(_mm256_abs_epi8(a), _mm256_sign_epi8(b, a));
            sums = _mm256_add_epi32(sums, _mm256_madd_epi16(pairs, ones));
        }
        let rest = a_rest.iter().zip(b_rest);
        let rest: i32 = rest
            .map(|(a, b)| i32::from(*a as i8) * i32::from(*b as i8))
            .sum();
        total(sums) + rest as f32
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    pub(super) fn int4(a: &[u32], b: &[u32]) -> f32 {
        let (a, b) = (bytes(a).as_chunks::<64>().0, bytes(b).as_chunks::<32>().0);
        let (low, ones) = (_mm256_set1_epi8(15), _mm256_set1_epi16(1));
        let mut sums = _mm256_setzero_si256();
        // A pair of products is at most 3,810, so eight pairs fit in 16 bits.
        for (a, b) in a.chunks(4).zip(b.chunks(4)) {
            let mut pairs = _mm256_setzero_si256();
            for (a, b) in a.iter().zip(b) {
                let b = load(b);
                let (a_low, a_high) = (
                    a.first_chunk().expect("64 bytes"),
                    a.last_chunk().expect("64 bytes"),
                );
                let b_low = _mm256_and_si256(b, low);
                let b_high = _mm256_and_si256(_mm256_srli_epi16::<4>(b), low);
                let pair = _mm256_add_epi16(
                    _mm256_maddubs_epi16(b_low, load(a_low)),
                    _mm256_maddubs_epi16(b_high, load(a_high)),
                );
                pairs = _mm256_add_epi16(pairs, pair);
            }
            sums = _mm256_add_epi32(sums, _mm256_madd_epi16(pairs, ones));
        }
        total(sums)
    }
}

/// Each bit represents 1 or -1, so the dot product is the number of equal bits minus the number of
/// differing bits.
#[inline(always)]
fn bits(a: &[u32], b: &[u32]) -> f32 {
    let differ: u32 = a.iter().zip(b).map(|(a, b)| (a ^ b).count_ones()).sum();
    (a.len() * 32) as f32 - 2.0 * differ as f32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every kernel that this CPU supports must compute the distance between the decoded vectors.
    #[test]
    fn all_instructions_agree() {
        for (format, metric) in [
            (Format::Float32, Metric::L2),
            (Format::Float32, Metric::InnerProduct),
            (Format::Float16, Metric::L2),
            (Format::Int8, Metric::L2),
            (Format::Int4, Metric::L2),
            (Format::Bits, Metric::L2),
        ] {
            let term = if Kernel::squares(format, metric) {
                |a: f32, b: f32| (a - b) * (a - b)
            } else {
                |a, b| a * b
            };
            for dims in [1, 3, 31, 32, 64, 65, 100, 384, 1000, 1537] {
                let number = |at: usize, seed: usize| {
                    (((at + 1) * (seed * 7919 + 104_729)) % 2003) as f32 / 1001.5 - 1.0
                };
                let vector = |seed| (0..dims).map(|at| number(at, seed)).collect::<Vec<f32>>();
                let mut nodes = Nodes::new(format.words(dims), 4);
                for seed in 0..20 {
                    let mut code = vec![0; format.words(dims)];
                    let scale = format.encode(&vector(seed), &mut code);
                    let place = nodes.grow();
                    nodes.fill(place, &code, (scale, seed as f32), (0, 0));
                }
                let other = format.target();
                let mut code = vec![0; format.target_words(dims, other)];
                let scale = other.encode(&vector(99), &mut code);
                let offset = format.offset(&code, dims);
                let target = Target {
                    code: &code,
                    offset,
                    factor: -scale,
                    bias: 0.5,
                };
                let decoded = other.decode(&code, scale, dims);
                let expected = |place: u32| {
                    let node = nodes.get(place);
                    let values = format.decode(node.code(), node.scale(), dims);
                    0.5 + place as f32 - sum(&decoded, &values, term)
                };
                let places: Vec<u32> = (0..20).rev().collect();
                for (name, kernel) in Kernel::all(format, metric) {
                    let mut distances = Vec::new();
                    kernel.distances(target, &nodes, &places, &mut distances);
                    assert_eq!(distances.len(), places.len());
                    for (place, distance) in places.iter().zip(&distances) {
                        let (expected, error) = (expected(*place), 1e-5 * dims as f32 + 1e-4);
                        assert!(
                            (distance - expected).abs() < error,
                            "{name}, {format:?}, {metric:?}, {dims}: {distance}, {expected}"
                        );
                    }
                }
            }
        }
    }
}
