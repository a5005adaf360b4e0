//! Size limits for the compact encodings of collections, set by the `*-max-*` directives, and the
//! other directives of streams.

/// Thresholds between the compact and large encodings. Each field corresponds to a directive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TypeLimits {
    /// `hash-max-listpack-entries`: maximum number of fields in a listpack hash.
    pub hash_entries: usize,
    /// `hash-max-listpack-value`: maximum field or value length in a listpack hash, in bytes.
    pub hash_value: usize,
    /// `set-max-intset-entries`: maximum number of members in an intset.
    pub set_intset_entries: usize,
    /// `set-max-listpack-entries`: maximum number of members in a listpack set.
    pub set_entries: usize,
    /// `set-max-listpack-value`: maximum member length in a listpack set, in bytes.
    pub set_value: usize,
    /// `zset-max-listpack-entries`: maximum number of members in a listpack sorted set.
    pub zset_entries: usize,
    /// `zset-max-listpack-value`: maximum member length in a listpack sorted set, in bytes.
    pub zset_value: usize,
    /// `list-max-listpack-size`: maximum number of elements per list node. The values -1 to -5
    /// select a size limit of 4 to 64 KiB instead.
    pub list_size: i32,
    /// `list-compress-depth`: number of uncompressed nodes at each end of a list. 0 disables
    /// compression.
    pub list_compress_depth: usize,
    /// `stream-node-max-bytes`: maximum size of a stream node, or 0 for no limit.
    pub stream_node_bytes: usize,
    /// `stream-node-max-entries`: maximum number of entries per stream node, or 0 for no limit.
    pub stream_node_entries: usize,
    /// `stream-idmp-duration`: default lifetime of a stream's idempotency records.
    pub stream_idmp_seconds: u32,
    /// `stream-idmp-maxsize`: default maximum number of idempotency records per producer.
    pub stream_idmp_records: u32,
    /// `stream-redis-replication`: whether effects may use the stream commands of Redis 8.8.
    pub stream_redis_effects: bool,
}

impl Default for TypeLimits {
    fn default() -> Self {
        TypeLimits {
            hash_entries: 512,
            hash_value: 64,
            set_intset_entries: 512,
            set_entries: 128,
            set_value: 64,
            zset_entries: 128,
            zset_value: 64,
            list_size: -2,
            list_compress_depth: 0,
            stream_node_bytes: 4096,
            stream_node_entries: 100,
            stream_idmp_seconds: 100,
            stream_idmp_records: 100,
            stream_redis_effects: false,
        }
    }
}
