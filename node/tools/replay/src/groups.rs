//! Finds the groups of keys that depend on each other, in a fixed amount of memory.
//!
//! This is a union-find structure over buckets of key hashes. Keys that share a bucket may be
//! grouped needlessly, which is safe, and a different salt separates them.

use crate::spool::KeyHash;

/// The parent of a bucket that has no linked key.
const UNLINKED: u32 = u32::MAX;

pub(crate) struct Groups {
    parents: Vec<u32>,
    salt: u64,
    /// A lower bound on the number of keys that are linked to another.
    pub linked_keys: u64,
}

impl Groups {
    pub fn new(buckets: u64, salt: u64) -> Groups {
        Groups {
            parents: vec![UNLINKED; buckets.clamp(1, UNLINKED.into()) as usize],
            salt,
            linked_keys: 0,
        }
    }

    /// Puts two keys into the same group.
    pub fn link(&mut self, a: KeyHash, b: KeyHash) {
        let [a, b] = [a, b].map(|key| {
            let bucket = self.bucket(key);
            if self.parents[bucket] == UNLINKED {
                self.parents[bucket] = bucket as u32;
                self.linked_keys += 1;
            }
            self.root(bucket)
        });
        self.parents[a.max(b)] = a.min(b) as u32;
    }

    /// Returns a number below `partitions` that is the same for all keys of a group.
    pub fn partition(&mut self, key: KeyHash, partitions: usize) -> usize {
        let bucket = self.bucket(key);
        let group = match self.parents[bucket] {
            UNLINKED => u64::from_le_bytes(key),
            _ => self.root(bucket) as u64,
        };
        spread(group, !self.salt, partitions)
    }

    fn bucket(&self, key: KeyHash) -> usize {
        spread(u64::from_le_bytes(key), self.salt, self.parents.len())
    }

    fn root(&mut self, mut bucket: usize) -> usize {
        while self.parents[bucket] as usize != bucket {
            self.parents[bucket] = self.parents[self.parents[bucket] as usize];
            bucket = self.parents[bucket] as usize;
        }
        bucket
    }
}

/// Hashes `value` to a number below `len`, independently for each salt.
fn spread(value: u64, salt: u64, len: usize) -> usize {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let mix = |x: u64| (x ^ (x >> 32)).wrapping_mul(GOLDEN_RATIO);
    let hash = mix(mix(value ^ salt.wrapping_mul(GOLDEN_RATIO)));
    ((u128::from(hash) * len as u128) >> 64) as usize
}
