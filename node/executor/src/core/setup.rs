//! Derives the engine's configuration from the server configuration.

use holdfast_config::{Config, Settings, bloom, cuckoo, series};
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{EngineConfig, Eviction, SEARCH_DIRECTIVES};

/// Builds the engine configuration from the server's directives.
pub fn engine_config(c: &Config, settings: &Settings, hash_seed: [u64; 2]) -> EngineConfig {
    EngineConfig {
        cluster: settings.mode.is_cluster(),
        databases: settings.databases,
        hash_seed,
        shares_cursors: !c.get("hash-seed").is_empty(),
        cursor_tag: None,
        is_tiered: c.yes("ext-storage-enabled"),
        logs_results: settings.mode.is_durable(),
        bulk_bytes_max: settings.bulk_bytes_max,
        reply_bytes_max: EngineConfig::default().reply_bytes_max,
        shared_bytes_min: shared_bytes_min(c),
        lazyfree_lazy_expire: c.yes("lazyfree-lazy-expire"),
        lazyfree_lazy_user_del: c.yes("lazyfree-lazy-user-del"),
        lazyfree_lazy_server_del: c.yes("lazyfree-lazy-server-del"),
        hll_sparse_bytes_max: c.size("hll-sparse-max-bytes"),
        zset_bytes_max: EngineConfig::default().zset_bytes_max,
        // The host provides the collation.
        collate: None,
        eviction: Eviction {
            samples: c.size("maxmemory-samples"),
            lfu_log_factor: u32::try_from(c.int("lfu-log-factor")).unwrap_or(10),
            lfu_decay_minutes: u16::try_from(c.int("lfu-decay-time")).unwrap_or(u16::MAX),
            lazy: c.yes("lazyfree-lazy-eviction"),
            ..Eviction::named(c.get("maxmemory-policy")).unwrap_or_default()
        },
        names_redis: settings.names_redis,
        follows_redis: false,
        json_bytes_max: c.size("json.max-document-size"),
        json_depth_max: c.size("json.max-path-limit"),
        bloom: bloom(c),
        cuckoo: cuckoo(c),
        series: series(c),
        search: Some(SEARCH_DIRECTIVES.map(|(name, _)| c.int(name))),
        search_scorer: c.get("search-default-scorer").into(),
        limits: TypeLimits {
            hash_entries: c.size("hash-max-listpack-entries"),
            hash_value: c.size("hash-max-listpack-value"),
            stream_node_bytes: c.size("stream-node-max-bytes"),
            stream_node_entries: c.size("stream-node-max-entries"),
            stream_idmp_seconds: c.size("stream-idmp-duration") as u32,
            stream_idmp_records: c.size("stream-idmp-maxsize") as u32,
            stream_redis_effects: c.yes("stream-redis-replication"),
            list_compress_depth: c.size("list-compress-depth"),
            list_size: i32::try_from(c.int("list-max-listpack-size")).unwrap_or(-2),
            set_intset_entries: c.size("set-max-intset-entries"),
            set_entries: c.size("set-max-listpack-entries"),
            set_value: c.size("set-max-listpack-value"),
            zset_entries: c.size("zset-max-listpack-entries"),
            zset_value: c.size("zset-max-listpack-value"),
        },
    }
}

/// Returns the minimum length of strings that are sent without copying.
fn shared_bytes_min(c: &Config) -> usize {
    let threads = c.int("io-threads");
    let all_from = c.int("min-io-threads-avoid-copy-reply");
    if all_from > 0 && threads >= all_from {
        return 0;
    }
    let min = match threads {
        1 => c.size("min-string-size-avoid-copy-reply"),
        _ => c.size("min-string-size-avoid-copy-reply-threaded"),
    };
    if min == 0 { usize::MAX } else { min }
}
