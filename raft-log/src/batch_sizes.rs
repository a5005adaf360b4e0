//! Batch sizes that the simulator varies by seed.
//!
//! Simulated nodes hold so little data that every job would fit into one step. Small sizes make
//! them pause, resume and split their work, as large nodes do.

#[cfg(madsim)]
static SEED: std::sync::OnceLock<u64> = std::sync::OnceLock::new();

/// Lets `seed` select the sizes for the rest of the process's lifetime.
#[cfg(madsim)]
pub fn vary(seed: u64) {
    let _ = SEED.set(seed);
}

/// Returns `size`. In the simulator, it may instead return a small multiple of `min`, which is the
/// same for all calls with these arguments from one file.
#[inline(always)]
#[cfg_attr(madsim, track_caller)]
pub fn varied(size: usize, min: usize) -> usize {
    debug_assert!(min <= size);
    #[cfg(madsim)]
    if let Some(seed) = SEED.get() {
        use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
        let site = (seed, std::panic::Location::caller().file(), size, min);
        let choice = BuildHasherDefault::<DefaultHasher>::new().hash_one(site) % 8;
        if choice < 4 {
            return size.min(min << choice);
        }
    }
    size
}
