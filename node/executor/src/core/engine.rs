//! Engine construction from the configuration, and engine calls that the server makes on its own
//! behalf.

use super::Core;
use super::files::Databases;
use super::setup::engine_config;
use holdfast_config::Config;
use holdfast_engine::compare::member_order;
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{
    BadPayload, Call, Engine, EngineConfig, KeyInfo, LoadBatch, Mode, Outcome, Value, ValueCodec,
    ValueRef,
};
use holdfast_rdb::{DumpCodec, RdbVersion};
use holdfast_resp::Proto;
use holdfast_shard::entry::Level;

/// Builds the codec for `DUMP` and `RESTORE` payloads.
pub fn dump_codec(config: &Config, limits: TypeLimits) -> LoggedCodec {
    LoggedCodec(DumpCodec {
        limits,
        version: RdbVersion::V80,
        compress: config.yes("rdbcompression"),
        relaxed: config.get("rdb-version-check") == "relaxed",
        ignore_checksum: false,
    })
}

/// A codec that logs why a payload is malformed. The client only gets a generic error.
#[derive(Debug, Clone)]
pub struct LoggedCodec(pub DumpCodec);

impl ValueCodec for LoggedCodec {
    fn dump(&self, value: ValueRef<'_>) -> Vec<u8> {
        self.0.encode(value)
    }

    fn load(&self, payload: &[u8]) -> Result<Value, BadPayload> {
        self.load_within(payload, &|| usize::MAX)
    }

    fn load_within(&self, payload: &[u8], room: &dyn Fn() -> usize) -> Result<Value, BadPayload> {
        self.0.load_within(payload, room).inspect_err(|e| {
            if let BadPayload::Malformed(reason) = e {
                tracing::warn!("Bad data format in a RESTORE payload: {reason}");
            }
        })
    }

    fn load_applied(&self, payload: &[u8], room: &dyn Fn() -> usize) -> Result<Value, BadPayload> {
        self.0.load_applied(payload, room)
    }

    fn needs_rewrite(&self, payload: &[u8]) -> bool {
        self.0.needs_rewrite(payload)
    }

    fn load_keys(
        &self,
        db: u32,
        chunk: &[u8],
        batch: &mut LoadBatch,
        room: &dyn Fn() -> usize,
    ) -> Result<(), BadPayload> {
        self.0.read_keys(db, chunk, batch, room)
    }
}

impl Core {
    /// Creates an empty engine with the current configuration and the given codec.
    pub fn empty_engine(&self, codec: Box<dyn ValueCodec>) -> Engine {
        Engine::new(self.engine_config(), codec)
    }

    /// Creates an empty engine with the current configuration and the configured codec.
    pub fn new_engine(&self) -> Engine {
        let codec = dump_codec(&self.config, self.engine.limits());
        self.empty_engine(Box::new(codec))
    }

    /// Returns the engine configuration for the current settings, with the same hash seed as the
    /// running engine.
    pub(crate) fn engine_config(&self) -> EngineConfig {
        let present = self.engine.config();
        EngineConfig {
            shares_cursors: present.shares_cursors,
            cursor_tag: self.cursor_tag(),
            collate: self.host.collation(),
            ..engine_config(&self.config, &self.settings, present.hash_seed)
        }
    }

    /// Returns whether keys can move to another shard. Members of release 1.0 would misread a tagged
    /// cursor, so there is none until the upgrade is finalized.
    fn needs_cursor_tag(&self) -> bool {
        let replica = self.shard.journal.quorum().map(|it| it.replica());
        replica.is_some_and(|it| {
            it.level() >= Level::STANDBY
                && (self.settings.mode.is_cluster() || it.pairing().is_some())
        })
    }

    /// The tag derives from the hash seeds, not from the shard's ID: a process that has served
    /// another shard keeps that shard's order of elements.
    fn cursor_tag(&self) -> Option<u16> {
        self.needs_cursor_tag().then(|| member_order() as u16)
    }

    /// Must be called after entries were applied.
    pub(crate) fn update_cursor_tag(&mut self) {
        if self.needs_cursor_tag() != self.engine.config().cursor_tag.is_some() {
            self.engine.config_mut().cursor_tag = self.cursor_tag();
        }
    }

    /// Rebuilds the engine's payload codec from the current configuration.
    pub(crate) fn renew_codec(&mut self) {
        let mut codec = dump_codec(&self.config, self.engine.limits());
        codec.0.ignore_checksum = self.switches.ignore_checksums;
        self.engine.set_codec(Box::new(codec));
    }

    /// Executes a data command that the server generated itself, and returns whether it succeeded.
    /// The reply is discarded, but its writes are logged and replicated as usual.
    pub(crate) fn execute_quietly(&mut self, db: u16, argv: &[&[u8]]) -> bool {
        let Some(command) = argv.first().and_then(|name| Engine::command(name)) else {
            return false;
        };
        let mut reply = Vec::new();
        let mut call = Call {
            argv,
            db,
            slot: None,
            proto: Proto::Resp2,
            now_ms: self.now.unix_ms(),
            mode: Mode::Primary,
            may_block: false,
            rng: &mut self.rng,
            reply: (&mut reply).into(),
            blobs: None,
            fx: &mut self.fx,
        };
        matches!(self.engine.execute(command, &mut call), Outcome::Done)
    }

    /// Returns whether a key exists and has not expired, without side effects.
    pub(crate) fn key_exists(&mut self, db: u16, key: &[u8]) -> bool {
        self.engine.key_type(db, key, self.data_time_ms()).is_some()
    }

    /// Returns metadata about a key, if it exists. [`Mode::Apply`] also finds expired keys.
    pub(crate) fn key_info(&mut self, db: u16, key: &[u8], mode: Mode) -> Option<KeyInfo> {
        let mut reply = Vec::new();
        let now_ms = self.data_time_ms();
        let call = Call {
            argv: &[],
            db,
            slot: None,
            proto: Proto::Resp2,
            now_ms,
            mode,
            may_block: false,
            rng: &mut self.rng,
            reply: (&mut reply).into(),
            blobs: None,
            fx: &mut self.fx,
        };
        self.engine.key_info(&call, key)
    }

    /// Returns the memory in use, in bytes: heap allocations plus the entries in the engine's own
    /// pages.
    pub fn used_memory(&self) -> u64 {
        self.host.used_memory() + self.engine.entry_bytes() as u64
    }

    /// Logs a warning if there are keys in a database that clients cannot select.
    pub(crate) fn warn_of_unseen_database(&self) {
        if let Some(db) = self.unseen_database() {
            let Databases { directive, .. } = Databases::of(&self.settings);
            let enough = u32::from(db) + 1;
            tracing::warn!(
                "There are keys in database {db}, which clients of this node cannot select. \
                 Restart it with '{directive} {enough}' or more"
            );
        }
    }

    /// Returns the highest non-empty database that clients cannot select on this node.
    ///
    /// This happens if the node used to have more databases, or if its primary or another shard
    /// member has more. Valkey refuses to start in this situation.
    pub(crate) fn unseen_database(&self) -> Option<u16> {
        let all = (0..=u16::MAX).take(self.engine.databases_len());
        let mut unseen = all.skip(usize::from(self.settings.databases));
        unseen.rfind(|db| self.engine.dbsize(*db) > 0)
    }
}
