//! Decides whether a restored server can work under the limits of the one that was backed up.

use crate::common::memory::Memory;
use holdfast_client::Info;

/// Returns whether a primary keeps its keys and accepts writes under one of the
/// [`LIMITS`](crate::common::settings::LIMITS).
pub fn meets(primary: &Info, name: &str, value: &str) -> bool {
    let field = |name| primary.number(name).unwrap_or(0);
    let limit: u64 = value.parse().unwrap_or(0);
    let memory = Memory::read(primary);
    let needs_to_spill = (1..memory.used - memory.cold).contains(&field("maxmemory"));
    match name {
        "ext-storage-capacity" if needs_to_spill => memory.used <= limit,
        "ext-storage-capacity" => field("ext_storage_live_bytes") <= limit,
        "maxmemory" => holds(primary, primary, value),
        "min-replicas-to-write" => field("connected_slaves") >= limit,
        _ => field("durability_voters") >= limit,
    }
}

/// Returns whether `node` could keep the data of `primary` in memory under `maxmemory`.
pub fn holds(node: &Info, primary: &Info, maxmemory: &str) -> bool {
    let field = |name| node.number(name).unwrap_or(0);
    let memory = Memory::read(primary);
    let used = memory.used - memory.cold;
    let available = match field("memory_limit") {
        0 => field("total_system_memory"),
        bytes => bytes,
    };
    let limit = match maxmemory.strip_suffix('%') {
        Some(percent) => (available / 100).saturating_mul(percent.parse().unwrap_or(0)),
        None => maxmemory.parse().unwrap_or(0),
    };
    // Any `maxmemory` makes a cache evict what is too close to the host's limit.
    let evicts_for_host = memory.evicts && (1..used).contains(&field("memory_cache_limit"));
    used <= limit && !evicts_for_host
}

/// Explains why the `primaries` do not meet a limit.
pub fn shortfall(primaries: &[Info], name: &str) -> &'static str {
    // The fields of `INFO` do not show how much can spill, and a limit that is too low evicts keys.
    let is_tiered = |it: &Info| it.get("ext_storage_state") == Some("on");
    match name == "maxmemory" && primaries.iter().any(is_tiered) {
        true => {
            "the server now has more in memory. Set it only if enough values can spill, because \
             an eviction policy deletes the rest"
        }
        false => "the server has too much data or too few nodes for it",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_must_not_evict_keys_or_stop_writes() {
        let info = "used_memory:500\r\ntotal_system_memory:1000\r\nconnected_slaves:1\r\n\
                    durability_voters:3\r\n";
        let info = Info::from(info.to_owned());
        for (name, met, unmet) in [
            ("maxmemory", "500", "499"),
            ("maxmemory", "50%", "49%"),
            ("min-replicas-to-write", "1", "2"),
            ("durability-min-voters", "3", "4"),
        ] {
            assert!(meets(&info, name, met), "{name} {met}");
            assert!(!meets(&info, name, unmet), "{name} {unmet}");
        }
    }

    #[test]
    fn the_disk_must_hold_the_values_in_memory_only_if_they_exceed_maxmemory() {
        for (maxmemory, needed) in [(0, 300), (500, 300), (499, 700)] {
            let info = Info::from(format!(
                "used_memory:500\r\nmaxmemory:{maxmemory}\r\next_storage_cold_bytes:200\r\n\
                 ext_storage_live_bytes:300\r\n"
            ));
            let fits = |limit: u64| meets(&info, "ext-storage-capacity", &limit.to_string());
            assert!(fits(needed) && !fits(needed - 1), "{maxmemory}");
        }
    }

    #[test]
    fn a_percentage_applies_to_the_memory_of_the_container() {
        let info = "used_memory:500\r\ntotal_system_memory:9000\r\nmemory_limit:1000\r\n";
        let info = Info::from(info.to_owned());
        assert!(meets(&info, "maxmemory", "50%") && !meets(&info, "maxmemory", "49%"));
    }

    #[test]
    fn a_cache_must_also_fit_into_its_host() {
        for (policy, cache_limit, is_met) in [
            ("allkeys-lru", 500, true),
            ("allkeys-lru", 499, false),
            ("noeviction", 499, true),
        ] {
            let info = Info::from(format!(
                "used_memory:500\r\nmemory_limit:600\r\nmemory_cache_limit:{cache_limit}\r\n\
                 maxmemory_policy:{policy}\r\n"
            ));
            for value in ["1000", "95%"] {
                assert_eq!(meets(&info, "maxmemory", value), is_met, "{policy} {value}");
            }
        }
    }

    #[test]
    fn the_reason_for_an_unmet_maxmemory_mentions_tiering_where_it_is_on() {
        for (state, is_mentioned) in [("on", true), ("off", false)] {
            let primaries = [Info::from(format!("ext_storage_state:{state}\r\n"))];
            assert_eq!(
                shortfall(&primaries, "maxmemory").contains("spill"),
                is_mentioned
            );
        }
    }
}
