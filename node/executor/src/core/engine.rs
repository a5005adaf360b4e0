//! The engine as the configuration sets it up, and what the server asks of it for no client.

use super::Core;
use super::files::Databases;
use super::setup::engine_config;
use holdfast_config::Config;
use holdfast_engine::types::TypeLimits;
use holdfast_engine::{
    BadPayload, Call, Engine, EngineConfig, KeyInfo, LoadBatch, Mode, Outcome, Value, ValueCodec,
    ValueRef,
};
use holdfast_rdb::{DumpCodec, RdbVersion};
use holdfast_resp::Proto;

/// What makes and reads the payloads of `DUMP`.
pub fn dump_codec(config: &Config, limits: TypeLimits) -> LoggedCodec {
    LoggedCodec(DumpCodec {
        limits,
        version: RdbVersion::V80,
        compress: config.yes("rdbcompression"),
        relaxed: config.get("rdb-version-check") == "relaxed",
        ignore_checksum: false,
    })
}

/// A codec that says in the log what is wrong with a payload; the client only learns that something is.
#[derive(Debug, Clone)]
pub struct LoggedCodec(pub DumpCodec);

impl ValueCodec for LoggedCodec {
    fn dump(&self, value: ValueRef<'_>) -> Vec<u8> {
        self.0.encode(value)
    }

    fn load(&self, payload: &[u8]) -> Result<Value, BadPayload> {
        self.0.decode(payload).inspect_err(|e| {
            if let BadPayload::Malformed(reason) = e {
                tracing::warn!("Bad data format in a payload to be restored: {reason}");
            }
        })
    }

    fn load_applied(&self, payload: &[u8]) -> Result<Value, BadPayload> {
        self.0.load_applied(payload)
    }

    fn load_keys(&self, db: u32, chunk: &[u8], batch: &mut LoadBatch) -> Result<(), BadPayload> {
        self.0.read_keys(db, chunk, batch)
    }
}

impl Core {
    /// A fresh, empty engine with the present configuration.
    pub fn empty_engine(&self, codec: Box<dyn ValueCodec>) -> Engine {
        Engine::new(self.engine_config(), codec)
    }

    /// The same with the codec that the configuration asks for.
    pub fn new_engine(&self) -> Engine {
        let codec = dump_codec(&self.config, self.engine.limits());
        self.empty_engine(Box::new(codec))
    }

    /// How the present configuration sets up an engine that hashes as this one.
    pub(crate) fn engine_config(&self) -> EngineConfig {
        let present = self.engine.config();
        EngineConfig {
            shares_cursors: present.shares_cursors,
            collate: self.host.collation(),
            ..engine_config(&self.config, &self.settings, present.hash_seed)
        }
    }

    /// Has the engine make and read payloads as the configuration says now.
    pub(crate) fn renew_codec(&mut self) {
        let mut codec = dump_codec(&self.config, self.engine.limits());
        codec.0.ignore_checksum = self.switches.ignore_checksums;
        self.engine.set_codec(Box::new(codec));
    }

    /// Executes a data command that no client has sent, and returns whether it succeeded. Its effects are the turn's.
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
            reply: &mut reply,
            blobs: None,
            fx: &mut self.fx,
        };
        matches!(self.engine.execute(command, &mut call), Outcome::Done)
    }

    /// Whether a key is there and has not expired. Changes nothing.
    pub(crate) fn key_exists(&mut self, db: u16, key: &[u8]) -> bool {
        self.engine.key_type(db, key, self.now.unix_ms()).is_some()
    }

    /// What the engine knows of a key, if it is there; in [`Mode::Apply`] also when its time has passed.
    pub(crate) fn key_info(&mut self, db: u16, key: &[u8], mode: Mode) -> Option<KeyInfo> {
        let mut reply = Vec::new();
        let now_ms = self.now.unix_ms();
        let call = Call {
            argv: &[],
            db,
            slot: None,
            proto: Proto::Resp2,
            now_ms,
            mode,
            may_block: false,
            rng: &mut self.rng,
            reply: &mut reply,
            blobs: None,
            fx: &mut self.fx,
        };
        self.engine.key_info(&call, key)
    }

    /// Whether there is not one key, in any database. Keys that nobody sees count: they may be the only copies. Nobody knows
    /// while memory is loaded or rebuilt.
    pub fn is_known_empty(&self) -> bool {
        self.shard.journal.is_whole() && self.engine.is_empty()
    }

    /// Whether there are keys or functions, or may be some.
    pub fn has_data(&self) -> bool {
        !self.is_known_empty() || !self.engine.catalog.is_empty()
    }

    /// How many keys a slot has; one, if nobody knows.
    pub fn keys_in_slot(&self, slot: u16) -> u64 {
        match self.shard.journal.is_whole() {
            true => self.engine.slot_count(slot) as u64,
            false => 1,
        }
    }

    /// Bytes in use: what the allocator has given out, and what entries take of the engine's own pages.
    pub fn used_memory(&self) -> u64 {
        self.host.used_memory() + self.engine.entry_bytes() as u64
    }

    /// Says so in the log if clients cannot select some of the keys that are here now.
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

    /// The last database with keys that clients cannot select here. This node had more databases
    /// before, or its primary or others of its shard have. A Valkey does not start then.
    pub(crate) fn unseen_database(&self) -> Option<u16> {
        let all = (0..=u16::MAX).take(self.engine.databases_len());
        let mut unseen = all.skip(usize::from(self.settings.databases));
        unseen.rfind(|db| self.engine.dbsize(*db) > 0)
    }
}
