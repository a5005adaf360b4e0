//! A server's memory use and limit, and whether more data fits below that limit.

use super::screen::bytes;
use holdfast_client::{Info, Place};

/// The memory figures of `INFO`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Bytes that count towards `maxmemory`.
    pub used: u64,
    /// Bytes of keys and values.
    pub dataset: u64,
    /// `maxmemory`. 0: no limit.
    pub limit: u64,
    /// Whether `maxmemory-policy` evicts keys, as opposed to refusing writes.
    pub evicts: bool,
    /// Keys evicted since the start.
    pub evicted_keys: u64,
}

impl Memory {
    pub fn read(info: &Info) -> Memory {
        let number = |name| info.number(name).unwrap_or(0);
        let policy = info.get("maxmemory_policy");
        Memory {
            used: number("used_memory").saturating_sub(number("mem_not_counted_for_evict")),
            dataset: number("used_memory_dataset"),
            limit: number("maxmemory"),
            evicts: policy.is_some_and(|policy| policy != "noeviction"),
            evicted_keys: number("evicted_keys"),
        }
    }

    /// Whether the server deletes keys when it reaches its limit.
    pub fn can_evict(&self) -> bool {
        self.limit > 0 && self.evicts
    }

    /// Checks that the server at `place` can hold `needed` bytes in total.
    ///
    /// # Errors
    /// It cannot. The message says what would happen, and how to proceed.
    pub fn check_fits(&self, place: &Place, needed: u64) -> Result<(), String> {
        if self.limit == 0 || needed <= self.limit {
            return Ok(());
        }
        let consequence = match self.evicts {
            true => "evict keys",
            false => "refuse writes",
        };
        Err(format!(
            "{place} needs about {} for the data, but its maxmemory is {}: it would {consequence}. \
             Raise maxmemory, or accept that with --ignore-maxmemory",
            bytes(needed),
            bytes(self.limit)
        ))
    }
}
