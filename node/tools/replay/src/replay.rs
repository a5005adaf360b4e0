//! Translates one shard's snapshot and effects into steps that declare the keys they access.

use crate::effects::Effect;
use crate::evaluate::{Emit, Evaluator};
use crate::intake::Intake;
use crate::spool::{Action, KeyEncoder, KeyHash, Step, hash_of};
use crate::{Error, Key, Workspace};
use holdfast_engine::catalog::Catalog;
use holdfast_engine::{ApplyState, CommandSpec, Engine, KEYS_EFFECT, StrRef, ValueCodec, ValueRef};
use holdfast_ids::SlotSet;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_rdb::{DumpCodec, Event, RdbReader};
use holdfast_resp::write;

/// The bytes that turn the argument of [`KEYS_EFFECT`] into an RDB file without a checksum.
const CHUNK_HEADER: &[u8] = b"VALKEY080";
const CHUNK_FOOTER: &[u8] = b"\xff\0\0\0\0\0\0\0\0";

pub(crate) struct Replay<'w> {
    steps: Intake<'w>,
    encoder: KeyEncoder,
    evaluator: Evaluator,
    /// Holds the functions and search definitions. It has no keys, so nothing is indexed.
    definitions: Engine,
    /// A `PING` that may carry the result of the next effect, and must go to the same partition.
    hint: Vec<u8>,
    hashes: Vec<KeyHash>,
}

impl<'w> Replay<'w> {
    pub fn new(workspace: &'w Workspace, evaluator: Evaluator) -> Replay<'w> {
        Replay {
            steps: Intake::new(workspace),
            encoder: KeyEncoder::default(),
            evaluator,
            definitions: evaluator.engine(),
            hint: Vec::new(),
            hashes: Vec::new(),
        }
    }

    /// Adds the next bytes of an RDB file. `into` overrides the database of its keys.
    pub fn load(
        &mut self,
        reader: &mut RdbReader,
        bytes: &[u8],
        into: Option<u16>,
    ) -> Result<(), Error> {
        reader.feed(bytes);
        let database = |db: u32| into.map_or(u16::try_from(db), Ok).map_err(Error::data);
        loop {
            while let Some((head, value)) = reader.poll_string() {
                self.steps.push(self.encoder.step(Key {
                    db: database(head.db)?,
                    name: head.key,
                    expire_at_ms: head.expire_at_ms,
                    value: ValueRef::Str(StrRef::Bytes(value)),
                }))?;
            }
            let Some(event) = reader.poll().map_err(Error::data)? else {
                return Ok(());
            };
            match event {
                Event::Key {
                    db,
                    key,
                    expire_at_ms,
                    value,
                    ..
                } => self.steps.push(self.encoder.step(Key {
                    db: database(db)?,
                    name: &key,
                    expire_at_ms,
                    value: value.as_ref(),
                }))?,
                Event::Definition(kind, text) => {
                    let stored = self.definitions.catalog.put(kind, &text);
                    stored.map_err(|_| Error::Data(format!("a {} has no name", kind.title())))?;
                }
                _ => {}
            }
        }
    }

    pub fn empty_slots(&mut self, slots: &SlotSet) -> Result<(), Error> {
        if slots.is_empty() {
            return Ok(());
        }
        self.steps.stop_deferring()?;
        let bounds = slots.ranges().flat_map(|(first, last)| [first, last]);
        self.steps.push(Step {
            action: Action::EmptySlots,
            db: 0,
            keys: &[],
            payload: &bounds.flat_map(u16::to_le_bytes).collect::<Vec<u8>>(),
        })
    }

    pub fn apply(&mut self, effect: Effect<'_>) -> Result<(), Error> {
        if self.definitions.catalog.apply(effect.argv).is_some() {
            return Ok(());
        }
        let Some(spec) = effect.spec() else {
            return self.apply_internal(effect);
        };
        // These commands treat each key independently, so they need not link their keys.
        let width = match spec.name {
            "del" | "unlink" => 1,
            "mset" | "msetnx" => 2,
            "ts.madd" => 3,
            _ => usize::MAX,
        };
        if effect.argv.len() - 1 <= width {
            return self.apply_whole(spec, effect);
        }
        // `MSETNX` is logged only if it succeeded, and may name a key twice.
        let name = if width == 2 { "mset" } else { spec.name };
        let mut command = Vec::new();
        effect.argv[1..].chunks(width).try_for_each(|args| {
            command.clear();
            write::array(&mut command, 1 + args.len());
            write::bulk(&mut command, name.as_bytes());
            args.iter().for_each(|arg| write::bulk(&mut command, arg));
            self.steps.push(Step {
                action: action_of(spec),
                db: effect.db,
                keys: &[hash_of(args[0])],
                payload: &command,
            })
        })
    }

    /// Handles an effect that is not a data command.
    fn apply_internal(&mut self, effect: Effect<'_>) -> Result<(), Error> {
        self.hint.clear();
        if effect.is(KEYS_EFFECT) {
            let chunk = effect.argv.get(1).copied().unwrap_or_default();
            let mut reader = RdbReader::default();
            for bytes in [CHUNK_HEADER, chunk, CHUNK_FOOTER] {
                self.load(&mut reader, bytes, Some(effect.db))?;
            }
            return reader.end_of_input().map_err(Error::data);
        }
        if effect.is("ping") {
            self.hint.extend_from_slice(effect.bytes);
        } else if !["multi", "exec", "replconf"].iter().any(|it| effect.is(it)) {
            let name = effect.argv[0].escape_ascii();
            return Err(Error::Data(format!(
                "unknown command '{name}'. Use the version of Holdfast that the servers ran"
            )));
        }
        Ok(())
    }

    fn apply_whole(&mut self, spec: &CommandSpec, effect: Effect<'_>) -> Result<(), Error> {
        let hashes = &mut self.hashes;
        hashes.clear();
        // For a valid command, this fails only if optional keys are absent, as in `PFMERGE key`.
        let _ = spec.each_key(effect.argv, &mut |at, _| {
            hashes.extend(effect.argv.get(at).map(|key| hash_of(key)));
        });
        let is_global = effect.is_flush() || effect.is("swapdb");
        if spec.has_unknown_keys() || (hashes.is_empty() && !is_global) {
            let name = spec.name;
            return Err(Error::Data(format!(
                "'{name}' does not name all of its keys"
            )));
        }
        if let Some((_, payload)) = effect.restored()
            && DumpCodec::is_of_module(payload)
            && let Ok(value) = DumpCodec::default().load_applied(payload, &|| usize::MAX)
        {
            hashes.extend(holdfast_series::linked_keys(value.as_ref()).map(hash_of));
        }
        hashes.dedup();
        if injected("replay_misplaces_effect") {
            hashes.fill(hash_of(effect.bytes));
        }
        let mut spans_databases = spec.flags.has(holdfast_engine::Flags::ALL_DBS);
        if let Some(find) = spec.databases {
            find(effect.argv, &mut |_, _| spans_databases = true);
        }
        if spans_databases {
            self.steps.stop_deferring()?;
        }
        let mut step = Step {
            action: action_of(spec),
            db: effect.db,
            keys: hashes,
            payload: effect.bytes,
        };
        if is_global {
            let state = &mut ApplyState::default();
            self.evaluator.apply(
                &mut self.definitions,
                state,
                step.action,
                step.db,
                step.payload,
            )?;
        } else if !self.hint.is_empty() {
            self.hint.extend_from_slice(effect.bytes);
            (step.action, step.payload) = (Action::Apply, &self.hint);
        }
        self.steps.push(step)?;
        self.hint.clear();
        Ok(())
    }

    /// Frees the buffers, so that a shard that waits for its evaluation occupies little memory.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.encoder = KeyEncoder::default();
        self.steps.flush()
    }

    /// Returns the definitions after the effects so far.
    pub fn catalog(&self) -> &Catalog {
        &self.definitions.catalog
    }

    /// Moves the current keys of one database, or of all, to `emit`.
    pub fn take_keys(&mut self, db: Option<u16>, emit: Emit<'_>) -> Result<(), Error> {
        let spools = self.steps.take(db)?;
        self.evaluator
            .evaluate(spools, &mut |key| match db.is_none_or(|db| db == key.db) {
                true => emit(key),
                false => self.steps.push(self.encoder.step(key)),
            })
    }

    /// Applies everything, and passes each resulting key to `emit`.
    pub fn finish(self, emit: Emit<'_>) -> Result<(), Error> {
        self.evaluator.evaluate(self.steps.finish()?, emit)
    }
}

/// Returns the action for a command, after [`Replay::apply`] has split it by key. A command that is
/// not listed is only slower to replay. One that can allocate much, such as `SETBIT`, must not be.
fn action_of(spec: &CommandSpec) -> Action {
    match spec.name {
        "set" | "mset" | "del" | "unlink" | "incr" | "incrby" | "decr" | "decrby" | "pexpireat"
        | "hset" | "hdel" | "hincrby" | "sadd" | "srem" | "zadd" | "zincrby" | "zrem" | "lpush"
        | "rpush" | "lpop" | "rpop" => Action::ApplySimple,
        _ => Action::Apply,
    }
}
