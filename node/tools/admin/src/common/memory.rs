//! A server's memory usage and limit, and a check whether more data fits.

use super::screen::bytes;
use holdfast_client::{Info, Place};

const RESIDENT_FIELDS: [&str; 5] = [
    "ext_storage_resident_small_bytes",
    "ext_storage_resident_large_bytes",
    "ext_storage_resident_field_ttl_bytes",
    "ext_storage_resident_indexed_bytes",
    "ext_storage_resident_type_bytes",
];

/// The memory fields of `INFO`. With tiering, sizes and limits include the disk.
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
    /// What a cache keeps within `host_limit`, or 0 if it is unknown.
    pub cache_limit: u64,
    /// Whether `maxmemory-policy` evicts keys, as opposed to refusing writes.
    pub evicts: bool,
    /// The part of `used` that is only on disk.
    pub cold: u64,
    /// The part of the limits that is disk space.
    pub disk: u64,
    /// Whether this is a Holdfast server without tiering.
    pub can_tier: bool,
    /// Keys evicted since startup.
    pub evicted_keys: u64,
}

impl Memory {
    pub fn read(info: &Info) -> Memory {
        let number = |name| info.number(name).unwrap_or(0);
        let policy = info.get("maxmemory_policy");
        let evicts = policy.is_some_and(|policy| policy != "noeviction");
        let (cold, maxmemory) = (number("ext_storage_cold_bytes"), number("maxmemory"));
        let used = number("used_memory").saturating_sub(number("mem_not_counted_for_evict"));
        let resident: u64 = RESIDENT_FIELDS.into_iter().map(number).sum();
        // Free disk space does not help once data that cannot spill fills the memory. A replica then
        // exceeds its limit, and a server that evicts needs room for that data to double.
        let can_spill = info.get("ext_storage_state") == Some("on")
            && (maxmemory == 0
                || (resident * (1 + u64::from(evicts))).max(used / 5 * 4) <= maxmemory);
        let disk = match number("ext_storage_capacity_bytes") {
            _ if !can_spill => cold,
            0 => u64::MAX,
            // Stored values stay when the capacity falls.
            capacity => capacity.max(cold),
        };
        let with_disk = |limit: u64| {
            if limit == 0 {
                0
            } else {
                limit.saturating_add(disk)
            }
        };
        Memory {
            used: used + cold,
            dataset: number("used_memory_dataset") + cold,
            limit: with_disk(maxmemory),
            host_limit: with_disk(number("memory_limit")),
            cache_limit: with_disk(number("memory_cache_limit")),
            evicts,
            cold,
            disk,
            can_tier: info.get("holdfast_version").is_some() && number("ext_storage_enabled") == 0,
            evicted_keys: number("evicted_keys"),
        }
    }

    /// Whether the server deletes keys when it reaches its limit.
    pub fn can_evict(&self) -> bool {
        self.limit > 0 && self.evicts
    }

    /// Returns whether the server deletes keys to keep its usage below `bytes`.
    pub fn evicts_below(&self, bytes: u64) -> bool {
        self.can_evict() && (self.limit < bytes || (1..bytes).contains(&self.cache_limit))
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
        let limit = match self.disk {
            0 => "maxmemory",
            _ => "maxmemory plus tiering capacity",
        };
        Err(format!(
            "{place} needs about {} for the data, but its {limit} is {}: it would \
             {consequence}. Raise {limit},{} or override with --ignore-maxmemory",
            bytes(needed),
            bytes(self.limit),
            self.tiering_advice()
        ))
    }

    /// Returns an item for a list of remedies, or nothing.
    pub fn tiering_advice(&self) -> &'static str {
        match self.can_tier {
            true => " enable tiering with 'ext-storage-enabled yes',",
            false => "",
        }
    }

    fn check_host(&self, place: &Place, needed: u64) -> Result<(), String> {
        let room = match self.evicts_below(needed) {
            true => self.cache_limit,
            false => self.host_limit,
        };
        match room == 0 || needed <= room {
            true => Ok(()),
            false => Err(format!(
                "{place} needs about {} for the data, but its container or machine has room for \
                 {}. Add memory,{} or override with --ignore-maxmemory",
                bytes(needed),
                bytes(room),
                self.tiering_advice()
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_holds_less_than_its_host_has() {
        let place = crate::common::command_line::parse_place("a:1").unwrap();
        for (maxmemory, policy, limit) in [
            (2000, "allkeys-lru", 750),
            (0, "allkeys-lru", 1000),
            (2000, "noeviction", 1000),
        ] {
            let memory = Memory::read(&Info::from(format!(
                "maxmemory:{maxmemory}\r\nmaxmemory_policy:{policy}\r\nmemory_limit:1000\r\n\
                 memory_cache_limit:750\r\n"
            )));
            let fits = |needed| memory.check_fits(&place, needed).is_ok();
            assert!(fits(limit) && !fits(limit + 1), "{maxmemory} {policy}");
            assert_eq!(memory.evicts_below(limit + 1), limit == 750);
        }
    }

    #[test]
    fn disk_space_counts_while_values_can_spill() {
        for (state, resident, limit) in [("on", 10, 1100), ("on", 101, 400), ("full", 10, 400)] {
            let memory = Memory::read(&Info::from(format!(
                "used_memory:110\r\nmaxmemory:100\r\next_storage_state:{state}\r\n\
                 ext_storage_cold_bytes:300\r\next_storage_capacity_bytes:1000\r\n\
                 ext_storage_resident_small_bytes:{resident}\r\n"
            )));
            assert_eq!((memory.used, memory.limit), (410, limit));
        }
    }
}
