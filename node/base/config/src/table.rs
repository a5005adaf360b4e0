//! The table of all directives: those of Valkey 9.2, Redis 8.10 and their modules, and
//! Holdfast's own.
//!
//! Each row gives a directive's name, value type and default, and whether this server implements
//! it. If it does not and users could notice, the row includes the warning to log.

use Kind::{
    Bool, Enum, EventClasses, Flags, MemoryOrPercent, Octal, OutputLimits, Percentiles, Save, Str,
    Words,
};

/// The type of a directive's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `yes` or `no`.
    Bool,
    /// Any string, possibly empty.
    Str,
    /// One of the listed names.
    Enum(&'static [&'static str]),
    /// A space-separated subset of the listed names.
    Flags(&'static [&'static str]),
    /// An integer in `min..=max`.
    Int { min: i64, max: i64 },
    /// An octal number up to `max`.
    Octal { max: i64 },
    /// A number of bytes, possibly with a unit (`1k` is 1000, `1kb` is 1024).
    Memory {
        /// Lowest value, in bytes.
        min: i64,
        /// Highest value, in bytes.
        max: u64,
    },
    /// A number of bytes, or a percentage of `maxmemory`.
    MemoryOrPercent,
    /// A number of bytes, or a percentage of the memory that the process may use.
    MemoryLimit,
    /// A list of arguments of any length.
    Words,
    /// Save points: pairs of seconds and number of changes.
    Save,
    /// `<class> <hard> <soft> <seconds>`, repeated.
    OutputLimits,
    /// A string of keyspace event class letters.
    EventClasses,
    /// A list of percentiles.
    Percentiles,
}

/// Whether this server implements a directive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The directive is implemented.
    Acts,
    /// The directive is ignored with no visible effect, because it tunes something that this server
    /// does not have.
    Moot,
    /// The directive is ignored and users could notice. The text completes the warning that is
    /// logged.
    Idle(&'static str),
}

#[derive(Debug, Clone, Copy)]
pub struct Directive {
    /// The name, in lowercase.
    pub name: &'static str,
    /// An alternative name, or an empty string.
    pub alias: &'static str,
    pub kind: Kind,
    pub default: &'static str,
    /// A combination of flag bits such as [`IMMUTABLE`].
    pub flags: u8,
    /// Whether this server implements the directive.
    pub support: Support,
}

pub const NONE: u8 = 0;
/// The directive can only be set at startup.
pub const IMMUTABLE: u8 = 1;
/// The value is never shown in logs.
pub const SENSITIVE: u8 = 2;
/// `CONFIG GET` returns the directive only for its exact name, not for a pattern.
pub const HIDDEN: u8 = 4;
/// Changing the directive with `CONFIG SET` requires `enable-protected-configs`.
pub const PROTECTED: u8 = 8;
pub const MULTI: u8 = 16;
/// The directive is specific to Holdfast. Even if it is [`IMMUTABLE`], `CONFIG SET` accepts its
/// current value, as it does for a [`MARKED`] one.
pub const OWN: u8 = 32;
/// An earlier release refuses to start with the directive. `CONFIG REWRITE` writes it after a mark,
/// so that the earlier release reads and preserves it as a comment.
pub const MARKED: u8 = 64;

const MAX: i64 = i64::MAX;
/// The maximum byte count for values that Valkey stores as a signed integer.
const BYTES: u64 = i64::MAX as u64;
// The simulator uses small logs so that they are compacted often.
const RAFT_LOG_MIN: i64 = if cfg!(madsim) { 16384 } else { 1048576 };
const RAFT_SEGMENT_MIN: i64 = if cfg!(madsim) { 4096 } else { 65536 };

const fn int(min: i64, max: i64) -> Kind {
    Kind::Int { min, max }
}

const fn memory(min: i64, max: u64) -> Kind {
    Kind::Memory { min, max }
}

/// Builds the directive table. Each row has the form `support "name" [or "alias"]: kind => default
/// [, flags];`, where `support` selects a [`Support`] variant.
macro_rules! directives {
    ($($acts:ident $(($why:literal))? $name:literal $(or $alias:literal)? : $kind:expr => $default:expr $(, $flags:expr)?;)*) => {
        &[$(Directive {
            name: $name,
            alias: concat!($($alias)?),
            kind: $kind,
            default: $default,
            flags: NONE $(| $flags)?,
            support: directives!(@ $acts $($why)?),
        }),*]
    };
    (@ acts) => { Support::Acts };
    (@ moot) => { Support::Moot };
    (@ idle $why:literal) => { Support::Idle($why) };
}

/// Obsolete directives that are accepted and ignored, because old configuration files still contain
/// them.
pub const DEPRECATED: &[&str] = &[
    "list-max-ziplist-entries",
    "list-max-ziplist-value",
    "lua-replicate-commands",
    "io-threads-do-reads",
    "events-per-io-thread",
];

/// The directives, sorted by name.
pub const DIRECTIVES: &[Directive] = directives! {
    acts  "acl-pubsub-default": Enum(&["allchannels", "resetchannels"]) => "resetchannels";
    acts  "aclfile": Str => "", IMMUTABLE;
    acts  "acllog-max-len": int(0, MAX) => "128";
    acts  "active-defrag-cycle-max": int(1, 99) => "25";
    acts  "active-defrag-cycle-min": int(1, 99) => "1";
    moot  "active-defrag-cycle-us": int(0, 100000) => "500";
    acts  "active-defrag-ignore-bytes": memory(1, BYTES) => "4194304";
    moot  "active-defrag-max-scan-fields": int(1, MAX) => "1000";
    acts  "active-defrag-threshold-lower": int(0, 1000) => "10";
    acts  "active-defrag-threshold-upper": int(0, 1000) => "100";
    acts  "active-expire-effort": int(1, 10) => "1";
    acts  "activedefrag": Bool => "yes";
    moot  "activerehashing": Bool => "yes";
    moot  "always-show-logo": Bool => "no", IMMUTABLE;
    acts  "aof-disable-auto-gc": Bool => "no", HIDDEN;
    idle("a damaged append-only file prevents startup until 'holdfast check-aof --fix' repairs it") "aof-load-corrupt-tail-max-size": int(0, MAX) => "0";
    acts  "aof-load-truncated": Bool => "yes";
    idle("append-only file rewrites run on the threads configured by 'bgsave-cpulist'") "aof-rewrite-cpulist" or "aof_rewrite_cpulist": Str => "", IMMUTABLE;
    acts  "aof-rewrite-incremental-fsync": Bool => "yes";
    acts  "aof-timestamp-enabled": Bool => "no";
    acts  "aof-use-rdb-preamble": Bool => "yes";
    acts  "appenddirname": Str => "appendonlydir", IMMUTABLE;
    acts  "appendfilename": Str => "appendonly.aof", IMMUTABLE;
    acts  "appendfsync": Enum(&["everysec", "always", "no"]) => "everysec";
    acts  "appendonly": Bool => "no";
    moot  "array-slice-size": int(256, 65536) => "4096";
    moot  "array-sparse-kmax": int(0, 256) => "10";
    moot  "array-sparse-kmin": int(0, 256) => "5";
    acts  "auto-aof-rewrite-min-size": memory(0, BYTES) => "67108864";
    acts  "auto-aof-rewrite-percentage": int(0, 2147483647) => "100";
    acts  "availability-zone": Str => "";
    moot  "backup-sealed-ttl": int(0, MAX) => "0", MARKED;
    moot  "backupdirname": Str => "backupdir", IMMUTABLE | MARKED;
    acts  "bf-error-rate": Str => "0.01";
    acts  "bf-expansion-factor": int(0, 32768) => "2";
    acts  "bf-initial-size": int(1, 1073741824) => "100";
    acts  "bf.bloom-capacity": int(1, MAX) => "100";
    moot  "bf.bloom-defrag-enabled": Bool => "yes";
    acts  "bf.bloom-expansion": int(0, 4294967295) => "2";
    acts  "bf.bloom-fp-rate": Str => "0.01";
    acts  "bf.bloom-memory-usage-limit": memory(0, BYTES) => "134217728";
    acts  "bf.bloom-tightening-ratio": Str => "0.5";
    acts  "bf.bloom-use-random-seed": Bool => "yes";
    acts  "bgsave-cpulist" or "bgsave_cpulist": Str => "", IMMUTABLE;
    moot  "bgsave-default-method": Enum(&["fork", "forkless"]) => "fork", MARKED;
    acts  "bind": Words => "* -::*", MULTI;
    acts  "bind-source-addr": Str => "";
    acts  "bio-cpulist" or "bio_cpulist": Str => "", IMMUTABLE;
    acts  "busy-reply-threshold" or "lua-time-limit": int(0, MAX) => "5000";
    acts  "cf-bucket-size": int(1, 255) => "2";
    acts  "cf-expansion-factor": int(0, 32768) => "1";
    acts  "cf-initial-size": int(2, 1073741824) => "1024";
    acts  "cf-max-expansions": int(1, 65536) => "32";
    acts  "cf-max-iterations": int(1, 65535) => "20";
    acts  "client-output-buffer-limit": OutputLimits => "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60", MULTI;
    acts  "client-query-buffer-limit": memory(1048576, BYTES) => "1073741824";
    acts  "cluster-allow-pubsubshard-when-down": Bool => "yes";
    acts  "cluster-allow-reads-when-down": Bool => "no";
    acts  "cluster-allow-replica-migration": Bool => "yes";
    acts  "cluster-announce-bus-port": int(0, 65535) => "0";
    acts  "cluster-announce-client-ipv4": Str => "";
    acts  "cluster-announce-client-ipv6": Str => "";
    acts  "cluster-announce-client-port": int(0, 65535) => "0";
    acts  "cluster-announce-client-tls-port": int(0, 65535) => "0";
    acts  "cluster-announce-hostname": Str => "";
    acts  "cluster-announce-human-nodename": Str => "";
    acts  "cluster-announce-ip": Str => "";
    acts  "cluster-announce-port": int(0, 65535) => "0";
    acts  "cluster-announce-tls-port": int(0, 65535) => "0";
    acts  "cluster-blacklist-ttl": int(0, MAX) => "60";
    acts  "cluster-bus-port-protected-mode": Bool => "no", IMMUTABLE | MARKED;
    idle("commands are not sampled for cluster compatibility") "cluster-compatibility-sample-ratio": int(0, 100) => "0";
    acts  "cluster-config-file": Str => "nodes.conf", IMMUTABLE;
    acts  "cluster-config-save-behavior": Enum(&["sync", "best-effort"]) => "sync";
    acts  "cluster-databases": int(1, 2147483647) => "1", IMMUTABLE;
    acts  "cluster-enabled": Bool => "no", IMMUTABLE;
    acts  "cluster-link-sendbuf-limit": memory(0, u64::MAX) => "0";
    acts  "cluster-manual-failover-timeout": int(1, 2147483647) => "5000";
    acts  "cluster-message-gossip-perc": int(1, 100) => "10", HIDDEN;
    acts  "cluster-migration-barrier": int(0, 2147483647) => "1";
    acts  "cluster-name": Str => "", OWN;
    acts  "cluster-node-timeout": int(0, MAX) => "15000";
    acts  "cluster-pass-on": Bool => "no", OWN;
    acts  "cluster-ping-interval": int(0, MAX) => "0", HIDDEN;
    acts  "cluster-port": int(0, 65535) => "0", IMMUTABLE;
    acts  "cluster-preferred-endpoint-type": Enum(&["ip", "hostname", "unknown-endpoint"]) => "ip";
    acts  "cluster-replica-no-failover" or "cluster-slave-no-failover": Bool => "no";
    idle("it does not influence elections") "cluster-replica-priority": int(0, 2147483647) => "0", MARKED;
    acts  "cluster-replica-validity-factor" or "cluster-slave-validity-factor": int(0, 2147483647) => "10";
    acts  "cluster-require-full-coverage": Bool => "yes";
    idle("use 'slot-migration-max-failover-repl-bytes'") "cluster-slot-migration-handoff-max-lag-bytes": memory(0, BYTES) => "1048576";
    acts  "cluster-slot-migration-log-max-len": int(0, MAX) => "1000";
    idle("it applies only to Redis's CLUSTER MIGRATION") "cluster-slot-migration-write-pause-timeout": int(0, MAX) => "10000";
    acts  "cluster-slot-stats-enabled": Bool => "no";
    acts  "commandlog-execution-slower-than" or "slowlog-log-slower-than": int(-1, MAX) => "10000";
    acts  "commandlog-large-reply-max-len": int(0, MAX) => "128";
    acts  "commandlog-large-request-max-len": int(0, MAX) => "128";
    acts  "commandlog-reply-larger-than": memory(-1, BYTES) => "1048576";
    acts  "commandlog-request-larger-than": memory(-1, BYTES) => "1048576";
    acts  "commandlog-slow-execution-max-len" or "slowlog-max-len": int(0, MAX) => "128";
    acts  "crash-log-enabled": Bool => "yes";
    moot  "crash-memcheck-enabled": Bool => "yes";
    acts  "daemonize": Bool => "no", IMMUTABLE;
    acts  "databases": int(1, 2147483647) => "16", IMMUTABLE;
    acts  "dbfilename": Str => "dump.rdb", PROTECTED;
    moot  "debug-context": Str => "", HIDDEN;
    // For rolling upgrade tests: emulates a version that supports log format levels only up to this
    // one. 0 disables the limit.
    acts  "debug-format-level": int(0, 2147483647) => "0", IMMUTABLE | HIDDEN | OWN;
    acts  "dir": Str => "", PROTECTED;
    acts  "disable-thp": Bool => "yes", IMMUTABLE;
    acts  "dual-channel-replication-enabled": Bool => "no";
    acts  "durability": Enum(&["async", "quorum"]) => "async", IMMUTABLE | OWN;
    acts  "durability-max-write-size": memory(1048576, BYTES) => "1073741824", OWN;
    acts  "durability-min-voters": int(0, 2147483647) => "1", OWN;
    acts  "durability-preferred-zone": Str => "", OWN;
    acts  "durability-reads": Enum(&["lease", "quorum"]) => "lease", OWN;
    acts  "durability-spread-primaries": Bool => "no", OWN | MARKED;
    acts  "durability-timeout": int(1, 3600000) => "4000", OWN;
    acts  "durable-nodes": Words => "", MULTI | OWN;
    moot  "dynamic-hz": Str => "yes";
    moot  "enable-debug-assert": Bool => "no", IMMUTABLE | HIDDEN;
    acts  "enable-debug-command": Enum(&["no", "yes", "local"]) => "no", IMMUTABLE;
    acts  "enable-module-command": Enum(&["no", "yes", "local"]) => "no", IMMUTABLE;
    acts  "enable-protected-configs": Enum(&["no", "yes", "local"]) => "no", IMMUTABLE;
    acts  "ext-storage-capacity": memory(0, BYTES) => "0", OWN | MARKED;
    acts  "ext-storage-enabled": Bool => "no", OWN | MARKED;
    acts  "ext-storage-max-spill-size": memory(128, 134217728) => "134217728", OWN | MARKED;
    acts  "ext-storage-path": Str => "", IMMUTABLE | OWN | MARKED;
    acts  "extended-redis-compatibility": Bool => "no";
    moot  "forkless-infrastructure-enabled": Bool => "no", IMMUTABLE | MARKED;
    moot  "forkless-policy": Enum(&["require-fork", "prefer-forkless"]) => "require-fork", MARKED;
    acts  "hash-max-listpack-entries" or "hash-max-ziplist-entries": int(0, MAX) => "512";
    acts  "hash-max-listpack-value" or "hash-max-ziplist-value": memory(0, BYTES) => "64";
    moot  "hash-max-template-entries": int(0, MAX) => "0", MARKED;
    idle("hashes do not share their field names") "hash-min-template-entries": int(0, MAX) => "0", MARKED;
    moot  "hash-rdb-load-max-template-entries": int(0, MAX) => "0", MARKED;
    idle("hashes do not share their field names") "hash-rdb-load-min-template-entries": int(0, MAX) => "0", MARKED;
    moot  "hash-rdb-load-template-disassembly-threshold": int(0, MAX) => "0", MARKED;
    acts  "hash-seed": Str => "", IMMUTABLE;
    acts  "hide-user-data-from-log": Bool => "yes";
    acts  "hll-sparse-max-bytes": memory(0, BYTES) => "3000";
    moot  "hotkeys-sampling-percentage": int(1, 100) => "1", MARKED;
    idle("use HOTKEYS START") "hotkeys-top-k": int(0, 1000) => "0", MARKED;
    moot  "hotkeys-window-seconds": int(1, 300) => "1", MARKED;
    acts  "hz": int(0, 2147483647) => "10";
    moot  "ignore-warnings": Str => "";
    acts  "import-mode": Bool => "no";
    acts  "io-threads": int(1, 256) => "1";
    moot  "io-threads-always-active": Bool => "no", HIDDEN;
    moot  "jemalloc-bg-thread": Bool => "yes";
    acts  "json.max-document-size": memory(0, BYTES) => "0";
    acts  "json.max-path-limit": int(0, 2147483647) => "128";
    acts  "key-load-delay": int(-2147483648, 2147483647) => "0", HIDDEN;
    idle("INFO has no histograms of key sizes") "key-memory-histograms": Bool => "no";
    acts  "latency-monitor-threshold": int(0, MAX) => "0";
    acts  "latency-tracking": Bool => "yes";
    acts  "latency-tracking-info-percentiles": Percentiles => "50 99 99.9", MULTI;
    acts  "lazyfree-lazy-eviction": Bool => "yes";
    acts  "lazyfree-lazy-expire": Bool => "yes";
    acts  "lazyfree-lazy-server-del": Bool => "yes";
    acts  "lazyfree-lazy-user-del": Bool => "yes";
    moot  "lazyfree-lazy-user-flush": Bool => "yes";
    acts  "ldap.auth_mode": Enum(&["bind", "search+bind"]) => "bind";
    acts  "ldap.bind_dn_prefix": Str => "cn=";
    acts  "ldap.bind_dn_suffix": Str => "";
    acts  "ldap.connection_pool_size": int(1, 8192) => "2";
    acts  "ldap.failure_detector_interval": int(0, MAX) => "1";
    acts  "ldap.search_attribute": Str => "uid";
    acts  "ldap.search_base": Str => "";
    acts  "ldap.search_bind_dn": Str => "";
    acts  "ldap.search_bind_passwd": Str => "", SENSITIVE | HIDDEN;
    acts  "ldap.search_dn_attribute": Str => "entryDN";
    acts  "ldap.search_filter": Str => "objectClass=*";
    acts  "ldap.search_scope": Enum(&["base", "one", "sub"]) => "sub";
    acts  "ldap.servers": Str => "";
    acts  "ldap.timeout_connection": int(1, MAX) => "10";
    acts  "ldap.timeout_ldap_operation": int(1, MAX) => "10";
    acts  "ldap.tls_ca_cert_path": Str => "";
    acts  "ldap.tls_cert_path": Str => "";
    acts  "ldap.tls_key_path": Str => "";
    acts  "ldap.use_starttls": Bool => "no";
    acts  "lfu-decay-time": int(0, 2147483647) => "1";
    acts  "lfu-log-factor": int(0, 2147483647) => "10";
    acts  "list-compress-depth": int(0, 2147483647) => "0";
    acts  "list-max-listpack-size" or "list-max-ziplist-size": int(-2147483648, 2147483647) => "-2";
    moot  "loading-process-events-interval-bytes": int(1024, 2147483647) => "2097152", HIDDEN;
    acts  "locale-collate": Str => "";
    acts  "log-format": Enum(&["legacy", "logfmt", "json"]) => "legacy";
    acts  "log-timestamp-format": Enum(&["legacy", "iso8601", "milliseconds"]) => "legacy";
    acts  "logfile": Str => "", IMMUTABLE;
    acts  "loglevel": Enum(&["debug", "verbose", "notice", "warning", "nothing"]) => "notice";
    moot  "lookahead": int(1, 2147483647) => "16";
    acts  "lua-enable-insecure-api" or "lua-enable-deprecated-api": Bool => "no", HIDDEN | PROTECTED;
    acts  "max-new-connections-per-cycle": int(1, 1000) => "10";
    acts  "max-new-tls-connections-per-cycle": int(1, 1000) => "1";
    acts  "maxclients": int(1, 4294967295) => "10000";
    idle("no connections are reserved") "maxclients-reserved": int(0, 4294967295) => "0", MARKED;
    acts  "maxmemory": Kind::MemoryLimit => "0";
    acts  "maxmemory-clients": MemoryOrPercent => "0";
    acts  "maxmemory-eviction-tenacity": int(0, 100) => "10";
    acts  "maxmemory-policy": Enum(&["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "allkeys-lru", "allkeys-lfu", "allkeys-random", "noeviction", "volatile-lrm", "allkeys-lrm"]) => "noeviction";
    acts  "maxmemory-samples": int(1, 64) => "5";
    idle("the EVAL cache keeps at most 16 MiB") "maxmemory-scripts": MemoryOrPercent => "0", MARKED;
    acts  "metrics-bind": Words => "127.0.0.1 -::1", MULTI | IMMUTABLE | OWN;
    acts  "metrics-port": int(0, 65535) => "0", IMMUTABLE | OWN;
    acts  "min-io-threads-avoid-copy-reply": int(0, 2147483647) => "7", HIDDEN;
    acts  "min-replicas-max-lag" or "min-slaves-max-lag": int(0, 2147483647) => "10";
    acts  "min-replicas-to-write" or "min-slaves-to-write": int(0, 2147483647) => "0";
    acts  "min-string-size-avoid-copy-reply": int(0, 2147483647) => "16384", HIDDEN;
    acts  "min-string-size-avoid-copy-reply-threaded": int(0, 2147483647) => "65536", HIDDEN;
    acts  "moving-endpoint": Str => "", OWN;
    idle("connections use plain TCP") "mptcp": Bool => "no", IMMUTABLE;
    acts  "no-appendfsync-on-rewrite": Bool => "no";
    acts  "notify-keyspace-events": EventClasses => "";
    acts  "oom-score-adj": Enum(&["no", "yes", "relative", "absolute"]) => "no";
    acts  "oom-score-adj-values": Words => "0 200 800", MULTI;
    acts  "pidfile": Str => "", IMMUTABLE;
    acts  "port": int(0, 65535) => "6379";
    acts  "prefetch-batch-max-size": int(0, 128) => "16";
    moot  "preload-file": Str => "", IMMUTABLE | MARKED;
    acts  "primaryauth" or "masterauth": Str => "", SENSITIVE;
    acts  "primaryauth-file": Str => "", IMMUTABLE | OWN;
    acts  "primaryuser" or "masteruser": Str => "", SENSITIVE;
    moot  "priority-preemptive-poll-interval-us": int(0, 2147483647) => "2000", MARKED;
    idle("no connections are reserved") "priority-subnets": Words => "", MULTI | MARKED;
    acts  "proc-title-template": Str => "{title} {listen-addr} {server-mode}";
    acts  "propagation-error-behavior": Enum(&["ignore", "panic", "panic-on-replicas"]) => "ignore";
    acts  "protected-mode": Bool => "yes";
    acts  "proto-max-bulk-len": memory(1048576, BYTES) => "536870912";
    // The `raft-port` and `raft-announce-*` directives date from when the log had its own port
    // instead of sharing the bus port.
    idle("the shard's log is replicated over the cluster bus, whose address is set by \
         'cluster-announce-ip'") "raft-announce-ip": Str => "", IMMUTABLE | HIDDEN | OWN;
    idle("the shard's log is replicated over the cluster bus port, which is announced by \
         'cluster-announce-bus-port'") "raft-announce-port": int(0, 65535) => "0", IMMUTABLE | HIDDEN | OWN;
    acts  "raft-compare-copies": Bool => "yes", OWN | MARKED;
    acts  "raft-election-timeout": int(50, 60000) => "450", IMMUTABLE | OWN;
    acts  "raft-log-max-bytes": memory(RAFT_LOG_MIN, BYTES) => "1073741824", OWN;
    acts  "raft-log-max-replay": int(0, 86400000) => "400", OWN;
    acts  "raft-log-undo-seconds": int(0, 604800) => "3600", OWN;
    idle("the shard's log is replicated over the cluster bus port, which is set by 'cluster-port'") "raft-port": int(0, 65535) => "0", IMMUTABLE | HIDDEN | OWN;
    acts  "raft-scrub-rate": memory(0, BYTES) => "8388608", OWN;
    acts  "raft-segment-bytes": memory(RAFT_SEGMENT_MIN, 4294967296) => "67108864", IMMUTABLE | OWN;
    idle("the RDB file of a full synchronization is kept on disk") "rdb-del-sync-files": Bool => "no";
    acts  "rdb-key-save-delay": int(-2147483648, 2147483647) => "0", HIDDEN;
    acts  "rdb-save-incremental-fsync": Bool => "yes";
    acts  "rdb-version-check": Enum(&["strict", "relaxed"]) => "strict";
    acts  "rdbchecksum": Bool => "yes", IMMUTABLE;
    acts  "rdbcompression": Bool => "yes";
    idle("RDMA is not supported") "rdma-bind": Words => "", MULTI;
    moot  "rdma-completion-vector": int(-1, 1024) => "-1", IMMUTABLE;
    idle("RDMA is not supported") "rdma-port": int(0, 65535) => "0";
    moot  "rdma-rx-size": int(65536, 16777216) => "1048576", IMMUTABLE;
    acts  "repl-backlog-size": memory(1, BYTES) => "10485760";
    acts  "repl-backlog-ttl": int(0, MAX) => "3600";
    idle("the replication stream is not compressed") "repl-compression": Str => "no", MARKED;
    moot  "repl-compression-max-latency": int(0, MAX) => "100", MARKED;
    moot  "repl-disable-tcp-nodelay": Bool => "no";
    acts  "repl-diskless-load": Enum(&["disabled", "on-empty-db", "swapdb", "flush-before-load"]) => "disabled";
    acts  "repl-diskless-sync": Bool => "yes";
    acts  "repl-diskless-sync-delay": int(0, 2147483647) => "5";
    acts  "repl-diskless-sync-max-replicas": int(0, 2147483647) => "0";
    idle("connections use plain TCP") "repl-mptcp": Bool => "no", IMMUTABLE;
    acts  "repl-ping-replica-period" or "repl-ping-slave-period": int(1, 2147483647) => "10";
    moot  "repl-rdb-channel": Bool => "yes", HIDDEN;
    idle("a lagging replica does not slow writes down") "repl-throttling-enabled": Bool => "no", MARKED;
    acts  "repl-timeout": int(1, 2147483647) => "60";
    acts  "replica-announce-ip" or "slave-announce-ip": Str => "";
    acts  "replica-announce-port" or "slave-announce-port": int(0, 65535) => "0";
    acts  "replica-announced": Bool => "yes";
    acts  "replica-full-sync-buffer-limit": memory(0, BYTES) => "0";
    idle("while disk writes fail, a replica with 'appendfsync always' waits, and other replicas \
         continue") "replica-ignore-disk-write-errors": Bool => "no";
    idle("replicas delete only the keys that their primary deletes") "replica-ignore-maxmemory" or "slave-ignore-maxmemory": Bool => "yes";
    moot  "replica-lazy-flush" or "slave-lazy-flush": Bool => "yes";
    acts  "replica-priority" or "slave-priority": int(0, 2147483647) => "100";
    acts  "replica-read-only" or "slave-read-only": Bool => "yes";
    acts  "replica-serve-stale-data" or "slave-serve-stale-data": Bool => "yes";
    acts  "replicaof" or "slaveof": Words => "", IMMUTABLE | MULTI;
    acts  "replicate-settings": Bool => "yes", OWN;
    acts  "reported-redis-version": Str => "7.2.4", OWN;
    acts  "requirepass": Str => "", SENSITIVE;
    acts  "requirepass-file": Str => "", IMMUTABLE | OWN;
    moot  "sanitize-dump-payload": Str => "no";
    acts  "save": Save => "3600 1 300 100 60 10000", MULTI;
    acts  "search-cursor-max-idle" or "ft-cursor-max-idle": int(1, 4294967295) => "300000";
    acts  "search-default-dialect" or "ft-default-dialect": int(0, 4) => "0";
    acts  "search-default-scorer": Enum(&["TFIDF", "TFIDF.DOCNORM", "BM25", "BM25STD", "DISMAX", "DOCSCORE"]) => "TFIDF";
    acts  "search-max-aggregate-results" or "ft-maxaggregateresults": int(-1, MAX) => "-1";
    acts  "search-max-prefix-expansions" or "ft-maxprefixexpansions": int(1, MAX) => "100000";
    acts  "search-max-search-results" or "ft-maxsearchresults": int(-1, MAX) => "1000000";
    acts  "search-min-prefix" or "ft-minprefix": int(1, 4294967295) => "2";
    acts  "search-timeout" or "ft-timeout": int(0, MAX) => "0";
    moot  "search.cluster-map-expiration-ms": int(0, MAX) => "0";
    acts  "sentinel-names": Words => "mymaster", MULTI | IMMUTABLE | OWN;
    acts  "sentinel-port": int(0, 65535) => "0", IMMUTABLE | OWN;
    acts  "server-cpulist" or "server_cpulist": Str => "", IMMUTABLE;
    acts  "set-max-intset-entries": int(0, MAX) => "512";
    acts  "set-max-listpack-entries": int(0, MAX) => "128";
    acts  "set-max-listpack-value": int(0, MAX) => "64";
    acts  "set-proc-title": Bool => "yes", IMMUTABLE;
    acts  "shutdown-on-sigint": Flags(&["default", "save", "nosave", "now", "force", "safe", "failover"]) => "default", MULTI;
    acts  "shutdown-on-sigterm": Flags(&["default", "save", "nosave", "now", "force", "safe", "failover"]) => "default", MULTI;
    acts  "shutdown-timeout": int(0, 2147483647) => "10";
    acts  "slot-migration-max-failover-repl-bytes": memory(-1, BYTES) => "0";
    acts  "slowlog-entry-max-argc": int(2, 2147483647) => "32";
    acts  "slowlog-entry-max-string-len": int(1, MAX) => "128";
    idle("socket marking is not supported") "socket-mark-id": int(0, 4294967295) => "0", IMMUTABLE;
    acts  "stop-writes-on-bgsave-error": Bool => "yes";
    acts  "stream-idmp-duration": int(1, 86400) => "100";
    acts  "stream-idmp-maxsize": int(1, 10000) => "100";
    acts  "stream-node-max-bytes": memory(0, BYTES) => "4096";
    acts  "stream-node-max-entries": int(0, MAX) => "100";
    acts  "stream-redis-replication": Bool => "no", OWN;
    acts  "supervised": Enum(&["upstart", "systemd", "auto", "no"]) => "no", IMMUTABLE;
    acts  "syslog-enabled": Bool => "no", IMMUTABLE;
    acts  "syslog-facility": Enum(&["user", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7"]) => "local0", IMMUTABLE;
    acts  "syslog-ident": Str => "valkey", IMMUTABLE;
    acts  "tcp-backlog": int(0, 2147483647) => "511", IMMUTABLE;
    acts  "tcp-keepalive": int(0, 2147483647) => "300";
    acts  "timeout": int(0, 2147483647) => "0";
    idle("only 'tls-cert-file' is presented") "tls-alt-cert-file": Str => "", MARKED;
    moot  "tls-alt-key-file": Str => "", MARKED;
    moot  "tls-alt-key-file-pass": Str => "", SENSITIVE | MARKED;
    acts  "tls-auth-clients": Enum(&["no", "yes", "optional"]) => "yes";
    acts  "tls-auth-clients-user": Enum(&["CN", "URI", "off"]) => "off";
    acts  "tls-auto-reload-interval": int(0, 2147483647) => "0";
    acts  "tls-ca-cert-dir": Str => "";
    acts  "tls-ca-cert-file": Str => "";
    acts  "tls-cert-file": Str => "";
    acts  "tls-ciphers": Str => "";
    acts  "tls-ciphersuites": Str => "";
    acts  "tls-client-cert-file": Str => "";
    acts  "tls-client-key-file": Str => "";
    acts  "tls-client-key-file-pass": Str => "", SENSITIVE;
    acts  "tls-cluster": Bool => "no";
    idle("only elliptic-curve key exchange is supported") "tls-dh-params-file": Str => "";
    moot  "tls-expected-peer-name": Str => "", MARKED;
    acts  "tls-key-file": Str => "";
    acts  "tls-key-file-pass": Str => "", SENSITIVE;
    acts  "tls-port": int(0, 65535) => "0";
    acts  "tls-prefer-server-ciphers": Bool => "no";
    acts  "tls-protocols": Str => "";
    acts  "tls-replication": Bool => "no";
    acts  "tls-session-cache-size": int(0, 2147483647) => "20480";
    acts  "tls-session-cache-timeout": int(0, 2147483647) => "300";
    acts  "tls-session-caching": Bool => "yes";
    acts  "tracking-table-max-keys": int(0, MAX) => "1000000";
    acts  "ts-chunk-size-bytes": int(48, 1048576) => "4096";
    acts  "ts-compaction-policy": Str => "";
    acts  "ts-duplicate-policy": Enum(&["block", "last", "first", "min", "max", "sum"]) => "block";
    acts  "ts-encoding": Enum(&["compressed", "uncompressed"]) => "compressed";
    acts  "ts-ignore-max-time-diff": int(0, MAX) => "0";
    acts  "ts-ignore-max-val-diff": Str => "0";
    moot  "ts-num-threads": int(1, 16) => "3";
    acts  "ts-retention-policy": int(0, MAX) => "0";
    acts  "unixsocket": Str => "", IMMUTABLE;
    acts  "unixsocketgroup": Str => "", IMMUTABLE;
    acts  "unixsocketperm": Octal { max: 511 } => "0", IMMUTABLE;
    acts  "upgrade-finalize-seconds": int(0, 2147483647) => "604800", OWN | MARKED;
    moot  "use-exit-on-panic": Bool => "no", HIDDEN;
    moot  "vset-force-single-threaded-execution": Bool => "no";
    idle("the software watchdog is not supported") "watchdog-period": int(0, 2147483647) => "0", HIDDEN;
    acts  "witness": Bool => "no", IMMUTABLE | OWN;
    acts  "witness-nodes": Words => "", IMMUTABLE | MULTI | OWN;
    acts  "zset-max-listpack-entries" or "zset-max-ziplist-entries": int(0, MAX) => "128";
    acts  "zset-max-listpack-value" or "zset-max-ziplist-value": memory(0, BYTES) => "64";
};
