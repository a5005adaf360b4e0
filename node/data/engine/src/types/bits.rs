//! Bit operations on strings. Bit 0 is the most significant bit of the first byte, and bits past
//! the end read as zero.

use crate::keyspace::slabs::prefetch;
use crate::simd::vectorized;
use std::borrow::Cow;
use std::ops::Range;

/// Prefetches what a scan reads some time after `bytes`. The CPU's own prefetching stops at the end
/// of each page.
#[inline(always)]
fn prefetch_after<const N: usize>(bytes: &[u8; N]) {
    const DISTANCE: usize = 2048;
    (0..N / 64).for_each(|line| prefetch(bytes.as_ptr().wrapping_add(DISTANCE + line * 64)));
}

/// A 256-bit block, the operand of the carry-save adder.
type Block = [u64; 4];

#[inline(always)]
fn words(bytes: &[u8; 32]) -> Block {
    let mut block = [0; 4];
    for (word, bytes) in block.iter_mut().zip(bytes.as_chunks::<8>().0) {
        *word = u64::from_ne_bytes(*bytes);
    }
    block
}

/// A carry-save adder: adds `b` and `c` to `a` bitwise, leaving the sum bits in `a` and returning
/// the carry bits.
#[inline(always)]
fn carry_save(a: &mut Block, b: Block, c: Block) -> Block {
    let mut carry = [0; 4];
    for i in 0..4 {
        let u = a[i] ^ b[i];
        carry[i] = a[i] & b[i] | u & c[i];
        a[i] = u ^ c[i];
    }
    carry
}

#[inline(always)]
fn ones(block: Block) -> u64 {
    block.iter().map(|w| u64::from(w.count_ones())).sum()
}

/// Returns the number of set bits.
pub fn count(bytes: &[u8]) -> u64 {
    vectorized(
        #[inline(always)]
        || harley_seal(bytes),
    )
}

/// Counting the bits of a vector takes several operations. The Harley-Seal method first sums eight
/// blocks with carry-save adders and only counts the carries of weight eight.
#[inline(always)]
fn harley_seal(bytes: &[u8]) -> u64 {
    let (groups, rest) = bytes.as_chunks::<256>();
    let (mut one, mut two, mut four) = ([0; 4], [0; 4], [0; 4]);
    // One sum per lane, because adding across lanes is slow.
    let mut eights: Block = [0; 4];
    for group in groups {
        prefetch_after(group);
        let b = group.as_chunks::<32>().0;
        let two_a = carry_save(&mut one, words(&b[0]), words(&b[1]));
        let two_b = carry_save(&mut one, words(&b[2]), words(&b[3]));
        let four_a = carry_save(&mut two, two_a, two_b);
        let two_a = carry_save(&mut one, words(&b[4]), words(&b[5]));
        let two_b = carry_save(&mut one, words(&b[6]), words(&b[7]));
        let four_b = carry_save(&mut two, two_a, two_b);
        let eight = carry_save(&mut four, four_a, four_b);
        for (sum, word) in eights.iter_mut().zip(&eight) {
            *sum += u64::from(word.count_ones());
        }
    }
    let eights: u64 = eights.iter().sum();
    let (tail, last) = rest.as_chunks::<8>();
    let tail: u64 = tail
        .iter()
        .map(|w| u64::from(u64::from_ne_bytes(*w).count_ones()))
        .sum();
    let last: u64 = last.iter().map(|b| u64::from(b.count_ones())).sum();
    eights * 8 + ones(four) * 4 + ones(two) * 2 + ones(one) + tail + last
}

/// Clears the bits of `byte` outside `bits`, a range within that byte.
fn masked(byte: u8, bits: Range<u64>) -> u8 {
    let from_start = 0xff >> (bits.start & 7);
    let to_end = if bits.end >= 8 {
        0xff
    } else {
        !(0xff >> bits.end)
    };
    byte & from_start & to_end
}

/// Splits a bit range within `bytes` into the first byte, the whole bytes in between, and the last
/// byte. A range within one byte yields only a first byte. The edge bytes are XORed with `flip` and
/// then masked to the range.
fn split(bytes: &[u8], bits: Range<u64>, flip: u8) -> (u8, &[u8], u8) {
    let (first, last) = ((bits.start / 8) as usize, ((bits.end - 1) / 8) as usize);
    let at = |i: usize| bytes.get(i).copied().unwrap_or_default() ^ flip;
    let behind = bits.end - last as u64 * 8;
    if first == last {
        return (masked(at(first), bits.start & 7..behind), &[], 0);
    }
    let whole = bytes.get(first + 1..last).unwrap_or_default();
    (
        masked(at(first), bits.start & 7..8),
        whole,
        masked(at(last), 0..behind),
    )
}

/// Returns the number of set bits in a range, which must be within `bytes`.
pub fn count_in(bytes: &[u8], bits: Range<u64>) -> u64 {
    if bits.is_empty() {
        return 0;
    }
    let (first, whole, last) = split(bytes, bits, 0);
    u64::from(first.count_ones()) + count(whole) + u64::from(last.count_ones())
}

/// Number of bytes that a search tests at a time.
const SKIPPED: usize = 128;

/// Returns the position of the first bit equal to `set` in a range, which must be within `bytes`.
pub fn find_in(bytes: &[u8], bits: Range<u64>, set: bool) -> Option<u64> {
    if bits.is_empty() {
        return None;
    }
    // To find a clear bit, invert the bytes and search for a set bit.
    let flip = if set { 0 } else { 0xff };
    let start = bits.start & !7;
    let (first, whole, last) = split(bytes, bits, flip);
    if first != 0 {
        return Some(start + u64::from(first.leading_zeros()));
    }
    let blocks = whole.as_chunks::<SKIPPED>().0;
    let at = vectorized(
        #[inline(always)]
        || {
            let differs = |block: &[u8; SKIPPED]| {
                prefetch_after(block);
                block.iter().fold(0, |a, b| a | b ^ flip) != 0
            };
            blocks.iter().position(differs).unwrap_or(blocks.len()) * SKIPPED
        },
    );
    let near = whole.get(at..).unwrap_or_default();
    match near.iter().position(|b| *b != flip) {
        Some(i) => {
            let byte = near[i] ^ flip;
            Some(start + 8 + ((at + i) as u64) * 8 + u64::from(byte.leading_zeros()))
        }
        None if last != 0 => {
            Some(start + 8 + whole.len() as u64 * 8 + u64::from(last.leading_zeros()))
        }
        None => None,
    }
}

/// A `BITOP` operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    And,
    Or,
    Xor,
    /// Inverts the single source.
    Not,
    /// The bits that are set in the first source, and in no other.
    Diff,
    /// The bits that are set in another source, but not in the first.
    Diff1,
    /// The bits that are set in the first source, and in another.
    AndOr,
    /// The bits that are set in exactly one source.
    One,
}

/// Bytes of the result computed at a time, so that they stay in the L1 cache while each source is
/// applied.
const STRIPE: usize = 4096;

/// Returns a range of at most [`STRIPE`] bytes of `source`, zero-padded past its end.
fn stripe(source: &[u8], range: Range<usize>) -> Cow<'_, [u8]> {
    static ZEROS: [u8; STRIPE] = [0; STRIPE];
    match source.get(range.start..).unwrap_or_default() {
        [] => ZEROS[..range.len()].into(),
        rest if rest.len() >= range.len() => rest[..range.len()].into(),
        rest => [rest, &ZEROS[rest.len()..range.len()]].concat().into(),
    }
}

fn stripes(len: usize) -> impl Iterator<Item = Range<usize>> {
    (0..len.div_ceil(STRIPE)).map(move |i| i * STRIPE..len.min((i + 1) * STRIPE))
}

/// Combines `sources` with `op`. Shorter sources are zero-padded to the length of the longest.
pub fn combine(op: Op, sources: &[&[u8]]) -> Vec<u8> {
    let len = sources.iter().map(|s| s.len()).max().unwrap_or(0);
    let mut result = Vec::with_capacity(len);
    let out = (&mut result, len);
    let (and, or, xor) = (|a, b| a & b, |a, b| a | b, |a, b| a ^ b);
    vectorized(
        #[inline(always)]
        || match op {
            Op::Not => fold(out, &[sources[0], &[]], or, |first, _| !first),
            _ if sources.len() == 1 => out.0.extend_from_slice(sources[0]),
            Op::And => fold(out, sources, and, and),
            Op::Or => fold(out, sources, or, or),
            Op::One if sources.len() > 2 => exactly_one(out, sources),
            Op::Xor | Op::One => fold(out, sources, xor, xor),
            Op::Diff => fold(out, sources, or, |first, any| first & !any),
            Op::Diff1 => fold(out, sources, or, |first, any| !first & any),
            Op::AndOr => fold(out, sources, or, and),
        },
    );
    result
}

/// Appends the `len` bytes of `outer(first, others)` for at least two sources, where `others`
/// combines all but the first source with `inner`.
#[inline(always)]
fn fold(
    (result, len): (&mut Vec<u8>, usize),
    sources: &[&[u8]],
    inner: impl Fn(u8, u8) -> u8,
    outer: impl Fn(u8, u8) -> u8,
) {
    for range in stripes(len) {
        let source = |n: usize| stripe(sources[n], range.clone());
        let (first, second) = (source(0), source(1));
        if sources.len() == 2 {
            result.extend(first.iter().zip(&*second).map(|(a, b)| outer(*a, *b)));
            continue;
        }
        result.extend(second.iter().zip(&*source(2)).map(|(a, b)| inner(*a, *b)));
        let others = &mut result[range.start..];
        // All sources that end before this stripe have the effect of one.
        let mut has_padding = false;
        for (n, bytes) in sources.iter().enumerate().skip(3) {
            if bytes.len() > range.start || !std::mem::replace(&mut has_padding, true) {
                for (others, bits) in others.iter_mut().zip(&*source(n)) {
                    *others = inner(*others, *bits);
                }
            }
        }
        for (others, first) in others.iter_mut().zip(&*first) {
            *others = outer(*first, *others);
        }
    }
}

/// Appends the `len` bytes of [`Op::One`] for at least three sources.
#[inline(always)]
fn exactly_one((result, len): (&mut Vec<u8>, usize), sources: &[&[u8]]) {
    // The bits of the current stripe that are set in several sources.
    let mut repeated = Vec::new();
    for range in stripes(len) {
        // The first three sources take a single pass.
        let [a, b, c] = [0, 1, 2].map(|n| stripe(sources[n], range.clone()));
        let triples = || a.iter().zip(&*b).zip(&*c);
        result.extend(triples().map(|((a, b), c)| (a ^ b ^ c) & !(a & b)));
        repeated.clear();
        for source in sources[3..].iter().filter(|it| it.len() > range.start) {
            if repeated.is_empty() {
                repeated.extend(triples().map(|((a, b), c)| (a & b) | ((a | b) & c)));
            }
            let each = result[range.start..].iter_mut().zip(&mut repeated);
            for ((once, repeated), bits) in each.zip(&*stripe(source, range.clone())) {
                *repeated |= *once & bits;
                *once = (*once ^ bits) & !*repeated;
            }
        }
    }
}

/// Returns a bit. Bits past the end are clear.
pub fn get(bytes: &[u8], bit: u64) -> bool {
    let byte = usize::try_from(bit / 8).ok().and_then(|i| bytes.get(i));
    byte.is_some_and(|b| b & 0x80 >> (bit & 7) != 0)
}

/// Sets or clears a bit, which must be within `bytes`.
pub fn set(bytes: &mut [u8], bit: u64, on: bool) {
    let mask = 0x80 >> (bit & 7);
    let byte = &mut bytes[(bit / 8) as usize];
    if on {
        *byte |= mask;
    } else {
        *byte &= !mask;
    }
}

/// Loads the 16 bytes from the one that contains `bit`, zero-padding past the end.
fn window(bytes: &[u8], bit: u64) -> u128 {
    let from = usize::try_from(bit / 8).unwrap_or(usize::MAX);
    let there = bytes.get(from..).unwrap_or_default();
    let padded = || std::array::from_fn(|i| there.get(i).copied().unwrap_or(0));
    u128::from_be_bytes(there.first_chunk().copied().unwrap_or_else(padded))
}

/// Reads a field of `width` (1 to 64) bits at offset `bit`, most significant bit first. Bits past
/// the end read as zero.
pub fn field(bytes: &[u8], bit: u64, width: u32) -> u64 {
    (window(bytes, bit) << (bit & 7) >> (128 - width)) as u64
}

/// Writes the low `width` (1 to 64) bits of `value` at offset `bit`. The field must be within
/// `bytes`.
pub fn set_field(bytes: &mut [u8], bit: u64, width: u32, value: u64) {
    let shift = 128 - width - (bit & 7) as u32;
    let mask = (u128::MAX >> (128 - width)) << shift;
    let new = window(bytes, bit) & !mask | u128::from(value) << shift & mask;
    let from = (bit / 8) as usize;
    let n = ((bit & 7) as usize + width as usize).div_ceil(8);
    bytes[from..from + n].copy_from_slice(&new.to_be_bytes()[..n]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;

    /// Reference model with one `bool` per bit.
    fn model(bytes: &[u8]) -> Vec<bool> {
        bytes
            .iter()
            .flat_map(|b| (0..8).map(move |i| b >> (7 - i) & 1 == 1))
            .collect()
    }

    fn random(rng: &mut Rng, max: usize) -> Vec<u8> {
        let fill = [0, 0xff, 1][rng.index(3)];
        let mut bytes = vec![fill; rng.index(max + 1)];
        for b in &mut bytes {
            if rng.index(10) < 3 {
                *b = rng.next_u64() as u8;
            }
        }
        bytes
    }

    #[test]
    fn counts_and_positions_match_the_model() {
        let mut rng = Rng::new(1);
        for round in 0..3000 {
            let bytes = random(&mut rng, if round % 10 == 0 { 2000 } else { 40 });
            let bits = model(&bytes);
            assert_eq!(count(&bytes), bits.iter().filter(|b| **b).count() as u64);
            let end = rng.index(bits.len() + 1);
            let start = rng.index(end + 1);
            let range = start as u64..end as u64;
            let part = &bits[start..end];
            assert_eq!(
                count_in(&bytes, range.clone()),
                part.iter().filter(|b| **b).count() as u64
            );
            for set in [false, true] {
                let expect = part
                    .iter()
                    .position(|b| *b == set)
                    .map(|i| (start + i) as u64);
                assert_eq!(
                    find_in(&bytes, range.clone(), set),
                    expect,
                    "{bytes:?} {range:?} {set}"
                );
            }
        }
    }

    #[test]
    fn a_lone_bit_is_found_in_a_long_string() {
        let mut rng = Rng::new(4);
        for round in 0..2000 {
            let on = round % 2 == 0;
            let mut bytes = vec![if on { 0 } else { 0xff }; 1 + rng.index(5 * SKIPPED)];
            let end = bytes.len() as u64 * 8;
            let (bit, start) = (rng.below(end), rng.below(end));
            set(&mut bytes, bit, on);
            let expect = (start <= bit).then_some(bit);
            assert_eq!(find_in(&bytes, start..end, on), expect);
        }
    }

    #[test]
    fn bit_operations_match_the_model() {
        use Op::*;
        let mut rng = Rng::new(2);
        for round in 0..120 {
            let max = if round % 11 == 0 { 3 * STRIPE } else { 150 };
            let sources = Vec::from_iter((0..1 + round % 7).map(|_| random(&mut rng, max)));
            let views = Vec::from_iter(sources.iter().map(Vec::as_slice));
            let len = views.iter().map(|s| s.len()).max().unwrap_or(0);
            let ops: &[Op] = match views.len() {
                1 => &[And, Or, Xor, One, Not],
                _ => &[And, Or, Xor, One, Diff, Diff1, AndOr],
            };
            let results = Vec::from_iter(ops.iter().map(|op| combine(*op, &views)));
            assert!(results.iter().all(|result| result.len() == len));
            for bit in 0..len as u64 * 8 {
                let first = get(views[0], bit);
                let count = views.iter().filter(|it| get(it, bit)).count();
                for (op, result) in ops.iter().zip(&results) {
                    let expect = match op {
                        And => count == views.len(),
                        Or => count > 0,
                        Xor => count % 2 == 1,
                        Not => !first,
                        Diff => first && count == 1,
                        Diff1 => !first && count > 0,
                        AndOr => first && count > 1,
                        One => count == 1,
                    };
                    assert_eq!(get(result, bit), expect, "{op:?}, round {round}, bit {bit}");
                }
            }
        }
    }

    #[test]
    fn fields_match_the_model() {
        let mut rng = Rng::new(3);
        for _ in 0..5000 {
            let mut bytes = random(&mut rng, 20);
            let width = 1 + rng.index(64) as u32;
            let bit = rng.below(200);
            let bits = model(&bytes);
            let number = (bit..bit + u64::from(width)).fold(0, |n, i| {
                n << 1 | u64::from(bits.get(i as usize).copied().unwrap_or(false))
            });
            assert_eq!(field(&bytes, bit, width), number, "{bytes:?} {bit} {width}");
            assert_eq!(get(&bytes, bit), bits.get(bit as usize) == Some(&true));
            let end = bit + u64::from(width);
            bytes.resize(bytes.len().max(end.div_ceil(8) as usize), 0);
            let mut expect = model(&bytes);
            let value = rng.next_u64();
            for (n, i) in (bit..end).rev().enumerate() {
                expect[i as usize] = value >> n & 1 == 1;
            }
            set_field(&mut bytes, bit, width, value);
            assert_eq!(model(&bytes), expect, "{bit} {width} {value}");
            let on = rng.index(2) == 1;
            set(&mut bytes, bit, on);
            expect[bit as usize] = on;
            assert_eq!(model(&bytes), expect);
        }
    }
}
