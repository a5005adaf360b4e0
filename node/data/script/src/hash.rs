//! The hash of long strings in Lua: all of their bytes count.

use std::ffi::{c_char, c_uint};

/// Lua calls this for strings of 32 bytes or more, see `build.rs`.
///
/// # Safety
/// There are `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn holdfast_hash(text: *const c_char, len: usize) -> c_uint {
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    // SAFETY: the caller's.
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
    fn strings_that_differ_anywhere_are_told_apart() {
        let (mut text, mut all) = ([b'x'; 500], std::collections::HashSet::new());
        for at in 0..text.len() {
            for byte in 0..100 {
                let before = std::mem::replace(&mut text[at], byte);
                // SAFETY: that is its length.
                let hash = unsafe { holdfast_hash(text.as_ptr().cast(), text.len()) };
                all.insert(hash & 0xF_FFFF);
                text[at] = before;
            }
        }
        // As many as if they were random: 2^20 places for 50,000.
        assert!((48_000..49_600).contains(&all.len()), "{}", all.len());
    }
}
