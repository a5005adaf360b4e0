//! Values that say little in little memory: Bloom filters (`BF.*`), cuckoo filters (`CF.*`), count-min sketches (`CMS.*`), lists of the most frequent items (`TOPK.*`)
//! and t-digests (`TDIGEST.*`).
//!
//! All copies of a value compute the same. So chance, logarithms and powers are those of this crate, and not of the machine.

#![forbid(unsafe_code)]

mod bloom;
mod chunks;
mod count_min;
mod cuckoo;
mod murmur;
mod rows;
mod scan;
mod t_digest;
mod top_k;

/// `base` to the power of a whole number.
fn power(mut base: f64, mut exponent: u32) -> f64 {
    let mut result = 1.0;
    loop {
        if exponent & 1 == 1 {
            result *= base;
        }
        exponent >>= 1;
        if exponent == 0 {
            return result;
        }
        base *= base;
    }
}
