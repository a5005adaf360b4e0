//! A server's memory usage and limit, and a check whether more data fits.

use super::screen::bytes;
use holdfast_client::{Info, Place};

/// The memory fields of `INFO`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Bytes that count towards `maxmemory`.
    pub used: u64,
    /// Bytes of keys and values.
    pub dataset: u64,
    /// `maxmemory`, or 0 for no limit.
    pub limit: u64,
    /// The memory of the container or machine, or 0 if it is unknown.
    pub host_limit: u64,
    /// Whether `maxmemory-policy` evicts keys, as opposed to refusing writes.
    pub evicts: bool,
    /// Keys evicted since startup.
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
            host_limit: number("memory_limit"),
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
    /// If it cannot, returns a message that explains the consequence and the remedy.
    pub fn check_fits(&self, place: &Place, needed: u64) -> Result<(), String> {
        if self.limit == 0 || needed <= self.limit {
            return self.check_host(place, needed);
        }
        let consequence = match self.evicts {
            true => "evict keys",
            false => "refuse writes",
        };
        Err(format!(
            "{place} needs about {} for the data, but its maxmemory is {}: it would \
             {consequence}. Raise maxmemory, or override with --ignore-maxmemory",
            bytes(needed),
            bytes(self.limit)
        ))
    }

    fn check_host(&self, place: &Place, needed: u64) -> Result<(), String> {
        match self.host_limit == 0 || needed <= self.host_limit {
            true => Ok(()),
            false => Err(format!(
                "{place} needs about {} for the data, but its container or machine has {}. Add \
                 memory, or override with --ignore-maxmemory",
                bytes(needed),
                bytes(self.host_limit)
            )),
        }
    }
}
