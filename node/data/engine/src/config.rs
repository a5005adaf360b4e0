//! The settings of an [`Engine`](crate::Engine).

use crate::evict::Eviction;
use crate::series_config::SeriesConfig;
use crate::types::TypeLimits;

/// Compares two strings by the rules of a locale, as `strcoll` does.
pub type Collate = fn(&std::ffi::CStr, &std::ffi::CStr) -> std::cmp::Ordering;

/// Engine configuration. `cluster`, `databases`, `hash_seed` and `shares_cursors` are fixed at
/// construction; the other fields may be changed with [`crate::Engine::config_mut`].
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Whether keys are partitioned by slot.
    pub cluster: bool,
    pub databases: u16,
    /// Secret seed of the key hash, so that unauthenticated peers cannot make keys collide.
    pub hash_seed: [u64; 2],
    /// Whether `SCAN` cursors are also valid on other nodes with the same `hash_seed`.
    pub shares_cursors: bool,
    /// Identifies the shard in scan cursors, if its keys can move to another one.
    pub cursor_tag: Option<u16>,
    /// Whether expensive commands add their results to their effects, which makes the effects
    /// cheaper to apply.
    pub logs_results: bool,
    /// Whether values may spill (`ext-storage-enabled`), which changes how copies are compared.
    pub is_tiered: bool,
    /// Maximum string length in bytes (`proto-max-bulk-len`).
    pub bulk_bytes_max: usize,
    /// Expired keys are propagated as `UNLINK` instead of `DEL` (`lazyfree-lazy-expire`).
    pub lazyfree_lazy_expire: bool,
    /// `DEL` frees in the background as `UNLINK` does (`lazyfree-lazy-user-del`).
    pub lazyfree_lazy_user_del: bool,
    /// A key that is deleted because it has become empty is propagated as `UNLINK` instead of `DEL`
    /// (`lazyfree-lazy-server-del`).
    pub lazyfree_lazy_server_del: bool,
    /// Maximum reply size in bytes for commands that can repeat elements
    /// (`HRANDFIELD h -1000000000`). The command fails if its reply would be larger.
    pub reply_bytes_max: usize,
    /// Minimum size of a string that is sent zero-copy where possible
    /// (`min-string-size-avoid-copy-reply`). Strings stored inline in their entry are always
    /// copied.
    pub shared_bytes_min: usize,
    /// Maximum size of a sparse HyperLogLog, including its header (`hll-sparse-max-bytes`).
    pub hll_sparse_bytes_max: usize,
    /// Maximum total size of a sorted set's members; see `ZsetValue::bytes`. Fragmentation can
    /// add up to a third more and varies between nodes.
    pub zset_bytes_max: usize,
    /// The order of `SORT … ALPHA` replies (`locale-collate`). `None` compares bytes.
    pub collate: Option<Collate>,
    /// Size limits for the compact encodings of small values.
    pub limits: TypeLimits,
    /// The eviction policy, which also determines how accesses are tracked.
    pub eviction: Eviction,
    /// Whether to follow Redis where Redis and Valkey, or their modules, differ
    /// (`extended-redis-compatibility`).
    pub names_redis: bool,
    /// Whether the commands being applied come from a Redis primary.
    pub follows_redis: bool,
    /// Maximum in-memory size of a JSON document (`json.max-document-size`); 0 means unlimited.
    pub json_bytes_max: usize,
    /// Maximum nesting depth of a JSON document (`json.max-path-limit`).
    pub json_depth_max: usize,
    pub bloom: BloomConfig,
    pub cuckoo: CuckooConfig,
    pub series: SeriesConfig,
    /// Values of the `search-…` directives in the order of [`SEARCH_DIRECTIVES`], or `None` if not
    /// configured.
    pub search: Option<[i64; SEARCH_DIRECTIVES.len()]>,
    /// `search-default-scorer`, or empty if not configured.
    pub search_scorer: String,
}

/// The search directives, each paired with its `FT.CONFIG` name.
pub const SEARCH_DIRECTIVES: [(&str, &str); 7] = [
    ("search-cursor-max-idle", "CURSOR_MAX_IDLE"),
    ("search-default-dialect", "DEFAULT_DIALECT"),
    ("search-max-aggregate-results", "MAXAGGREGATERESULTS"),
    ("search-max-prefix-expansions", "MAXEXPANSIONS"),
    ("search-max-search-results", "MAXSEARCHRESULTS"),
    ("search-min-prefix", "MINPREFIX"),
    ("search-timeout", "TIMEOUT"),
];

/// Default parameters for new Bloom filters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BloomConfig {
    /// `bf.bloom-capacity`, or `bf-initial-size`
    pub capacity: u64,
    /// `bf.bloom-fp-rate`, or `bf-error-rate`
    pub error: f64,
    /// `bf.bloom-tightening-ratio`
    pub tightening: f64,
    /// `bf.bloom-expansion`, or `bf-expansion-factor`
    pub expansion: u32,
    /// Whether each filter gets a random seed (`bf.bloom-use-random-seed`).
    pub random_seed: bool,
    /// Maximum memory per filter (`bf.bloom-memory-usage-limit`).
    pub bytes_max: usize,
}

impl Default for BloomConfig {
    fn default() -> Self {
        BloomConfig {
            capacity: 100,
            error: 0.01,
            tightening: 0.5,
            expansion: 2,
            random_seed: true,
            bytes_max: 128 << 20,
        }
    }
}

/// Default parameters for new cuckoo filters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CuckooConfig {
    /// `cf-initial-size`
    pub capacity: u64,
    /// `cf-bucket-size`
    pub bucket_size: u16,
    /// `cf-max-iterations`
    pub iterations: u16,
    /// `cf-expansion-factor`
    pub expansion: u16,
    /// Number of layers at which a filter stops accepting client inserts (`cf-max-expansions`).
    pub layers_max: usize,
}

impl Default for CuckooConfig {
    fn default() -> Self {
        CuckooConfig {
            capacity: 1024,
            bucket_size: 2,
            iterations: 20,
            expansion: 1,
            layers_max: 32,
        }
    }
}

impl Default for EngineConfig {
    fn default() -> Self {
        EngineConfig {
            cluster: false,
            databases: 16,
            hash_seed: [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344],
            shares_cursors: false,
            cursor_tag: None,
            logs_results: false,
            is_tiered: false,
            bulk_bytes_max: 512 * 1024 * 1024,
            lazyfree_lazy_expire: true,
            lazyfree_lazy_user_del: true,
            lazyfree_lazy_server_del: true,
            reply_bytes_max: 1 << 30,
            shared_bytes_min: 16 * 1024,
            hll_sparse_bytes_max: 3000,
            zset_bytes_max: 10 << 30,
            collate: None,
            limits: TypeLimits::default(),
            eviction: Eviction::default(),
            names_redis: false,
            follows_redis: false,
            json_bytes_max: 0,
            json_depth_max: 128,
            bloom: BloomConfig::default(),
            cuckoo: CuckooConfig::default(),
            search: None,
            search_scorer: String::new(),
            series: SeriesConfig::default(),
        }
    }
}

impl EngineConfig {
    /// Returns the command used to propagate a deletion that is a side effect of another command.
    pub(crate) fn server_del(&self) -> &'static [u8] {
        if self.lazyfree_lazy_server_del {
            b"UNLINK"
        } else {
            b"DEL"
        }
    }
}
