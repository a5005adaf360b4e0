//! The data stream of a migration job: the snapshot's keys and the subsequent effects, in a single
//! order.
//!
//! Both are written on the executor thread. Keys arrive through [`KeySink`], which the engine calls
//! in a snapshot step, or before a command reads or changes a key that has not been sent yet.
//! Effects are written at the end of each turn. A key's original value therefore precedes all
//! effects on it, and each effect finds the same keys as its command did.
//!
//! The stream consists of commands: `SELECT`, keys, and unchanged effects. Its position counts only
//! their bytes, so the target arrives at the same number by summing the commands it has executed
//! ([`command_len`]).
//!
//! Keys are sent in one of two forms:
//!
//! ```text
//! RESTORE key ttl payload REPLACE ABSTTL    one key, understood by every server
//! LOADKEYS chunk                            many keys, if the target announces support
//! ```
//!
//! A chunk goes into the target's log unchanged, and all members load its keys in bulk. Writing an
//! effect first ends the current chunk, so that the effect follows the earlier keys.
//!
//! A large collection is instead sent as [ordinary commands](rebuild), in many steps. If a command
//! uses it meanwhile, the rest comes from a frozen copy, and the effects on its slot are deferred
//! until that has been sent. Keys may overtake those effects, which have not used them, and the
//! order of effects on different slots does not matter.
//!
//! A target that accepts chunks also gets each database's definitions, after the keys:
//! `PING DEFINITIONS database piece...`. Versions without search support ignore any `PING`.
//! Between durable shards, the stream ends with one `PING LIBRARY piece...` per function library.

mod blocks;
mod cold;
mod long_key;

pub(super) use cold::ColdReads;

use super::exec::Flow;
use crate::account::{Account, Buffer};
use crate::core::format_levels::{modules, redis8};
use crate::memory::margin::Allowance;
use crate::table::{Entry, Run, Table};
use blocks::Blocks;
use holdfast_engine::catalog::Kind;
use holdfast_engine::fanout::{Offer, SPREAD};
use holdfast_engine::tier::{ColdKey, ColdRef};
use holdfast_engine::types::rebuild;
use holdfast_engine::{
    Command, Effects, Engine, Flags, Foreign, KEYS_EFFECT, Outcome, Rng, ShowKey, SnapshotSink,
    Type, ValueRef, key_slot,
};
use holdfast_ids::SlotSet;
use holdfast_rdb::{DumpCodec, KeyChunk};
use holdfast_resp::{
    Limits, Memory, Parse, Proto, ReplyWriter, RequestParser, UNCHECKED_BYTES, format_i64,
};
use long_key::{LONG_BYTES_MIN, LongKey};
use std::any::Any;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Returns the length of a command encoded in RESP.
pub fn command_len(argv: &[&[u8]]) -> u64 {
    let number = |n: usize| format_i64(n as i64).as_bytes().len() as u64;
    let args: u64 = argv
        .iter()
        .map(|a| 5 + number(a.len()) + a.len() as u64)
        .sum();
    3 + number(argv.len()) + args
}

/// Size at which a chunk is ended. Including its last key, a chunk then usually stays below the
/// size at which a connection allocates a separate buffer for an argument.
const CHUNK_BYTES: usize = 24 * 1024;
/// This much is buffered even if memory is short, so that a full node can give away slots.
pub(super) const UNCHECKED_BUFFER_BYTES: usize = 10 << 20;

/// The form of the keys in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyForm {
    /// One `RESTORE` per key.
    Single,
    /// One [`KEYS_EFFECT`] for many keys.
    Chunks,
}

/// The reply with which a migration's target accepts the source's `ESTABLISH` command and announces
/// that it supports [`KeyForm::Chunks`]. This version always sends it, whereas other targets reply
/// `OK`. The extra word is harmless, because sources, including Valkey, treat any status reply as
/// success.
pub const TAKES_CHUNKS: &str = "OK LOADKEYS";

const OFFER: [&[u8]; 2] = [b"PING", b"DEFINITIONS"];

/// Parses a `PING DEFINITIONS` command, with which a migration's source sends its search index
/// definitions. Returns the database and the [encoded
/// definitions](holdfast_engine::fanout::Spread::offer).
pub(crate) fn offer_in(argv: &[&[u8]]) -> Option<Offer> {
    let (db, pieces) = argv.strip_prefix(&OFFER)?.split_first()?;
    let db = u16::try_from(holdfast_resp::parse_i64(db)?).ok()?;
    Some((db, pieces.concat()))
}

const LIBRARY: [&[u8]; 2] = [b"PING", b"LIBRARY"];

/// Returns the code of the function library in a `PING LIBRARY` command.
pub(crate) fn library_in(argv: &[&[u8]]) -> Option<Vec<u8>> {
    Some(argv.strip_prefix(&LIBRARY)?.concat())
}

/// The effects on one slot that must follow its frozen keys.
#[derive(Debug, Default)]
struct Deferred {
    /// The frozen keys that are not completely in the stream yet, each with its database.
    keys: Vec<(u16, Box<[u8]>)>,
    effects: Blocks,
}

#[derive(Debug, Default)]
struct Inner {
    account: Account,
    ready: Blocks,
    taken_bytes: u64,
    caused_bytes: u64,
    long_bytes: u64,
    deferred: BTreeMap<u16, Deferred>,
    cold: cold::Queue,
    keys: u64,
    /// Keys not yet written to `ready`. All belong to `chunk_db`.
    chunk: KeyChunk,
    chunk_db: u16,
    /// The node's free memory, if known.
    room: Option<usize>,
    /// Whether a key was left out because its copies would exceed `room`.
    lacks_key: bool,
}

impl Inner {
    fn put(&mut self, db: u16, argv: &[&[u8]]) {
        self.end_chunk();
        self.ready.write(&self.account, db, argv);
    }

    /// Returns the place for effects that must follow all keys so far.
    fn tail(&mut self) -> (&mut Blocks, &Account) {
        if self.cold.tail().is_none() {
            self.end_chunk();
        }
        (self.cold.tail().unwrap_or(&mut self.ready), &self.account)
    }

    fn put_encoded(&mut self, db: u16, command: Buffer) {
        self.end_chunk();
        self.ready.push(&self.account, db, command);
    }

    fn put_key(&mut self, db: u16, key: &[u8], expire_at_ms: Option<u64>, value: ValueRef<'_>) {
        if self.chunk_db != db {
            self.end_chunk();
            self.chunk_db = db;
        }
        let before = self.chunk.len();
        self.chunk.push(key, expire_at_ms, value);
        let len = self.chunk.len();
        if len - before >= CHUNK_BYTES {
            // A large key gets its own chunk, because the target limits argument length
            // (`proto-max-bulk-len`).
            self.write_chunk(before);
        } else if len >= CHUNK_BYTES {
            self.end_chunk();
        }
    }

    fn end_chunk(&mut self) {
        self.write_chunk(0);
    }

    /// Writes the buffered keys. Those after the first `first` bytes form a separate chunk.
    fn write_chunk(&mut self, first: usize) {
        let mut chunk = std::mem::take(&mut self.chunk);
        let (first, rest) = chunk.as_bytes().split_at(first);
        for keys in [first, rest].into_iter().filter(|keys| !keys.is_empty()) {
            self.ready
                .write(&self.account, self.chunk_db, &[KEYS_EFFECT, keys]);
        }
        // The chunk is not charged, so it must not keep the capacity of a large key.
        if chunk.len() <= 2 * CHUNK_BYTES {
            chunk.clear();
            self.chunk = chunk;
        }
    }

    /// Returns whether the copies of `bytes` more bytes fit into memory. If not, the export fails.
    fn admits(&mut self, bytes: usize) -> bool {
        // A value is encoded in a buffer that doubles, and then copied to the stream.
        let (needed, buffered) = (3 * bytes, self.ready.bytes());
        self.lacks_key |= (needed > UNCHECKED_BYTES || buffered > UNCHECKED_BUFFER_BYTES)
            && self.room.is_some_and(|it| needed + buffered > it);
        !self.lacks_key
    }

    /// Records that a key is completely in the stream, and appends the effects that waited for it.
    fn end_key(&mut self, db: u16, slot: u16, key: &[u8]) {
        self.keys += 1;
        let Some(deferred) = self.deferred.get_mut(&slot) else {
            return;
        };
        deferred.keys.retain(|it| (it.0, &*it.1) != (db, key));
        if deferred.keys.is_empty()
            && let Some(deferred) = self.deferred.remove(&slot)
        {
            self.tail().0.append(deferred.effects);
        }
    }
}

/// A job's data stream. Clones share the same stream. Only the executor thread uses it, so the lock
/// is never contended.
#[derive(Clone, Debug, Default)]
pub struct Stream(Arc<Mutex<Inner>>);

impl Stream {
    /// Creates a stream whose bytes are charged to `account` until they have been sent.
    pub fn new(account: &Account) -> Stream {
        let stream = Stream::default();
        stream.lock().account = account.clone();
        stream
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the buffered bytes.
    pub fn take(&self) -> Vec<Buffer> {
        let mut inner = self.lock();
        inner.end_chunk();
        inner.taken_bytes += inner.ready.bytes() as u64;
        inner.ready.take()
    }

    /// Returns the total number of bytes written to the stream.
    pub fn position(&self) -> u64 {
        let mut inner = self.lock();
        inner.end_chunk();
        inner.taken_bytes + inner.ready.bytes() as u64
    }

    /// Returns approximately how many bytes [`Stream::take`] would return.
    pub fn gathered(&self) -> usize {
        let inner = self.lock();
        inner.ready.bytes() + inner.chunk.len()
    }

    /// Returns the size of the effects that wait for a frozen or cold key. They have no position yet.
    pub(crate) fn deferred_bytes(&self) -> usize {
        let inner = self.lock();
        let frozen: usize = inner.deferred.values().map(|it| it.effects.bytes()).sum();
        frozen + inner.cold.effect_bytes()
    }

    /// Returns what writes have added so far: their effects, and the keys that had to precede them.
    pub(crate) fn caused_bytes(&self) -> u64 {
        self.lock().caused_bytes
    }

    /// Returns how much the snapshot has encoded in steps of large keys that are sent whole.
    pub(crate) fn long_bytes(&self) -> u64 {
        self.lock().long_bytes
    }

    /// Returns the number of snapshot keys written to the stream.
    pub fn keys(&self) -> u64 {
        self.lock().keys
    }

    /// Sets the memory that is available for encoding a key.
    pub(crate) fn set_room(&self, bytes: usize) {
        self.lock().room = Some(bytes);
    }

    /// Returns whether a key did not fit into memory, so that the export must fail.
    pub(crate) fn lacks_key(&self) -> bool {
        self.lock().lacks_key
    }

    /// Writes one effect on `slot` to the stream.
    pub fn effect(&self, db: u16, slot: u16, argv: &[&[u8]]) {
        let inner = &mut *self.lock();
        inner.caused_bytes += command_len(argv);
        match inner.deferred.get_mut(&slot) {
            Some(deferred) => deferred.effects.write(&inner.account, db, argv),
            None => {
                let (blocks, account) = inner.tail();
                blocks.write(account, db, argv);
            }
        }
    }

    /// Writes the engine's function libraries to the stream.
    pub(crate) fn libraries(&self, engine: &Engine) {
        for code in engine.catalog.of(Kind::Library).iter() {
            let mut argv = LIBRARY.to_vec();
            argv.extend(code.chunks(CHUNK_BYTES));
            self.lock().put(0, &argv);
        }
    }

    /// Writes the engine's search index definitions to the stream.
    pub(crate) fn definitions(&self, engine: &Engine) {
        for (db, offer) in SPREAD.iter().flat_map(|it| (it.offer)(engine)) {
            let db = format_i64(db.into());
            let mut argv = vec![OFFER[0], OFFER[1], db.as_bytes()];
            // Split the encoded definitions over several arguments, because the target limits
            // argument length (`proto-max-bulk-len`).
            argv.extend(offer.chunks(CHUNK_BYTES));
            self.lock().put(0, &argv);
        }
    }
}

/// The snapshot sink that writes a job's keys to its stream.
#[derive(Debug)]
pub struct KeySink {
    stream: Stream,
    form: KeyForm,
    codec: DumpCodec,
    flow: Arc<Flow>,
    /// The key whose chunk is partly encoded.
    long: Option<LongKey>,
}

impl KeySink {
    /// Creates a sink for `stream`. `flow` tracks how much of the stream is in flight.
    pub fn new(stream: Stream, form: KeyForm, flow: Arc<Flow>) -> KeySink {
        KeySink {
            stream,
            form,
            codec: DumpCodec::default(),
            flow,
            long: None,
        }
    }
}

/// Builds the `RESTORE` command for a key and passes it to `put`.
fn restore(
    codec: &DumpCodec,
    (key, expire_at_ms, value): (&[u8], Option<u64>, ValueRef<'_>),
    put: impl FnOnce(&[&[u8]]),
) {
    let payload = codec.encode(value);
    let expiry = i64::try_from(expire_at_ms.unwrap_or(0)).unwrap_or(i64::MAX);
    let ttl = format_i64(expiry);
    let argv: [&[u8]; 6] = [
        b"RESTORE",
        key,
        ttl.as_bytes(),
        &payload,
        b"REPLACE",
        b"ABSTTL",
    ];
    put(&argv);
}

impl SnapshotSink for KeySink {
    fn key(
        &mut self,
        db: u16,
        slot: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
    ) {
        let (interrupted, mut from) = (self.long.take(), 0);
        let long_bytes = self.stream.long_bytes();
        while let Some(next) = self.piece(db, slot, key, expire_at_ms, value, from) {
            from = next;
        }
        self.long = interrupted;
        // A write may have forced the key into the stream, which must not earn it credit.
        self.stream.lock().long_bytes = long_bytes;
    }

    fn piece(
        &mut self,
        db: u16,
        slot: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
        from: usize,
    ) -> Option<usize> {
        let inner = &mut *self.stream.lock();
        let (whole, mut next) = ((key, expire_at_ms, value), None);
        let mut long = self.long.take().filter(|_| from > 0);
        let is_rebuilt = match from {
            0 => rebuild::is_suitable(key, value),
            _ => long.is_none(),
        };
        if is_rebuilt {
            next = rebuild::step(whole, from, &self.codec, &mut |argv| {
                if inner.admits(argv.iter().map(|it| it.len()).sum()) {
                    inner.put(db, argv);
                }
            });
        } else if from == 0 {
            let bytes = value.full_bytes();
            if !inner.admits(bytes) {
                return None;
            }
            match self.form {
                KeyForm::Chunks if bytes >= LONG_BYTES_MIN => {
                    long = Some(LongKey::new(&inner.account, bytes))
                }
                KeyForm::Chunks => inner.put_key(db, key, expire_at_ms, value),
                KeyForm::Single => restore(&self.codec, whole, |argv| inner.put(db, argv)),
            }
        }
        if inner.lacks_key {
            return None;
        }
        if let Some(mut long) = long {
            let before = long.bytes();
            next = long.step(whole, from);
            inner.long_bytes += (long.bytes() - before) as u64;
            match next {
                Some(_) => self.long = Some(long),
                None => inner.put_encoded(db, long.finish()),
            }
        }
        if next.is_none() {
            inner.end_key(db, slot, key);
        }
        next
    }

    fn cold(&mut self, db: u16, slot: u16, key: &[u8], expire_at_ms: Option<u64>, cold: ColdRef) {
        let key = ColdKey {
            db,
            key: key.into(),
            cold,
        };
        self.stream.lock().cold.push(key, slot, expire_at_ms);
    }

    fn on_early(&mut self, value: ValueRef<'_>) {
        self.stream.lock().caused_bytes += value.full_bytes() as u64;
    }

    fn on_frozen(&mut self, db: u16, slot: u16, key: &[u8]) {
        let mut inner = self.stream.lock();
        inner
            .deferred
            .entry(slot)
            .or_default()
            .keys
            .push((db, key.into()));
    }

    fn is_among_effects(&self) -> bool {
        true
    }

    /// Counts the buffered bytes, plus those sent but not yet executed by the target. All running
    /// snapshots share one scan of the keyspace, so this value also slows down the others, which
    /// would otherwise queue keys here faster than the link can send them.
    fn pending_bytes(&self) -> usize {
        let cold_bytes = self.stream.lock().cold.bytes;
        cold_bytes + self.stream.gathered() + self.flow.in_flight() as usize
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }
}

/// What a batch of writes contained apart from writes to individual slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Whether one or all databases were flushed.
    pub flushed: bool,
}

/// Copies each replicated write in `effects` to the migration streams that cover its slot. `MULTI`
/// and `EXEC` are left out. They are not needed, because the target hides all imported keys until
/// the migration completes.
pub fn tap(effects: &[u8], streams: &[(&SlotSet, &Stream)]) -> Seen {
    tap_from(&mut 0, effects, streams, Table::shared())
}

/// Like [`tap`], for effects that continue with `db` selected. The effects may use renamed
/// commands, which `table` resolves. The streams always get the original names.
pub fn tap_from(
    db: &mut u16,
    effects: &[u8],
    streams: &[(&SlotSet, &Stream)],
    table: &Table,
) -> Seen {
    let limits = Limits {
        bulk_bytes_max: usize::MAX / 4,
        authenticated: true,
    };
    let mut seen = Seen::default();
    let mut parser = RequestParser::new();
    let mut at = 0;
    while let Some(rest) = effects.get(at..)
        && let Ok(Parse::Command { consumed }) = parser.parse(rest, &limits)
    {
        at += consumed;
        let name = parser.args(rest).next().unwrap_or_default();
        if name.eq_ignore_ascii_case(b"select") {
            let number = parser.args(rest).nth(1);
            let number = number.and_then(holdfast_resp::parse_i64);
            *db = number.and_then(|n| u16::try_from(n).ok()).unwrap_or(*db);
            continue;
        }
        if streams.is_empty() {
            // Without streams only flushes matter, so the command name is enough.
            seen.flushed |= table.find_logged(&[name]).is_some_and(is_flush);
            continue;
        }
        let argv: Vec<&[u8]> = parser.args(rest).collect();
        let found = table.find_logged(&argv);
        let Some(entry) = found.filter(|entry| matches!(entry.run, Run::Data(_))) else {
            continue;
        };
        let Some(key) = entry.spec.first_key(&argv).and_then(|i| argv.get(i)) else {
            seen.flushed |= is_flush(entry);
            continue;
        };
        let slot = key_slot(key);
        let own_words = table.own_words(entry.id, &argv);
        let words = own_words.as_deref().unwrap_or(&argv);
        for (_, stream) in streams.iter().filter(|(slots, _)| slots.contains(slot)) {
            stream.effect(*db, slot, words);
        }
    }
    seen
}

pub(crate) fn is_flush(entry: &Entry) -> bool {
    entry.spec.flags.has(Flags::FLUSHES)
}

/// The context in which a target executes a stream.
pub struct Target<'a> {
    /// The engine that receives the keys.
    pub engine: &'a mut Engine,
    pub rng: &'a mut Rng,
    pub fx: &'a mut Effects,
    pub(crate) memory: Allowance<'a>,
    /// Wall-clock time.
    pub now_ms: u64,
    /// Whether all consumers of the effects support values of module types.
    pub takes_modules: bool,
    /// Whether they all support the state that Redis 8 introduced.
    pub takes_redis8: bool,
}

impl Target<'_> {
    /// Loads a chunk of keys and propagates them in the form `told`, or not at all if it is `None`.
    ///
    /// # Errors
    /// Fails without loading anything if the chunk is malformed, has keys outside the job's slots,
    /// or has a value that is not supported yet or does not fit into memory.
    pub fn load(
        &mut self,
        db: u16,
        slots: &SlotSet,
        chunk: &[u8],
        told: Option<KeyForm>,
    ) -> Result<(), String> {
        let (codec, fx) = (DumpCodec::default(), &mut *self.fx);
        let mut tell = |key: &[u8], expire_at_ms: Option<u64>, value: ValueRef<'_>| {
            let key = (key, expire_at_ms, value);
            restore(&codec, key, |argv| fx.propagate(db, argv));
        };
        let show: Option<ShowKey<'_>> = match told {
            Some(KeyForm::Single) => Some(&mut tell),
            Some(KeyForm::Chunks) | None => None,
        };
        let takes_modules = self.takes_modules;
        let refuses_streams = !self.takes_redis8 && DumpCodec::may_have_stream_state(chunk);
        let refuses_boxed = LazyCell::new(|| !self.takes_redis8 && redis8::is_in_chunk(chunk));
        let judge = |slot: u16, ty: Type| match ty {
            _ if !slots.contains(slot) => {
                Err(format!("a key of slot {slot}, which is not being imported"))
            }
            Type::Boxed(_) if !takes_modules => Err(modules::NOT_YET.into()),
            Type::Boxed(_) if *refuses_boxed => Err(redis8::NOT_YET.into()),
            Type::Stream if refuses_streams => Err(redis8::NOT_YET.into()),
            _ => Ok(()),
        };
        let (now_ms, room) = (self.now_ms, || self.memory.room());
        let loaded = (self.engine).load_chunk_within(db, chunk, now_ms, &room, judge, show)?;
        if told == Some(KeyForm::Chunks) {
            self.fx.propagate(db, &[KEYS_EFFECT, chunk]);
        }
        self.fx.add_dirty(loaded);
        Ok(())
    }

    /// Executes a stream command other than `SELECT`, a chunk or definitions.
    ///
    /// # Errors
    /// Fails if the command fails or is not a write to the job's slots.
    pub fn execute(&mut self, db: u16, slots: &SlotSet, argv: &[&[u8]]) -> Result<(), String> {
        let name = argv.first().copied().unwrap_or_default();
        let shown = || String::from_utf8_lossy(name);
        let command =
            Engine::command(name).ok_or_else(|| format!("unknown command '{}'", shown()))?;
        let spec = &command.resolve(argv).spec;
        if !self.takes_modules && modules::brings_any(spec, argv) {
            return Err(modules::NOT_YET.into());
        }
        if !self.takes_redis8 && redis8::brings_any(spec, argv, self.engine.config()) {
            return Err(redis8::NOT_YET.into());
        }
        // Refuse a database beyond `databases`. The engine would create it, but no client could
        // select it, and a file containing it could not be loaded.
        let databases = i64::from(self.engine.config().databases.max(1));
        let mut is_there = true;
        if let Some(find) = spec.databases {
            find(argv, &mut |_, db| is_there &= db < databases);
        }
        if !is_there {
            return Err("no such database".into());
        }
        // Accept `MAY_REPLICATE` too, because `PFCOUNT` caches its estimate in the key.
        let changes = Flags::WRITE.and(Flags::MAY_REPLICATE);
        let mut is_outside = !spec.flags.has_any(changes);
        let mut keys = 0;
        // Ignore an error from finding the keys. If the arguments are invalid, the command itself
        // rejects them. The one valid command that causes an error here is `PFMERGE` without source
        // keys.
        let _ = spec.each_key(argv, &mut |i, _| {
            keys += 1;
            is_outside |= argv.get(i).is_none_or(|key| !slots.contains(key_slot(key)));
        });
        if is_outside || keys == 0 {
            return Err(format!("'{}' is not a write to the job's slots", shown()));
        }
        self.run(command, db, argv)
    }

    /// Applies the search index definitions that the source sent for one database. They are ignored
    /// if this shard lacks that database or does not support modules yet. `has_slots` says whether
    /// the shard already owns slots.
    ///
    /// # Errors
    /// Fails if the definitions are malformed.
    pub fn define(&mut self, (db, offer): Offer, has_slots: bool) -> Result<(), String> {
        let can_have = self.takes_modules && db < self.engine.config().databases;
        match SPREAD.first().filter(|_| can_have) {
            Some(spread) => self.run((spread.take)(has_slots), db, &[OFFER[1], &offer]),
            None => Ok(()),
        }
    }

    fn run(&mut self, command: &'static Command, db: u16, argv: &[&[u8]]) -> Result<(), String> {
        let mut reply = Vec::new();
        // Execute it like a command from a primary, because the source decides whether a key has
        // expired.
        let foreign = Foreign {
            argv,
            db,
            proto: Proto::Resp2,
            now_ms: self.now_ms,
            rng: self.rng,
            reply: ReplyWriter::new(&mut reply, 0, &self.memory),
            fx: self.fx,
        };
        match self.engine.execute_foreign(command, foreign) {
            Outcome::Done => Ok(()),
            Outcome::Failed => Err(match self.engine.take_read_failure() {
                Some(failure) => failure.to_string(),
                None => String::from_utf8_lossy(&reply).trim_end().to_string(),
            }),
            Outcome::Block(_) => Err(format!("'{}' would wait", command.spec.name)),
        }
    }
}

#[cfg(test)]
mod tests;
