//! The [`Engine`] type: its state and settings, and command execution.

mod keys;

use std::sync::Arc;

use holdfast_ids::SlotSet;

use crate::call::{Call, CmdError, Mode, Outcome};
use crate::catalog::Catalog;
use crate::changes::Feed;
use crate::codec::ValueCodec;
use crate::config::EngineConfig;
use crate::evict::Pool;
use crate::injected::injected;
use crate::keyspace::Db;
use crate::keyspace::hash::KeyHasher;
use crate::keyspace::slabs::Slabs;
use crate::keyspace::terms::KeyFilter;
use crate::load::LoadBatch;
use crate::repair::Uncommitted;
use crate::retained::Retained;
use crate::snapshot::Snapshots;
use crate::spec::{Command, Flags};
use crate::types::{TypeLimits, ZsetValue};
pub use keys::Ttl;
pub(crate) use keys::is_live;

/// Engine counters reported by `INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Keys deleted by expiry.
    pub expired_keys: u64,
    /// Hash fields deleted by expiry.
    pub expired_fields: u64,
    /// Keys evicted because of the memory limit.
    pub evicted_keys: u64,
    /// Values, and keys of flushed databases, that were freed lazily after removal.
    pub lazy_freed: u64,
    /// Reads that found a key.
    pub keyspace_hits: u64,
    /// Reads of a missing key.
    pub keyspace_misses: u64,
    /// Allocations moved by active defragmentation.
    pub defrag_moved: u64,
    /// Allocations that active defragmentation examined but did not move.
    pub defrag_left: u64,
}

/// The keyspace and all data commands.
pub struct Engine {
    pub(crate) config: EngineConfig,
    pub(crate) codec: Box<dyn ValueCodec>,
    pub(crate) hasher: KeyHasher,
    pub(crate) dbs: Vec<Db>,
    pub(crate) snapshots: Snapshots,
    pub(crate) uncommitted: Uncommitted,
    pub(crate) retained: Retained,
    pub(crate) resumables: crate::task::Resumables,
    /// The change feed; see [`crate::changes`].
    pub(crate) feed: Feed,
    pub(crate) garbage: crate::garbage::Garbage,
    /// Slots whose keys are hidden from clients, or `None` if there are none.
    pub(crate) hidden: Option<SlotSet>,
    /// The last slot of each contiguous slot range with a single owner, in ascending order.
    pub(crate) slot_run_ends: Vec<u16>,
    /// For each database, the slot at which active expiry resumes.
    pub(crate) expiry_resume: Vec<usize>,
    pub(crate) stats: EngineStats,
    /// The pool of eviction candidates.
    pub(crate) evictable: Pool,
    /// Whether access tracking is suspended; see [`set_no_touch`](Self::set_no_touch).
    no_touch: bool,
    /// Whether the next `RESTORE` propagates its value in this node's encoding, not the client's.
    pub rewrites_next_payload: bool,
    /// Whether an earlier configuration compressed lists.
    compressed_lists: bool,
    /// See [`set_ttl_margin`](Self::set_ttl_margin).
    ttl_margin_ms: u64,
    /// Whether commands are being executed by a script; see [`set_in_script`](Self::set_in_script).
    pub(crate) in_script: bool,
    /// Filter on the keys that the current command may access without naming them in its arguments;
    /// see [`show_only`](Self::show_only).
    pub(crate) shown: Option<KeyFilter>,
    /// Context for commands that access keys not named in their arguments. Like `shown`, it is set
    /// before each such command.
    pub finding: crate::derived::Finding,
    /// Argument buffers that can become values without a copy; see [`offer`](Self::offer).
    offered: Vec<Arc<Vec<u8>>>,
    /// The database from which a key was last evicted at random.
    pub(crate) evict_db: usize,
    /// A batch reused across calls to [`load_chunk`](Self::load_chunk).
    pub(crate) chunk: Option<LoadBatch>,
    /// See [`offer_decoded`](Self::offer_decoded).
    pub(crate) decoded: Option<Box<(Arc<Vec<u8>>, LoadBatch)>>,
    /// Function libraries and other non-key definitions.
    pub catalog: Catalog,
    /// The defragmentation run in progress, if any.
    pub(crate) defrag: Option<crate::defrag::Run>,
    pub(crate) tier: crate::tier::Tier,
    /// Backing memory for all entries. Declared last so that it is dropped last.
    pub(crate) slabs: Slabs,
}

impl Engine {
    pub fn new(config: EngineConfig, codec: Box<dyn ValueCodec>) -> Engine {
        let hasher = KeyHasher::new(config.hash_seed);
        let count = usize::from(config.databases.max(1));
        let slabs = Slabs::default().with_tables_alike(config.shares_cursors);
        Engine {
            hasher,
            dbs: (0..count)
                .map(|_| Db::new(config.cluster, hasher))
                .collect(),
            snapshots: Snapshots::default(),
            uncommitted: Uncommitted::default(),
            retained: Retained::default(),
            resumables: Default::default(),
            feed: Feed::default(),
            garbage: Default::default(),
            hidden: None,
            slot_run_ends: Vec::new(),
            expiry_resume: vec![0; count],
            stats: EngineStats::default(),
            config,
            codec,
            evictable: Pool::default(),
            no_touch: false,
            rewrites_next_payload: false,
            compressed_lists: false,
            ttl_margin_ms: 0,
            in_script: false,
            shown: None,
            finding: Default::default(),
            offered: Vec::new(),
            evict_db: 0,
            chunk: None,
            decoded: None,
            catalog: Catalog::default(),
            defrag: None,
            tier: Default::default(),
            slabs,
        }
    }

    /// Creates database `db` if it does not exist. Effects and snapshots may come from a node with
    /// a higher `databases` setting, and their data must still be kept.
    pub fn make_database(&mut self, db: u16) {
        while self.dbs.len() <= usize::from(db) {
            self.dbs.push(Db::new(self.config.cluster, self.hasher));
            self.expiry_resume.push(0);
        }
    }

    /// Returns the number of databases, including those added by
    /// [`make_database`](Self::make_database).
    pub fn databases_len(&self) -> usize {
        self.dbs.len()
    }

    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// Sets the last slot of each contiguous slot range with a single owner, in ascending order.
    /// `CLUSTERSCAN` moves on to the next node at these boundaries.
    pub fn set_slot_run_ends(&mut self, ends: Vec<u16>) {
        self.slot_run_ends = ends;
    }

    /// Returns the configuration for modification. The fields that are fixed at construction must
    /// not be changed.
    pub fn config_mut(&mut self) -> &mut EngineConfig {
        self.compressed_lists = self.may_have_compressed_lists();
        &mut self.config
    }

    /// Returns whether lists are or were compressed. Disabling compression leaves them as they are.
    #[inline]
    pub fn may_have_compressed_lists(&self) -> bool {
        self.compressed_lists || self.config.limits.list_compress_depth > 0
    }

    /// Replaces the codec used by `DUMP` and `RESTORE`.
    pub fn set_codec(&mut self, codec: Box<dyn ValueCodec>) {
        self.codec = codec;
    }

    /// Returns the compact encoding limits by value, so that the caller can keep them while
    /// borrowing values from the engine.
    pub fn limits(&self) -> TypeLimits {
        self.config.limits
    }

    /// Returns the maximum total member size of a sorted set for this call. Effects, which another
    /// node has already accepted, are only subject to the hard limit.
    pub(crate) fn zset_bytes_max(&self, call: &Call<'_>) -> usize {
        match call.mode {
            Mode::Apply => ZsetValue::BYTES_MAX,
            Mode::Primary | Mode::Replica | Mode::Import => self.config.zset_bytes_max,
        }
    }

    /// Minimum size of a separately allocated argument that is worth passing to
    /// [`offer`](Self::offer).
    pub const OFFER_BYTES_MIN: usize = 32 * 1024;

    /// Offers the buffers of separately allocated arguments of the next command. If a whole
    /// argument becomes a key's string value, the engine adopts its buffer instead of copying it.
    ///
    /// A buffer's capacity should not greatly exceed its length. Call [`withdraw`](Self::withdraw)
    /// after the command.
    pub fn offer(&mut self, arguments: impl Iterator<Item = Arc<Vec<u8>>>) {
        let large = |text: &Arc<Vec<u8>>| text.len() >= Engine::OFFER_BYTES_MIN;
        self.offered.extend(arguments.filter(large));
        self.offered.sort_unstable_by_key(|text| text.as_ptr());
    }

    /// Offers the decoded keys of a chunk until [`withdraw_decoded`](Self::withdraw_decoded).
    /// [`load_chunk`](Self::load_chunk) takes them if it gets the same buffer.
    pub fn offer_decoded(&mut self, chunk: Arc<Vec<u8>>, keys: LoadBatch) {
        self.decoded = Some(Box::new((chunk, keys)));
    }

    /// Frees the offered keys in the background, unless they have been loaded.
    #[inline]
    pub fn withdraw_decoded(&mut self) {
        if let Some(unused) = self.decoded.take() {
            self.free_elsewhere(unused);
        }
    }

    /// Returns whether any buffers are on offer.
    #[inline]
    pub fn has_offers(&self) -> bool {
        !self.offered.is_empty()
    }

    /// Releases the buffers passed to `offer`. Call this after the command has executed.
    pub fn withdraw(&mut self) {
        self.offered.clear();
    }

    /// Sets whether subsequent commands skip access tracking (`CLIENT NO-TOUCH`). Returns the
    /// previous setting.
    pub fn set_no_touch(&mut self, on: bool) -> bool {
        std::mem::replace(&mut self.no_touch, on)
    }

    /// Extends the relative TTLs of subsequent commands, because their time may be `ms` too early.
    pub fn set_ttl_margin(&mut self, ms: u64) {
        self.ttl_margin_ms = ms;
    }

    pub fn ttl_margin_ms(&self) -> u64 {
        self.ttl_margin_ms
    }

    /// Adds the margin to an expiry time that was computed from `base_ms`, which is the current
    /// time for a relative TTL and 0 for an absolute one. A TTL of zero still deletes at once.
    pub(crate) fn with_ttl_margin(&self, at_ms: u64, base_ms: u64) -> u64 {
        match base_ms > 0 && at_ms > base_ms {
            true => (at_ms + self.ttl_margin_ms).min(i64::MAX as u64),
            false => at_ms,
        }
    }

    /// Sets whether subsequent commands are executed by a script. Scripts must not observe an
    /// element order that differs between replicas.
    pub fn set_in_script(&mut self, on: bool) {
        self.in_script = on;
    }

    /// Returns the bytes of slab memory in use for keys, strings and references.
    pub fn entry_bytes(&self) -> usize {
        self.slabs.live_bytes()
    }

    /// Returns the approximate hash table overhead of a database in bytes, excluding its entries.
    pub fn table_bytes(&self, db: u16) -> usize {
        let Some(db) = self.dbs.get(usize::from(db)) else {
            return 0;
        };
        let tables = (0..db.tables_len()).filter_map(|slot| db.table(slot));
        tables.map(|t| t.overhead_bytes()).sum()
    }

    /// Returns the unallocated bytes of the slab pages in use, whether or not they are resident.
    pub fn unused_bytes(&self) -> usize {
        self.slabs.free_bytes()
    }

    /// Returns the counters accumulated since startup or the last reset.
    pub fn stats(&self) -> EngineStats {
        self.stats
    }

    /// Resets the counters (`CONFIG RESETSTAT`).
    pub fn reset_stats(&mut self) {
        self.stats = EngineStats::default();
    }

    /// Executes a command. For a subcommand, pass its container command; the subcommand is resolved
    /// here.
    ///
    /// The reply is written to `call.reply`, and effects are added to `call.fx`.
    #[inline]
    pub fn execute(&mut self, command: &'static Command, call: &mut Call<'_>) -> Outcome {
        let command = if command.subcommands.is_empty() {
            command
        } else {
            command.resolve(call.argv)
        };
        let writes = command.spec.flags.has(Flags::WRITE);
        self.snapshots.on_command(writes);
        let is_missed = injected("index_misses_entry")
            && call.mode == Mode::Apply
            && call.now_ms.is_multiple_of(8);
        let lists_keys = self.feed.lists_keys() && !is_missed;
        if lists_keys {
            self.feed.begin_command(call.fx);
        }
        let reply_start = call.reply.len();
        let dirty = call.fx.dirty();
        call.fx.explicit = false;
        // `SCAN` and `RANDOMKEY` may expire keys that the command did not name. Propagate each of
        // those deletions separately, outside any unit.
        let is_unit = !command.spec.flags.has(Flags::TOUCHES_ARBITRARY_KEYS);
        if is_unit {
            call.fx.begin_unit();
        }
        let result = if !command.spec.arity_ok(call.argv.len()) {
            Err(CmdError::wrong_arity(command.spec.name))
        } else if writes && command.spec.is_too_long(call) {
            Err(CmdError::TOO_LONG)
        } else if command.spec.flags.has(Flags::DENYOOM) && call.spare_bytes() == 0 {
            // Unlike `maxmemory`, this also stops a script or transaction that has already written.
            Err(CmdError::NO_MEMORY)
        } else if self.has_cold() || self.tier.is_eager() {
            self.run_tiered(command, call)
        } else {
            (command.run)(self, call)
        };
        self.snapshots.end_write();
        let mut outcome = result.unwrap_or_else(|error| call.fail(reply_start, &error));
        if call.fx.enabled() && call.fx.dirty() != dirty && !call.fx.explicit {
            // A failed command must not be propagated: it would fail on replicas too and halt them.
            debug_assert_eq!(outcome, Outcome::Done, "{} has written", command.spec.name);
            call.fx.propagate(call.db, call.argv);
        }
        if call.reply.is_cut() && call.mode != Mode::Apply {
            let error = match writes && outcome == Outcome::Done {
                true => CmdError::WRITE_REPLY_TOO_LONG,
                false => CmdError::REPLY_TOO_LONG,
            };
            outcome = call.fail(reply_start, &error);
        }
        if is_unit {
            call.fx.end_unit();
        }
        if lists_keys {
            self.feed.end_command(call.fx);
            if writes && self.feed.derived.is_active() {
                self.derive_after_command(call.now_ms);
            }
        }
        outcome
    }
}
