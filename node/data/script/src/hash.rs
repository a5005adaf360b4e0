//! A hash function for long Lua strings that covers all of their bytes.

use std::ffi::{c_char, c_uint};

/// Called by the patched Lua for strings of 32 bytes or more. See `build.rs`.
///
/// # Safety
/// `text` must be valid for reads of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn holdfast_hash(text: *const c_char, len: usize) -> c_uint {
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    // SAFETY: guaranteed by the caller.
    let text = unsafe { std::slice::from_raw_parts(text.cast::<u8>(), len) };
    let (words, rest) = text.as_chunks();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let add = |hash: u64, word: &[u8; 8]| {
        let hash = (hash ^ u64::from_le_bytes(*word)).wrapping_mul(FACTOR);
        hash ^ hash >> 32
    };
    let hash = words.iter().fold((len as u64).wrapping_mul(FACTOR), add);
    match rest.is_empty() {
        true => hash as c_uint,
        false => add(hash, &last) as c_uint,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_affects_the_hash() {
        let (mut text, mut all) = ([b'x'; 500], std::collections::HashSet::new());
        for at in 0..text.len() {
            for byte in 0..100 {
                let before = std::mem::replace(&mut text[at], byte);
                // SAFETY: the pointer and length come from the same array.
                let hash = unsafe { holdfast_hash(text.as_ptr().cast(), text.len()) };
                all.insert(hash & 0xF_FFFF);
                text[at] = before;
            }
        }
        // The expected number of distinct values for 50,000 random hashes in 2^20 buckets.
        assert!((48_000..49_600).contains(&all.len()), "{}", all.len());
    }
}
