//! Probabilistic data types: Bloom filters (`BF.*`), cuckoo filters (`CF.*`), count-min sketches
//! (`CMS.*`), top-k lists (`TOPK.*`) and t-digests (`TDIGEST.*`).
//!
//! All replicas of a value must compute identical results. This crate therefore uses deterministic
//! randomness and portable logarithms and powers instead of the platform's.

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

/// Raises `base` to an integer power, with identical results on all platforms.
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
