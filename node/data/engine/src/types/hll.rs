//! HyperLogLog cardinality estimators, stored as strings in Valkey's format.
//!
//! ```text
//!  0      4   5     8         16
//!  ┌──────┬───┬─────┬─────────┬──────────────┐
//!  │ HYLL │ E │ 0 0 │ estimate│ registers …  │     E: 0 dense, 1 sparse
//!  └──────┴───┴─────┴─────────┴──────────────┘
//!  estimate  cached cardinality, little-endian; the top bit marks it as stale
//!  dense     16384 registers of 6 bits, starting at the lowest bit of the first byte
//!  sparse    00nnnnnn            n + 1 registers set to 0
//!            01nnnnnn nnnnnnnn   n + 1 registers set to 0
//!            1vvvvvnn            n + 1 registers set to v + 1
//! ```
//!
//! The strings come from clients and files, so this module must tolerate arbitrary bytes. The
//! estimator follows Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches",
//! arXiv:1702.01284.

#[cfg(target_arch = "x86_64")]
mod avx2;

use crate::simd::vectorized;
use smallvec::SmallVec;
use std::hint::{black_box, select_unpredictable};

/// Size of the header that precedes the registers.
pub const HEADER_BYTES: usize = 16;
const MAGIC: &[u8; 4] = b"HYLL";
/// Number of hash bits that select the register.
const INDEX_BITS: u32 = 14;
pub const REGISTERS: usize = 1 << INDEX_BITS;
/// Number of hash bits from which the register value is derived.
const VALUE_BITS: u32 = 64 - INDEX_BITS;
const REGISTER_MAX: u8 = 63;
/// Total size of a dense HyperLogLog.
pub const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// Largest register value that the sparse encoding can represent.
const SPARSE_VALUE_MAX: u8 = 32;
/// Maximum length of a non-zero run. `ZERO_MAX` is the limit for a one-byte zero run.
const RUN_MAX: usize = 4;
const ZERO_MAX: usize = 64;
/// Flag in the last byte of the cached estimate that marks it as stale.
const STALE: u8 = 0x80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// All registers, 6 bits each.
    Dense,
    /// Run-length encoded registers.
    Sparse,
}

/// Error for a sparse HyperLogLog whose runs do not cover exactly `REGISTERS` registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Corrupt;

/// Unpacked registers, one byte each.
pub type Raw = [u8; REGISTERS];

/// Returns the encoding of a string, or `None` if it is not a HyperLogLog.
pub fn form(bytes: &[u8]) -> Option<Form> {
    if bytes.len() < HEADER_BYTES || !bytes.starts_with(MAGIC) {
        return None;
    }
    match bytes[4] {
        0 if bytes.len() == DENSE_BYTES => Some(Form::Dense),
        1 => Some(Form::Sparse),
        _ => None,
    }
}

/// Returns an empty HyperLogLog in the sparse encoding.
pub fn empty() -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + 2);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&[1, 0, 0, 0]);
    bytes.extend_from_slice(&[0; 8]);
    zeros(&mut bytes, REGISTERS);
    bytes
}

/// Returns the cached estimate, unless it is stale.
pub fn cached_estimate(bytes: &[u8]) -> Option<u64> {
    let kept: [u8; 8] = bytes.get(8..16)?.try_into().ok()?;
    (kept[7] & STALE == 0).then(|| u64::from_le_bytes(kept))
}

/// Caches an estimate in the header.
pub fn cache_estimate(bytes: &mut [u8], estimate: u64) {
    bytes[8..16].copy_from_slice(&estimate.to_le_bytes());
}

/// Marks the cached estimate as stale.
pub fn invalidate_estimate(bytes: &mut [u8]) {
    bytes[15] |= STALE;
}

/// Austin Appleby's MurmurHash64A, with Valkey's seed.
fn hash(element: &[u8]) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    // Valkey passes the length as a signed 32-bit integer.
    let len = i64::from(element.len() as i32) as u64;
    let mut h = 0xadc8_3b19 ^ len.wrapping_mul(M);
    let (words, tail) = element.as_chunks::<8>();
    for word in words {
        let mut k = u64::from_le_bytes(*word).wrapping_mul(M);
        k ^= k >> 47;
        h = (h ^ k.wrapping_mul(M)).wrapping_mul(M);
    }
    if !tail.is_empty() {
        let mut last = [0; 8];
        last[..tail.len()].copy_from_slice(tail);
        h = (h ^ u64::from_le_bytes(last)).wrapping_mul(M);
    }
    h ^= h >> 47;
    h = h.wrapping_mul(M);
    h ^ h >> 47
}

/// Returns the register index and the candidate register value for an element.
pub fn register_of(element: &[u8]) -> (usize, u8) {
    let hash = hash(element);
    let index = hash as usize & (REGISTERS - 1);
    let rest = hash >> INDEX_BITS | 1 << VALUE_BITS;
    (index, rest.trailing_zeros() as u8 + 1)
}

/// Reads a register of a dense HyperLogLog.
pub fn dense_get(bytes: &[u8], index: usize) -> u8 {
    let (at, shift) = (HEADER_BYTES + index * 6 / 8, index * 6 % 8);
    let low = u16::from(bytes[at]);
    // The last register ends in the last byte, so there may be no next byte.
    let high = u16::from(bytes.get(at + 1).copied().unwrap_or_default());
    ((high << 8 | low) >> shift) as u8 & REGISTER_MAX
}

/// Writes a register of a dense HyperLogLog.
pub fn dense_set(bytes: &mut [u8], index: usize, value: u8) {
    let (at, shift) = (HEADER_BYTES + index * 6 / 8, index * 6 % 8);
    let mask = u16::from(REGISTER_MAX) << shift;
    let bits = u16::from(value) << shift;
    bytes[at] = bytes[at] & !(mask as u8) | bits as u8;
    if let Some(high) = bytes.get_mut(at + 1) {
        *high = *high & !((mask >> 8) as u8) | (bits >> 8) as u8;
    }
}

/// Raises a dense register to `value`. Returns `true` if the register changed.
pub fn dense_raise(bytes: &mut [u8], index: usize, value: u8) -> bool {
    let lower = dense_get(bytes, index) < value;
    if lower {
        dense_set(bytes, index, value);
    }
    lower
}

/// A run of `len` registers with the same value. `next` is the byte offset of the following run.
struct Run {
    next: usize,
    value: u8,
    len: usize,
}

/// Decodes the run at byte offset `at` of a sparse HyperLogLog.
#[inline(always)]
fn run_at(bytes: &[u8], at: usize) -> Option<Run> {
    let first = *bytes.get(at)?;
    let next = at + 1 + usize::from(is_long(first));
    let last = usize::from(*bytes.get(next - 1)?);
    let zeros = select_unpredictable(is_long(first), usize::from(first & 0x3f) << 8, 0) | last;
    let len = select_unpredictable(first < 0x80, zeros, last & 3) + 1;
    let value = select_unpredictable(first < 0x80, 0, (first >> 2 & 0x1f) + 1);
    Some(Run { next, value, len })
}

/// Calls `run` with the first register, length and value of each run in a sparse HyperLogLog.
///
/// # Errors
/// Fails if the runs do not cover exactly `REGISTERS` registers. `run` has then been called for all
/// runs before the invalid one.
fn each_run(bytes: &[u8], mut run: impl FnMut(usize, usize, u8)) -> Result<(), Corrupt> {
    let (mut at, mut index) = (HEADER_BYTES, 0);
    while at < bytes.len() {
        let Run { next, value, len } = run_at(bytes, at).ok_or(Corrupt)?;
        if index + len > REGISTERS {
            return Err(Corrupt);
        }
        run(index, len, value);
        index += len;
        at = next;
    }
    if index == REGISTERS {
        Ok(())
    } else {
        Err(Corrupt)
    }
}

/// Number of bytes of a sparse HyperLogLog that are skipped at a time.
const BLOCK: usize = 32;

/// Returns whether `byte` looks like the first byte of a two-byte run.
fn is_long(byte: u8) -> bool {
    byte >> 6 == 1
}

/// Returns the total length of the runs that start in a block, given with two bytes before it and
/// one after it. Returns `None` if two-byte runs may be adjacent, which no update produces.
/// Otherwise, two bytes of context tell whether a byte starts a run.
#[inline(always)]
fn block_len(bytes: &[u8; BLOCK + 3]) -> Option<usize> {
    let (mut low, mut high, mut starts) = ([0; BLOCK], [0; BLOCK], [0; BLOCK]);
    let mut is_ambiguous = false;
    for i in 0..BLOCK {
        let byte = bytes[i + 2];
        let [a, b, c] = [is_long(bytes[i]), is_long(bytes[i + 1]), is_long(byte)];
        is_ambiguous |= a & b & c;
        let mask = |is: bool| u8::from(is).wrapping_neg();
        let start = mask(a | !b);
        let short = byte & (mask(byte < 0x80) | 3);
        low[i] = start & (mask(c) & bytes[i + 3] | !mask(c) & short);
        high[i] = start & mask(c) & byte & 0x3f;
        starts[i] = start & 1;
    }
    // Otherwise the compiler widens these bytes to 64 bits before it masks and sums them.
    let high = black_box(high);
    let sum = |bytes: [u8; BLOCK]| bytes.iter().map(|it| u32::from(*it)).sum::<u32>() as usize;
    (!is_ambiguous).then_some((sum(high) << 8) + sum(low) + sum(starts))
}

/// A run, with its byte offset, its first register, and the byte offset of the run before it.
struct Found {
    run: Run,
    at: usize,
    first: usize,
    previous: usize,
}

/// Finds the run of a sparse HyperLogLog that contains register `index`.
fn find_run(bytes: &[u8], index: usize) -> Result<Found, Corrupt> {
    let (mut at, mut first) = (HEADER_BYTES, 0);
    // The end of the header is the context of the first block.
    if !is_long(*bytes.get(at - 1).ok_or(Corrupt)?) {
        vectorized(
            #[inline(always)]
            || {
                while let Some(block) = bytes[at - 2..].first_chunk()
                    && let Some(len) = block_len(block)
                    && first + len <= index
                {
                    (at, first) = (at + BLOCK, first + len);
                }
            },
        );
    }
    let mut previous = HEADER_BYTES;
    if at > HEADER_BYTES {
        let is_second = is_long(bytes[at - 2]) && !is_long(bytes[at - 3]);
        previous = at - 1 - usize::from(is_second);
        at = run_at(bytes, previous).ok_or(Corrupt)?.next;
    }
    loop {
        let run = run_at(bytes, at).ok_or(Corrupt)?;
        if index < first + run.len {
            return Ok(Found {
                run,
                at,
                first,
                previous,
            });
        }
        (previous, at, first) = (at, run.next, first + run.len);
    }
}

/// Validates a sparse HyperLogLog.
pub fn check_sparse(bytes: &[u8]) -> Result<(), Corrupt> {
    let Found { run, first, .. } = find_run(bytes, REGISTERS - 1)?;
    let is_whole = first + run.len == REGISTERS && run.next == bytes.len();
    is_whole.then_some(()).ok_or(Corrupt)
}

/// Converts a sparse HyperLogLog to the dense encoding, keeping the cached estimate.
pub fn to_dense(bytes: &[u8]) -> Result<Vec<u8>, Corrupt> {
    let mut dense = vec![0; DENSE_BYTES];
    dense[..HEADER_BYTES].copy_from_slice(bytes.get(..HEADER_BYTES).ok_or(Corrupt)?);
    dense[4] = 0;
    each_run(bytes, |first, len, value| {
        if value > 0 {
            (first..first + len).for_each(|i| dense_set(&mut dense, i, value));
        }
    })?;
    Ok(dense)
}

fn zeros(out: &mut impl Extend<u8>, len: usize) {
    match len {
        0 => {}
        1..=ZERO_MAX => out.extend([(len - 1) as u8]),
        _ => out.extend([0x40 | ((len - 1) >> 8) as u8, (len - 1) as u8]),
    }
}

fn values(out: &mut impl Extend<u8>, value: u8, len: usize) {
    match (value, len) {
        (_, 0) => {}
        (0, _) => zeros(out, len),
        _ => out.extend([0x80 | (value - 1) << 2 | (len - 1) as u8]),
    }
}

/// Raises a register to `value`, in either encoding. Returns `true` if the register changed.
///
/// Converts to the dense encoding if the value is too large for the sparse one, or if the string
/// would grow beyond `bytes_max`. On error, `bytes` is unchanged.
pub fn raise(
    bytes: &mut Vec<u8>,
    index: usize,
    value: u8,
    bytes_max: usize,
) -> Result<bool, Corrupt> {
    if form(bytes) == Some(Form::Dense) {
        return Ok(dense_raise(bytes, index, value));
    }
    let Found {
        run,
        at,
        first,
        previous,
    } = find_run(bytes, index)?;
    if run.value >= value {
        return Ok(false);
    }
    // Split the run in three: the part before the register, the register, and the part after it.
    let mut parts = SmallVec::<u8, 5>::new();
    values(&mut parts, run.value, index - first);
    values(&mut parts, value.min(SPARSE_VALUE_MAX), 1);
    values(&mut parts, run.value, first + run.len - 1 - index);
    let new_len = bytes.len() - (run.next - at) + parts.len();
    if value > SPARSE_VALUE_MAX || (new_len > bytes.len() && new_len > bytes_max) {
        let mut dense = to_dense(bytes)?;
        dense_set(&mut dense, index, value);
        invalidate_estimate(&mut dense);
        *bytes = dense;
        return Ok(true);
    }
    let rest = run.next..bytes.len();
    bytes.resize(new_len.max(rest.end), 0);
    bytes.copy_within(rest, at + parts.len());
    bytes[at..at + parts.len()].copy_from_slice(&parts);
    bytes.truncate(new_len);
    join_runs(bytes, previous);
    invalidate_estimate(bytes);
    Ok(true)
}

/// Merges adjacent runs of equal value. Checks the five runs starting at `at`, which is the most
/// that one update can affect.
fn join_runs(bytes: &mut Vec<u8>, mut at: usize) {
    for _ in 0..5 {
        let (Some(one), Some(&byte)) = (run_at(bytes, at), bytes.get(at)) else {
            return;
        };
        let other = run_at(bytes, one.next);
        match other.filter(|o| byte >= 0x80 && o.value == one.value) {
            Some(other) if one.len + other.len <= RUN_MAX => {
                bytes[at] = 0x80 | (one.value - 1) << 2 | (one.len + other.len - 1) as u8;
                bytes.remove(at + 1);
            }
            _ => at = one.next,
        }
    }
}

/// Merges a HyperLogLog into `into` by taking the maximum of each register.
pub fn merge(into: &mut Raw, bytes: &[u8], form: Form) -> Result<(), Corrupt> {
    match form {
        Form::Dense => {
            let packed = bytes.get(HEADER_BYTES..).ok_or(Corrupt)?;
            #[cfg(target_arch = "x86_64")]
            if is_x86_feature_detected!("avx2") {
                // SAFETY: the CPU supports AVX2.
                unsafe { avx2::merge_packed(into, packed) };
                return Ok(());
            }
            merge_packed(into, packed);
            Ok(())
        }
        Form::Sparse => each_run(bytes, |first, len, value| {
            if value > 0 {
                into[first..first + len]
                    .iter_mut()
                    .for_each(|raw| *raw = (*raw).max(value));
            }
        }),
    }
}

fn merge_packed(into: &mut Raw, packed: &[u8]) {
    let groups = into.as_chunks_mut::<4>().0;
    for (raw, &[a, b, c]) in groups.iter_mut().zip(packed.as_chunks().0) {
        let four = [a & 63, a >> 6 | b << 2 & 63, b >> 4 | c << 4 & 63, c >> 2];
        for (raw, value) in raw.iter_mut().zip(four) {
            *raw = (*raw).max(value);
        }
    }
}

/// Overwrites all registers of a dense HyperLogLog with `raw`.
pub fn dense_fill(bytes: &mut [u8], raw: &Raw) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the CPU supports AVX2.
        return unsafe { avx2::pack(&mut bytes[HEADER_BYTES..], raw) };
    }
    pack(&mut bytes[HEADER_BYTES..], raw);
}

fn pack(packed: &mut [u8], raw: &Raw) {
    let groups = packed.as_chunks_mut().0;
    for (packed, [a, b, c, d]) in groups.iter_mut().zip(raw.as_chunks().0) {
        *packed = [a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2];
    }
}

/// Returns the number of registers that equal `value`.
#[inline(always)]
fn count_equal(raw: &Raw, value: u8) -> u32 {
    // Each of these counts 128 registers, and so cannot overflow.
    let mut counts = [0u8; REGISTERS / 128];
    for block in raw.as_chunks::<{ REGISTERS / 128 }>().0 {
        for (count, register) in counts.iter_mut().zip(block) {
            *count += u8::from(*register == value);
        }
    }
    counts.iter().map(|count| u32::from(*count)).sum()
}

/// Estimates the cardinality from unpacked registers.
pub fn estimate_raw(raw: &Raw) -> u64 {
    // A vectorized pass for each of the 20 or so values is faster than an increment per register.
    let (mut histogram, mut left) = ([0; 64], REGISTERS as u32);
    for (value, count) in (0..).zip(&mut histogram) {
        if left > 0 {
            *count = vectorized(
                #[inline(always)]
                || count_equal(raw, value),
            );
            left -= *count;
        }
    }
    estimate_histogram(&histogram)
}

/// Estimates the cardinality of an encoded HyperLogLog.
pub fn estimate(bytes: &[u8], form: Form) -> Result<u64, Corrupt> {
    if form == Form::Dense {
        let mut raw = [0; REGISTERS];
        merge(&mut raw, bytes, form)?;
        return Ok(estimate_raw(&raw));
    }
    let mut histogram = [0; 64];
    each_run(bytes, |_, len, value| {
        histogram[usize::from(value)] += len as u32;
    })?;
    Ok(estimate_histogram(&histogram))
}

fn estimate_histogram(histogram: &[u32; 64]) -> u64 {
    const HALF_BY_LN_2: f64 = 0.721_347_520_444_481_7;
    let m = REGISTERS as f64;
    let full = f64::from(histogram[VALUE_BITS as usize + 1]);
    let mut z = m * tau((m - full) / m);
    for count in histogram[1..=VALUE_BITS as usize].iter().rev() {
        z = (z + f64::from(*count)) * 0.5;
    }
    z += m * sigma(f64::from(histogram[0]) / m);
    (HALF_BY_LN_2 * m * m / z).round() as u64
}

/// The σ function from section 2.4 of Ertl's paper.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if z == before {
            return z;
        }
    }
}

/// The τ function from section 2.4 of Ertl's paper.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x) * (1.0 - x) * y;
        if z == before {
            return z / 3.0;
        }
    }
}

/// Formats the runs of a sparse HyperLogLog for `PFDEBUG DECODE`.
pub fn describe(bytes: &[u8]) -> String {
    use std::fmt::Write;
    let mut text = String::new();
    let mut at = HEADER_BYTES;
    while let Some(Run { next, value, len }) = run_at(bytes, at) {
        let space = if text.is_empty() { "" } else { " " };
        // Writing to a `String` cannot fail.
        let _ = match (value, next - at) {
            (0, 1) => write!(text, "{space}z:{len}"),
            (0, _) => write!(text, "{space}Z:{len}"),
            _ => write!(text, "{space}v:{value},{len}"),
        };
        at = next;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;

    fn raw_of(bytes: &[u8]) -> Raw {
        let mut raw = [0; REGISTERS];
        let form = form(bytes).expect("a HyperLogLog");
        merge(&mut raw, bytes, form).expect("not corrupt");
        raw
    }

    #[test]
    fn both_encodings_match_unpacked_registers() {
        let mut rng = Rng::new(1);
        for round in 0..8 {
            let mut sparse = empty();
            let mut dense = to_dense(&sparse).expect("whole");
            let mut model = [0; REGISTERS];
            let range = if round % 2 == 0 { 200 } else { REGISTERS };
            for _ in 0..rng.index(600) {
                let (index, value) = (rng.index(range), 1 + rng.index(32) as u8);
                let lower = model[index] < value;
                let raised = raise(&mut sparse, index, value, usize::MAX);
                assert_eq!(raised, Ok(lower));
                assert_eq!(dense_raise(&mut dense, index, value), lower);
                model[index] = model[index].max(value);
                assert_eq!(check_sparse(&sparse), Ok(()));
            }
            assert!(raw_of(&sparse) == model && raw_of(&dense) == model);
            assert!(raw_of(&to_dense(&sparse).expect("whole")) == model);
            let mut filled = vec![0; DENSE_BYTES];
            filled[..HEADER_BYTES].copy_from_slice(&dense[..HEADER_BYTES]);
            dense_fill(&mut filled, &model);
            assert!(filled == dense);
            let expect = estimate_raw(&model);
            assert_eq!(estimate(&sparse, Form::Sparse), Ok(expect));
            assert_eq!(estimate(&dense, Form::Dense), Ok(expect));
        }
    }

    #[test]
    fn packing_and_counting_match_single_registers() {
        let mut rng = Rng::new(2);
        for bound in [1, 2, 20, 64] {
            let [old, new]: [Raw; 2] = [(); 2].map(|()| [(); _].map(|()| rng.index(bound) as u8));
            let mut dense = to_dense(&empty()).expect("whole");
            let (mut filled, mut packed) = (dense.clone(), vec![0xff; DENSE_BYTES - HEADER_BYTES]);
            let mut histogram = [0; 64];
            for (i, value) in new.iter().enumerate() {
                dense_set(&mut dense, i, *value);
                histogram[usize::from(*value)] += 1;
            }
            filled[HEADER_BYTES..].fill(0xff);
            dense_fill(&mut filled, &new);
            pack(&mut packed, &new);
            assert!(filled == dense && packed == dense[HEADER_BYTES..]);
            let expect: Raw = std::array::from_fn(|i| old[i].max(new[i]));
            let (mut merged, mut portable) = (old, old);
            merge(&mut merged, &dense, Form::Dense).expect("whole");
            merge_packed(&mut portable, &packed);
            assert!(merged == expect && portable == expect);
            assert_eq!(estimate_raw(&new), estimate_histogram(&histogram));
        }
    }

    /// Includes encodings that only a client can produce: adjacent two-byte runs, and any header.
    #[test]
    fn finding_a_run_matches_a_plain_scan() {
        let mut rng = Rng::new(3);
        for round in 0..600 {
            let mut bytes = empty()[..HEADER_BYTES].to_vec();
            bytes[14..].fill_with(|| rng.next_u64() as u8);
            let (mut expect, mut previous) = (Vec::new(), HEADER_BYTES);
            while expect.len() < REGISTERS {
                let (at, first) = (bytes.len(), expect.len());
                let may_be_zero = round % 4 == 0 || bytes[previous - 1..].len() != 3;
                let (value, most) = match may_be_zero && rng.index(2) == 0 {
                    true => (0, [ZERO_MAX, 130, 600][rng.index(3)]),
                    false => (1 + rng.index(32) as u8, RUN_MAX),
                };
                let len = 1 + rng.index(most.min(REGISTERS - first));
                values(&mut bytes, value, len);
                expect.resize(first + len, (at, first, previous));
                previous = at;
            }
            for index in [0, REGISTERS - 1]
                .into_iter()
                .chain((round % 61..REGISTERS).step_by(61))
            {
                let found = find_run(&bytes, index).expect("whole");
                assert_eq!((found.at, found.first, found.previous), expect[index]);
            }
            assert_eq!(check_sparse(&bytes), Ok(()));
            for _ in 0..10 {
                let mut bytes = bytes.clone();
                let at = HEADER_BYTES + rng.index(bytes.len() - HEADER_BYTES);
                match rng.index(3) {
                    0 => bytes.truncate(at),
                    1 => bytes.resize(bytes.len() + rng.index(80), rng.next_u64() as u8),
                    _ => bytes[at] = rng.next_u64() as u8,
                }
                assert_eq!(check_sparse(&bytes), each_run(&bytes, |_, _, _| {}));
            }
        }
    }

    #[test]
    fn sparse_runs_stay_short() {
        let mut bytes = empty();
        for i in 0..8 {
            assert_eq!(raise(&mut bytes, i, 3, 3000), Ok(true));
        }
        assert_eq!(describe(&bytes), "v:3,4 v:3,4 Z:16376");
        assert_eq!(raise(&mut bytes, 2, 5, 3000), Ok(true));
        assert_eq!(describe(&bytes), "v:3,2 v:5,1 v:3,1 v:3,4 Z:16376");
        assert_eq!(raise(&mut bytes, 16383, 1, 3000), Ok(true));
        assert_eq!(describe(&bytes), "v:3,2 v:5,1 v:3,1 v:3,4 Z:16375 v:1,1");
        assert_eq!(raise(&mut bytes, 16300, 33, 3000), Ok(true));
        assert_eq!(form(&bytes), Some(Form::Dense));
        assert_eq!(dense_get(&bytes, 16300), 33);
        assert_eq!(dense_get(&bytes, 16383), 1);
        let mut bytes = empty();
        assert_eq!(raise(&mut bytes, 100, 1, 20), Ok(true));
        assert_eq!(form(&bytes), Some(Form::Dense), "longer than allowed");
    }

    /// Golden test: the encoded bytes and the estimate of a small HyperLogLog match Valkey's.
    #[test]
    fn encoding_matches_valkey() {
        let mut bytes = empty();
        for element in [&b"a"[..], b"b", b"hello world"] {
            let (index, value) = register_of(element);
            raise(&mut bytes, index, value, 3000).expect("whole");
        }
        assert_eq!(bytes.escape_ascii().to_string(), GOLDEN,);
        assert_eq!(estimate(&bytes, Form::Sparse), Ok(3));
    }

    const GOLDEN: &str =
        r"HYLL\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x80d\xb6\x8cL\xee\x84K\xfb\x80BZ";

    #[test]
    fn corrupt_bytes_do_not_panic() {
        let mut rng = Rng::new(9);
        for _ in 0..3000 {
            let mut bytes = empty();
            for _ in 0..rng.index(40) {
                let (index, value) = register_of(&rng.next_u64().to_le_bytes());
                raise(&mut bytes, index, value, 3000).expect("whole");
            }
            for _ in 0..1 + rng.index(4) {
                let at = HEADER_BYTES + rng.index(bytes.len() - HEADER_BYTES);
                bytes[at] = rng.next_u64() as u8;
            }
            let whole = check_sparse(&bytes);
            assert_eq!(estimate(&bytes, Form::Sparse).is_ok(), whole.is_ok());
            assert_eq!(to_dense(&bytes).is_ok(), whole.is_ok());
            assert_eq!(merge(&mut [0; REGISTERS], &bytes, Form::Sparse), whole);
            let _ = raise(&mut bytes, rng.index(REGISTERS), 7, 3000);
            describe(&bytes);
        }
    }
}
