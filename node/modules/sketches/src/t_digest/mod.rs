//! t-digests (Ted Dunning's merging digest), which estimate quantiles from a small number of
//! centroids.
//!
//! Each write merges its samples immediately. RedisBloom instead buffers samples and merges them on
//! a read or save, so its replicas can end up with different centroids. Here a saved digest
//! contains the complete state, and reads never modify it.

mod commands;

use std::f64::consts::PI;

use holdfast_engine::Content;
use holdfast_engine::boxed::{BoxedType, LoadItems, SaveItems};
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;

pub use commands::COMMANDS;

/// Maximum compression that clients can request. Every write processes all centroids.
const COMPRESSION_MAX: i64 = 100_000;

/// Maximum number of centroids that clients can merge in one command.
const MERGED_MAX: usize = 4_000_000;

/// Maximum number of samples, because files store the count as a double.
const SIZE_MAX: i64 = 1 << f64::MANTISSA_DIGITS;

/// A centroid: the mean and the count of one or more samples.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Node {
    mean: f64,
    weight: i64,
}

#[derive(Clone, Debug)]
pub struct Digest {
    /// The compression parameter. At least about half this many centroids are kept.
    compression: f64,
    min: f64,
    max: f64,
    /// The centroids, sorted by mean.
    nodes: Vec<Node>,
    /// The total number of samples.
    size: i64,
    merges: u64,
}

/// The sample count would exceed [`SIZE_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Overflow;

fn between(mean: f64, weight: f64, other: f64, other_weight: f64) -> f64 {
    let average = (mean * weight + other * other_weight) / (weight + other_weight);
    average.min(mean.max(other)).max(mean.min(other))
}

impl Digest {
    fn new(compression: f64) -> Digest {
        Digest {
            compression,
            min: f64::MAX,
            max: -f64::MAX,
            nodes: Vec::new(),
            size: 0,
            merges: 0,
        }
    }

    /// Returns the node capacity that RedisBloom would allocate.
    fn capacity(&self) -> usize {
        (self.compression as usize)
            .saturating_mul(6)
            .saturating_add(10)
    }

    fn add(&mut self, samples: &[f64]) -> Result<(), Overflow> {
        let node = |mean: &f64| Node {
            mean: *mean,
            weight: 1,
        };
        let ends = samples.iter().fold((self.min, self.max), |(min, max), it| {
            (it.min(min), it.max(max))
        });
        self.merge(samples.iter().map(node), ends)
    }

    /// Merges other digests into this one.
    fn add_all(&mut self, others: &[&Digest]) -> Result<(), Overflow> {
        let ends = others.iter().fold((self.min, self.max), |(min, max), it| {
            (it.min.min(min), it.max.max(max))
        });
        let nodes = others.iter().flat_map(|it| it.nodes.iter().copied());
        self.merge(nodes, ends)
    }

    /// Adds nodes, then merges adjacent centroids while they stay within a size bound that tightens
    /// towards both tails.
    fn merge(
        &mut self,
        nodes: impl Iterator<Item = Node> + Clone,
        (min, max): (f64, f64),
    ) -> Result<(), Overflow> {
        let mut weights = nodes.clone().map(|node| node.weight);
        let size = weights.try_fold(self.size, i64::checked_add);
        let size = size.filter(|size| *size <= SIZE_MAX);
        self.size = size.ok_or(Overflow)?;
        (self.min, self.max) = (min, max);
        self.merges += 1;
        self.nodes.extend(nodes);
        // The existing nodes are already sorted, which the stable sort exploits.
        self.nodes.sort_by(|a, b| a.mean.total_cmp(&b.mean));
        let total = self.size as f64;
        let scale = self.compression / (2.0 * PI * total * libm::log(total));
        let is_small = |before: f64, weight: f64| {
            let (from, to) = (before / total, (before + weight) / total);
            let size = weight * scale;
            size <= from * (1.0 - from) && size <= to * (1.0 - to)
        };
        let (mut last, mut before) = (0, 0.0);
        for at in 1..self.nodes.len() {
            let (node, centroid) = (self.nodes[at], self.nodes[last]);
            let weight = centroid.weight + node.weight;
            if is_small(before, weight as f64) {
                let step = (node.mean - centroid.mean) * node.weight as f64 / weight as f64;
                // Clamp, so that rounding cannot break the ordering.
                let mean = (centroid.mean + step).min(node.mean);
                self.nodes[last] = Node { mean, weight };
            } else {
                before += centroid.weight as f64;
                last += 1;
                self.nodes[last] = node;
            }
        }
        self.nodes.truncate(last + 1);
        if self.nodes.capacity() > 4 * self.nodes.len() {
            self.nodes.shrink_to(2 * self.nodes.len());
        }
        Ok(())
    }

    /// Returns the estimated fraction of samples up to `value` (the CDF).
    fn cdf_at(&self, value: f64) -> f64 {
        let (Some(first), Some(last)) = (self.nodes.first(), self.nodes.last()) else {
            return f64::NAN;
        };
        if value < self.min {
            return 0.0;
        }
        if value > self.max {
            return 1.0;
        }
        if self.nodes.len() == 1 {
            return 0.5;
        }
        let total = self.size as f64;
        // In a tail, one sample lies at the extreme, and the rest of the centroid is spread between
        // it and the mean.
        if value < first.mean {
            let share = (value - self.min) / (first.mean - self.min);
            return match value == self.min {
                true => 0.5 / total,
                false => (1.0 + share * (first.weight as f64 / 2.0 - 1.0)) / total,
            };
        }
        if value > last.mean {
            let share = (self.max - value) / (self.max - last.mean);
            return match value == self.max {
                true => 1.0 - 0.5 / total,
                false => 1.0 - (1.0 + share * (last.weight as f64 / 2.0 - 1.0)) / total,
            };
        }
        let start = self.nodes.partition_point(|node| node.mean < value);
        let before = |end: usize| {
            let weights = self.nodes[..end].iter().map(|node| node.weight as f64);
            weights.sum::<f64>()
        };
        let equal = self.nodes[start..]
            .iter()
            .take_while(|node| node.mean == value);
        let equal: f64 = equal.map(|node| node.weight as f64).sum();
        if equal > 0.0 && start + 1 == self.nodes.len() {
            return 1.0 - 0.5 / total;
        }
        if equal > 0.0 {
            return (before(start) + equal / 2.0) / total;
        }
        let (left, right) = (self.nodes[start - 1], self.nodes[start]);
        let before = before(start - 1);
        // A single-sample centroid has all of its weight at its mean.
        let excluded = |node: Node, other: Node| match node.weight == 1 && other.weight > 1 {
            true => 0.5,
            false => 0.0,
        };
        if left.weight == 1 && right.weight == 1 {
            return (before + 1.0) / total;
        }
        let (left_out, right_out) = (excluded(left, right), excluded(right, left));
        let weight = (left.weight as f64 + right.weight as f64) / 2.0 - left_out - right_out;
        let step = weight * (value - left.mean) / (right.mean - left.mean);
        (before + left.weight as f64 / 2.0 + left_out + step) / total
    }

    /// Returns the estimated value below which the fraction `share` of the samples lies.
    fn quantile(&self, share: f64) -> f64 {
        let (Some(first), Some(last)) = (self.nodes.first(), self.nodes.last()) else {
            return f64::NAN;
        };
        if self.nodes.len() == 1 {
            return first.mean;
        }
        let total = self.size as f64;
        let index = share * total;
        let (first_weight, last_weight) = (first.weight as f64, last.weight as f64);
        if index < 1.0 {
            return self.min;
        }
        if first.weight > 1 && index < first_weight / 2.0 {
            let share = (index - 1.0) / (first_weight / 2.0 - 1.0);
            return self.min + share * (first.mean - self.min);
        }
        if index > total - 1.0 {
            return self.max;
        }
        if last.weight > 1 && total - index <= last_weight / 2.0 {
            let share = (total - index - 1.0) / (last_weight / 2.0 - 1.0);
            return self.max - share * (self.max - last.mean);
        }
        let mut before = first_weight / 2.0;
        for pair in self.nodes.windows(2) {
            let (left, right) = (pair[0], pair[1]);
            let step = (left.weight as f64 + right.weight as f64) / 2.0;
            if before + step > index {
                // A single-sample centroid covers half a rank on either side.
                let (from_left, to_right) = (index - before, before + step - index);
                if left.weight == 1 && from_left < 0.5 {
                    return left.mean;
                }
                if right.weight == 1 && to_right <= 0.5 {
                    return right.mean;
                }
                let half = |node: Node| if node.weight == 1 { 0.5 } else { 0.0 };
                let (near, far) = (from_left - half(left), to_right - half(right));
                return between(left.mean, far, right.mean, near);
            }
            before += step;
        }
        let near = index - total - last_weight / 2.0;
        between(last.mean, near, self.max, last_weight / 2.0 - near)
    }

    /// Returns the estimated mean of the samples between two quantiles.
    fn trimmed_mean(&self, low: f64, high: f64) -> f64 {
        if let [only] = self.nodes[..] {
            return only.mean;
        }
        let total = self.size as f64;
        let (low, high) = ((total * low).floor(), (total * high).ceil());
        let (mut before, mut sum, mut count) = (0.0, 0.0, 0.0);
        for node in &self.nodes {
            let weight = node.weight as f64;
            let taken = weight - (low - before).max(0.0).min(weight);
            let taken = taken.min((high - before).max(0.0));
            before += weight;
            sum += node.mean * taken;
            count += taken;
            if before >= high {
                break;
            }
        }
        sum / count
    }
}

impl Content for Digest {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        1 + self.nodes.len() / 256
    }

    /// Excludes unused capacity, so that the result is the same after a reload.
    fn memory(&self) -> usize {
        size_of::<Self>() + self.nodes.len() * size_of::<Node>()
    }

    fn discard(&mut self, _: usize) -> bool {
        false
    }

    fn list_items(&self, window: &mut Window) {
        window.item(|it| it.add_numbers(&[self.compression, self.min, self.max].map(f64::to_bits)));
        window.items(self.nodes.len(), |window, index| {
            window.add(&self.nodes[index].mean.to_le_bytes());
            window.add(&self.nodes[index].weight.to_le_bytes());
        });
    }

    fn digest(&self, digest: &mut ValueDigest) {
        for number in [self.compression, self.min, self.max] {
            digest.mix(&number.to_le_bytes());
        }
        digest.mix(&self.merges.to_le_bytes());
        for node in &self.nodes {
            digest.mix(&node.mean.to_le_bytes());
            digest.mix(&node.weight.to_le_bytes());
        }
    }
}

/// Number of doubles to write per save step.
const PART: usize = 4096;

impl BoxedType for Digest {
    const NAME: &'static str = "TDIS-TYPE";
    const VERSION: u16 = 0;

    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        let len = self.nodes.len();
        if from == 0 {
            for number in [self.compression, self.min, self.max] {
                out.double(number);
            }
            // The count of unmerged nodes is always 0.
            for number in [self.capacity() as u64, len as u64, 0, self.merges] {
                out.integer(number);
            }
            out.double(self.size as f64);
            out.double(0.0);
        }
        let end = (from + PART).min(2 * len);
        for at in from..end {
            out.double(match at.checked_sub(len) {
                None => self.nodes[at].mean,
                Some(at) => self.nodes[at].weight as f64,
            });
        }
        (end < 2 * len).then_some(end)
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        if version > Self::VERSION {
            return Err(format!("a t-digest of version {version}"));
        }
        let mut digest = Digest::new(items.double()?);
        (digest.min, digest.max) = (items.double()?, items.double()?);
        let _capacity = items.integer()?;
        let (merged, unmerged) = (items.integer()?, items.integer()?);
        digest.merges = items.integer()?;
        let _weights = (items.double()?, items.double()?);
        let is_sound = (1.0..=f64::from(u32::MAX)).contains(&digest.compression);
        if !is_sound || unmerged != 0 {
            return Err("a t-digest with impossible numbers".into());
        }
        for _ in 0..merged {
            let mean = items.double()?;
            digest.nodes.push(Node { mean, weight: 0 });
        }
        for node in &mut digest.nodes {
            node.weight = items.double()? as i64;
            let size = digest.size.checked_add(node.weight);
            let size = size.filter(|_| node.mean.is_finite() && node.weight > 0);
            digest.size = size.ok_or("a malformed node of a t-digest")?;
        }
        let has_ends = digest.min.is_finite() && digest.max.is_finite() && digest.min <= digest.max;
        if !digest.nodes.is_empty() && !has_ends {
            return Err("a t-digest with an invalid minimum or maximum".into());
        }
        digest.nodes.sort_by(|a, b| a.mean.total_cmp(&b.mean));
        Ok(digest)
    }
}

holdfast_heap::relocate! {
    Digest { nodes }
    Node {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::Rng;

    fn of(values: &[f64], compression: f64) -> Digest {
        let mut digest = Digest::new(compression);
        for values in values.chunks(7) {
            digest.add(values).expect("few samples");
        }
        digest
    }

    #[test]
    fn quantiles_and_cdf_are_accurate() {
        let mut rng = Rng::new(1);
        let mut values: Vec<f64> = (0..50_000).map(|_| rng.unit() * rng.unit()).collect();
        let digest = of(&values, 200.0);
        assert!((60..200).contains(&digest.nodes.len()));
        values.sort_by(f64::total_cmp);
        for at in [0, 5, 500, 20_000, 25_000, 49_000, 49_990, 49_999] {
            let share = at as f64 / 50_000.0;
            let found = digest.cdf_at(digest.quantile(share));
            assert!((found - share).abs() < 0.004, "{share} {found}");
            let found = digest.cdf_at(values[at]);
            assert!((found - share).abs() < 0.004, "{share} {found}");
        }
        let mean = values[5000..45_000].iter().sum::<f64>() / 40_000.0;
        assert!((digest.trimmed_mean(0.1, 0.9) - mean).abs() < 0.001);
    }

    #[test]
    fn few_samples_are_exact() {
        let digest = of(&[4., 2., 2., 3., 1., 3., 4., 4., 4., 3.], 1000.0);
        let shares = [0.9, 1.0, 2.0, 2.5, 3.0, 4.0, 4.1].map(|value| digest.cdf_at(value));
        assert_eq!(shares, [0.0, 0.05, 0.2, 0.3, 0.45, 0.8, 1.0]);
        assert_eq!(digest.quantile(0.0), 1.0);
        assert_eq!(digest.quantile(0.5), 3.0);
        assert!(Digest::new(100.0).quantile(0.5).is_nan());
    }
}
