//! Variable-length integers (LEB128): seven bits per byte, least significant first.

const HIGH_BITS: u32 = 0x8080_8080;

pub(crate) fn write(bytes: &mut impl Extend<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.extend([value as u8 | 0x80]);
        value >>= 7;
    }
    bytes.extend([value as u8]);
}

pub(crate) fn first_byte(value: u64) -> u8 {
    value as u8 | if value < 0x80 { 0 } else { 0x80 }
}

/// Decodes the varint at offset `at` and advances `at` past it.
#[inline(always)]
pub(crate) fn read(bytes: &[u8], at: &mut usize) -> u64 {
    // Lengths are unpredictable, so decode up to four bytes at once instead of branching on each
    // byte.
    let four = bytes[*at..]
        .first_chunk()
        .map(|four| u32::from_le_bytes(*four));
    let Some(four) = four.filter(|four| four & HIGH_BITS != HIGH_BITS) else {
        return read_bytewise(bytes, at);
    };
    let ends = !four & HIGH_BITS;
    let own = four & (ends ^ (ends - 1));
    *at += ends.trailing_zeros() as usize / 8 + 1;
    u64::from(own & 0x7f | own >> 1 & 0x7f << 7 | own >> 2 & 0x7f << 14 | own >> 3 & 0x7f << 21)
}

#[inline(always)]
fn read_bytewise(bytes: &[u8], at: &mut usize) -> u64 {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = bytes[*at];
        *at += 1;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return value;
        }
        shift += 7;
    }
}
