//! Bit operations on strings. Bit 0 is the most significant bit of the first byte, and bits past
//! the end read as zero.

use std::ops::Range;

/// A 256-bit block, the operand of the carry-save adder.
type Block = [u64; 4];

fn words(bytes: &[u8; 32]) -> Block {
    let mut block = [0; 4];
    for (word, bytes) in block.iter_mut().zip(bytes.as_chunks::<8>().0) {
        *word = u64::from_ne_bytes(*bytes);
    }
    block
}

/// A carry-save adder: adds `b` and `c` to `a` bitwise, leaving the sum bits in `a` and returning
/// the carry bits.
fn carry_save(a: &mut Block, b: Block, c: Block) -> Block {
    let mut carry = [0; 4];
    for i in 0..4 {
        let u = a[i] ^ b[i];
        carry[i] = a[i] & b[i] | u & c[i];
        a[i] = u ^ c[i];
    }
    carry
}

fn ones(block: Block) -> u64 {
    block.iter().map(|w| u64::from(w.count_ones())).sum()
}

/// Returns the number of set bits.
///
/// Without a hardware popcount, counting the bits of a word takes about a dozen operations. The
/// Harley-Seal method first sums eight blocks with carry-save adders and only counts the carries of
/// weight eight.
pub fn count(bytes: &[u8]) -> u64 {
    let (groups, rest) = bytes.as_chunks::<256>();
    let (mut one, mut two, mut four) = ([0; 4], [0; 4], [0; 4]);
    let mut eights = 0;
    for group in groups {
        let b = group.as_chunks::<32>().0;
        let two_a = carry_save(&mut one, words(&b[0]), words(&b[1]));
        let two_b = carry_save(&mut one, words(&b[2]), words(&b[3]));
        let four_a = carry_save(&mut two, two_a, two_b);
        let two_a = carry_save(&mut one, words(&b[4]), words(&b[5]));
        let two_b = carry_save(&mut one, words(&b[6]), words(&b[7]));
        let four_b = carry_save(&mut two, two_a, two_b);
        eights += ones(carry_save(&mut four, four_a, four_b));
    }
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
    let skip = [flip; 8];
    let words = whole.as_chunks::<8>().0;
    let at = words.iter().position(|w| *w != skip).unwrap_or(words.len()) * 8;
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
}

/// Bytes of the result computed at a time, so that they stay in the L1 cache while each source is
/// applied.
const STRIPE: usize = 8192;

fn stripe(source: &[u8], i: usize) -> &[u8] {
    let start = (i * STRIPE).min(source.len());
    let end = (start + STRIPE).min(source.len());
    source.get(start..end).unwrap_or_default()
}

/// Combines `sources` with `op`. Shorter sources are zero-padded to the length of the longest.
pub fn combine(op: Op, sources: &[&[u8]]) -> Vec<u8> {
    let len = sources.iter().map(|s| s.len()).max().unwrap_or(0);
    let mut result = vec![0; len];
    let Some((first, others)) = sources.split_first() else {
        return result;
    };
    for (i, out) in result.chunks_mut(STRIPE).enumerate() {
        let from = stripe(first, i);
        out[..from.len()].copy_from_slice(from);
        if op == Op::Not {
            out.iter_mut().for_each(|b| *b = !*b);
        }
        for source in others {
            let from = stripe(source, i);
            let (shared, beyond) = out.split_at_mut(from.len());
            let each = shared.iter_mut().zip(from);
            match op {
                Op::And => {
                    each.for_each(|(a, b)| *a &= b);
                    beyond.fill(0);
                }
                Op::Or => each.for_each(|(a, b)| *a |= b),
                Op::Xor => each.for_each(|(a, b)| *a ^= b),
                Op::Not => {}
            }
        }
    }
    result
}

/// A `BITOP` operation that selects bits by the sources in which they are set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// In the first source, and in no other.
    Diff,
    /// In another source, but not in the first.
    Diff1,
    /// In the first source, and in another.
    AndOr,
    /// In exactly one source.
    One,
}

/// Computes a selection. Shorter sources are zero-padded to the length of the longest.
pub fn select(selection: Selection, sources: &[&[u8]]) -> Vec<u8> {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        #[target_feature(enable = "avx2")]
        fn with_avx2(selection: Selection, sources: &[&[u8]]) -> Vec<u8> {
            select_stripes(selection, sources)
        }
        // SAFETY: the CPU supports AVX2.
        return unsafe { with_avx2(selection, sources) };
    }
    select_stripes(selection, sources)
}

// Inlined so that its loops are vectorized with the caller's CPU features.
#[inline(always)]
fn select_stripes(selection: Selection, sources: &[&[u8]]) -> Vec<u8> {
    let len = sources.iter().map(|s| s.len()).max().unwrap_or(0);
    let [first, second, others @ ..] = sources else {
        return sources.concat();
    };
    if selection == Selection::One && !others.is_empty() {
        return exactly_one(sources, len);
    }
    let mut result = Vec::with_capacity(len);
    for i in 0..len.div_ceil(STRIPE) {
        result.extend_from_slice(stripe(second, i));
        result.resize(len.min((i + 1) * STRIPE), 0);
        let any = &mut result[i * STRIPE..];
        for source in others {
            let each = any.iter_mut().zip(stripe(source, i));
            each.for_each(|(any, bits)| *any |= bits);
        }
        let first = stripe(first, i);
        if matches!(selection, Selection::Diff | Selection::AndOr) {
            any[first.len()..].fill(0);
        }
        let each = any.iter_mut().zip(first);
        match selection {
            Selection::Diff => each.for_each(|(any, first)| *any = first & !*any),
            Selection::Diff1 => each.for_each(|(any, first)| *any &= !first),
            Selection::AndOr => each.for_each(|(any, first)| *any &= first),
            Selection::One => each.for_each(|(any, first)| *any ^= first),
        }
    }
    result
}

/// Computes [`Selection::One`] of at least three sources.
#[inline(always)]
fn exactly_one(sources: &[&[u8]], len: usize) -> Vec<u8> {
    let mut result = Vec::with_capacity(len);
    // The bits of the current stripe that are set in several sources.
    let mut repeated = Vec::new();
    for i in 0..len.div_ceil(STRIPE) {
        let size = STRIPE.min(len - i * STRIPE);
        // The first three sources take a single pass.
        let [a, b, c] = [0, 1, 2].map(|n| {
            let mut bytes = std::borrow::Cow::from(stripe(sources[n], i));
            if bytes.len() < size {
                bytes.to_mut().resize(size, 0);
            }
            bytes
        });
        let triples = || a.iter().zip(&*b).zip(&*c);
        result.extend(triples().map(|((a, b), c)| (a ^ b ^ c) & !(a & b)));
        repeated.clear();
        for source in &sources[3..] {
            if repeated.is_empty() {
                repeated.extend(triples().map(|((a, b), c)| (a & b) | ((a | b) & c)));
            }
            let each = result[i * STRIPE..].iter_mut().zip(&mut repeated);
            for ((once, repeated), bits) in each.zip(stripe(source, i)) {
                *repeated |= *once & bits;
                *once = (*once ^ bits) & !*repeated;
            }
        }
    }
    result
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

/// Loads the nine bytes that can contain a field of up to 64 bits into the high bytes of a `u128`,
/// zero-padding past the end.
fn window(bytes: &[u8], bit: u64) -> u128 {
    let mut near = [0; 16];
    let from = usize::try_from(bit / 8).unwrap_or(usize::MAX);
    let there = bytes.get(from..).unwrap_or_default();
    let n = there.len().min(9);
    near[..n].copy_from_slice(&there[..n]);
    u128::from_be_bytes(near)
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
    fn bit_operations_match_the_model() {
        let mut rng = Rng::new(2);
        for round in 0..300 {
            let max = if round % 10 == 0 { 3 * STRIPE } else { 50 };
            let sources: Vec<_> = (0..1 + rng.index(4))
                .map(|_| random(&mut rng, max))
                .collect();
            let views: Vec<&[u8]> = sources.iter().map(|s| &s[..]).collect();
            let len = views.iter().map(|s| s.len()).max().unwrap_or(0);
            let at = |s: &[u8], i: usize| s.get(i).copied().unwrap_or(0);
            for op in [Op::And, Op::Or, Op::Xor] {
                let expect: Vec<u8> = (0..len)
                    .map(|i| {
                        views
                            .iter()
                            .map(|s| at(s, i))
                            .reduce(|a, b| match op {
                                Op::And => a & b,
                                Op::Or => a | b,
                                _ => a ^ b,
                            })
                            .unwrap_or(0)
                    })
                    .collect();
                assert_eq!(combine(op, &views), expect, "{op:?}");
            }
            let expect: Vec<u8> = views[0].iter().map(|b| !b).collect();
            assert_eq!(combine(Op::Not, &views[..1]), expect);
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

    #[test]
    fn one_selects_the_bits_of_a_single_source() {
        let mut rng = crate::rng::Rng::new(1);
        let sources = [STRIPE + 5, 3, 2 * STRIPE, 2 * STRIPE + 9, STRIPE]
            .map(|len| Vec::from_iter((0..len).map(|_| (rng.unit() * 256.0) as u8)));
        let sources = sources.each_ref().map(Vec::as_slice);
        for count in 1..=sources.len() {
            let result = select(Selection::One, &sources[..count]);
            for bit in 0..3 * 8 * STRIPE as u64 {
                let set = sources[..count].iter().filter(|it| get(it, bit)).count();
                assert_eq!(get(&result, bit), set == 1, "{count} sources, bit {bit}");
            }
        }
    }
}
