//! Histograms for openraft's statistics, replacing the crate of the same name on crates.io.
//!
//! The original crate builds lookup tables for all sixteen of its resolutions when the first
//! histogram is created. That costs 27 MiB in every process with a Raft group, which is most of a
//! witness's memory budget. openraft uses only one resolution, whose buckets can be computed with a
//! few shifts. This crate implements only what openraft calls, and the workspace's `Cargo.toml`
//! patches it in.

use std::fmt;

/// Number of significant bits of a value, including its highest set bit, that select its bucket.
const WIDTH: u32 = 3;
/// Number of buckets per power of two.
const GROUP: usize = 1 << (WIDTH - 1);
/// Number of buckets needed to cover all `u64` values.
const BUCKETS: usize = GROUP * (66 - WIDTH as usize);

/// A histogram with logarithmic buckets. Values below 8 are counted exactly. Above that, a bucket's
/// width is at most a quarter of its lower bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: Vec<u64>,
    total: u64,
    _slots: std::marker::PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Histogram<T> {
    pub fn new() -> Self {
        Histogram {
            counts: vec![0; BUCKETS],
            total: 0,
            _slots: std::marker::PhantomData,
        }
    }

    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records `count` occurrences of `value`.
    pub fn record_n(&mut self, value: u64, count: u64) {
        self.counts[bucket(value)] += count;
        self.total += count;
    }

    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total,
            p0_1: self.percentile(0.001),
            p1: self.percentile(0.01),
            p5: self.percentile(0.05),
            p10: self.percentile(0.10),
            p50: self.percentile(0.50),
            p90: self.percentile(0.90),
            p99: self.percentile(0.99),
            p99_9: self.percentile(0.999),
        }
    }

    /// Returns the lower bound of the bucket that contains the quantile `part` (0 to 1), or 0 if
    /// the histogram is empty.
    fn percentile(&self, part: f64) -> u64 {
        let rank = ((self.total as f64 * part).ceil() as u64).max(1);
        let mut below = 0;
        for (index, count) in self.counts.iter().enumerate() {
            below += count;
            if below >= rank {
                return lowest(index);
            }
        }
        0
    }
}

/// Returns the bucket index for `value`, computed from its bit length and the bits that follow its
/// highest set bit.
fn bucket(value: u64) -> usize {
    if value < GROUP as u64 {
        return value as usize;
    }
    let group = u64::BITS - value.leading_zeros() - WIDTH;
    let offset = (value >> group) as usize & (GROUP - 1);
    GROUP + group as usize * GROUP + offset
}

/// Returns the lower bound of `bucket`.
fn lowest(bucket: usize) -> u64 {
    if bucket < GROUP {
        return bucket as u64;
    }
    let group = bucket / GROUP - 1;
    ((GROUP + bucket % GROUP) as u64) << group
}

/// Percentiles of a [`Histogram`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of recorded values.
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "[samples: {}, P50: {}, P90: {}, P99: {}, P99.9: {}]",
            self.samples, self.p50, self.p90, self.p99, self.p99_9
        )
    }
}

/// A list of named histograms, displayed one per line.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart<T = ()> {
    series: Vec<(String, Histogram<T>)>,
}

impl<T> AsciiChart<T> {
    pub fn new() -> Self {
        AsciiChart { series: Vec::new() }
    }

    #[must_use]
    pub fn add(mut self, name: &str, histogram: Histogram<T>) -> Self {
        self.series.push((name.to_owned(), histogram));
        self
    }

    pub fn detailed(&self) -> &Self {
        self
    }
}

impl<T> fmt::Display for AsciiChart<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, histogram) in &self.series {
            writeln!(f, "{name}: {}", histogram.percentile_stats())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_is_within_its_bucket_bounds() {
        for shift in 0..64 {
            for value in [1u64 << shift, (1 << shift) + 1, u64::MAX >> shift] {
                let index = bucket(value);
                assert!(index < BUCKETS, "{value}");
                assert!(lowest(index) <= value, "{value}");
                assert!(index + 1 == BUCKETS || lowest(index + 1) > value, "{value}");
                assert!(value - lowest(index) <= value / 4, "{value}");
            }
        }
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats().p50, 0);
        for value in 0..=100 {
            histogram.record(value.min(7));
        }
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, stats.p1, stats.p5), (101, 1, 5));
        assert_eq!((stats.p50, stats.p99_9), (7, 7));
    }
}
