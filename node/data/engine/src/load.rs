//! Bulk loading of keys, for example from an RDB file.
//!
//! The reader collects keys in a [`LoadBatch`], optionally on a separate thread. The batch stores
//! key names and short strings in one buffer and precomputes each key's slot and hash. The engine
//! then only has to insert the keys. It prefetches table memory several keys ahead, since cache
//! misses would otherwise dominate the load time.

mod insert;

use std::sync::Arc;

use crate::evict::AccessNote;
use crate::keyspace::entry::{INLINE_MAX, NEVER};
use crate::keyspace::hash::KeyHasher;
use crate::keyspace::{Place, place};
use crate::tier::{Handle, Location};
use crate::value::{StrValue, Type, Value, ValueRef};
use holdfast_heap::Chunk;
use holdfast_resp::parse_i64;

/// Computes the slot and hash of keys for a specific engine. Can be sent to another thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placer {
    hasher: KeyHasher,
    cluster: bool,
}

/// The value of a key in a batch.
#[derive(Debug)]
enum Content {
    /// A string of this length, stored right after the key in the batch's buffer.
    Bytes(u32),
    Int(i64),
    Other(Value),
    /// The segment number is an index into [`LoadBatch::segments`].
    Cold(Location),
}

impl Content {
    fn ty(&self) -> Type {
        match self {
            Content::Bytes(_) | Content::Int(_) => Type::Str,
            Content::Other(value) => value.ty(),
            Content::Cold(location) => location.summary.ty(),
        }
    }
}

/// A key in a batch.
#[derive(Debug)]
struct LoadKey {
    hash: u64,
    at: u32,
    len: u32,
    db: u32,
    slot: u16,
    access: Option<AccessNote>,
    expire_at_ms: u64,
    content: Content,
}

/// A batch of keys to load into an engine; see the module documentation.
#[derive(Debug)]
pub struct LoadBatch {
    placer: Placer,
    bytes: Vec<u8>,
    keys: Vec<LoadKey>,
    /// The segments of the file. Sharing the list avoids updating a reference count for each key.
    segments: Option<Arc<Vec<Handle>>>,
    /// Memory that the engine takes when it needs more; see [`LoadBatch::prefault`].
    memory: Option<Chunk>,
    /// Whether the engine that last loaded this batch is large enough to use `memory`.
    wants_memory: bool,
}

/// The name and metadata of a key to load.
#[derive(Clone, Copy, Debug)]
pub struct LoadHead<'a> {
    /// The database number, which is validated on insertion.
    pub db: u32,
    pub key: &'a [u8],
    /// Unix time in milliseconds.
    pub expire_at_ms: Option<u64>,
    /// The idle time or LFU counter recorded in the file.
    pub access: Option<AccessNote>,
}

impl LoadBatch {
    /// Creates an empty batch for the engine that `placer` came from.
    pub fn new(placer: Placer) -> Self {
        LoadBatch {
            placer,
            bytes: Vec::new(),
            keys: Vec::new(),
            segments: None,
            memory: None,
            wants_memory: false,
        }
    }

    /// Attaches 1 MiB of resident memory for the engine to store keys in. This moves the cost of
    /// page faults from the inserting thread to the caller. Does nothing unless the batch is being
    /// reused in a large load.
    pub fn prefault(&mut self) {
        if self.wants_memory && self.memory.is_none() {
            self.memory = Chunk::populated();
        }
    }

    /// Returns the number of keys in the batch.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the database and name of each expired key.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = (u32, &[u8])> {
        let expired = self.keys.iter().filter(move |k| k.expire_at_ms < now_ms);
        expired.map(move |k| (k.db, self.name_of(k)))
    }

    /// Returns the database, name and expired fields of each unexpired hash that has expired
    /// fields.
    pub fn expired_fields(
        &self,
        now_ms: u64,
    ) -> impl Iterator<Item = (u32, &[u8], Vec<Box<[u8]>>)> {
        let others = self.keys.iter().filter(move |k| k.expire_at_ms >= now_ms);
        others.filter_map(move |k| {
            let Content::Other(Value::Hash(hash)) = &k.content else {
                return None;
            };
            let fields = hash.expired(now_ms);
            (!fields.is_empty()).then(|| (k.db, self.name_of(k), fields))
        })
    }

    /// Removes a collection that `test` accepts, given its name. Returns its database, name, expiry and
    /// value.
    pub fn take_if(
        &mut self,
        test: impl Fn(&[u8], ValueRef<'_>) -> bool,
    ) -> Option<(u16, Vec<u8>, Option<u64>, Value)> {
        let at = self.keys.iter().position(|it| match &it.content {
            Content::Other(value) => test(self.name_of(it), value.as_ref()),
            Content::Bytes(_) | Content::Int(_) | Content::Cold(_) => false,
        })?;
        let db = u16::try_from(self.keys[at].db).ok()?;
        let key = self.keys.remove(at);
        let name = self.name_of(&key).to_vec();
        let Content::Other(value) = key.content else {
            unreachable!("it was tested");
        };
        let expiry = (key.expire_at_ms != NEVER).then_some(key.expire_at_ms);
        Some((db, name, expiry, value))
    }

    fn name_of(&self, key: &LoadKey) -> &[u8] {
        &self.bytes[key.at as usize..(key.at + key.len) as usize]
    }

    /// Clears the batch and keeps its allocations, shrinking the buffer if a very long key enlarged
    /// it.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(KEPT_BYTES_MAX);
        self.keys.clear();
        self.segments = None;
    }

    /// Adds a key with a string value.
    #[inline]
    pub fn push_str(&mut self, head: &LoadHead<'_>, value: &[u8]) {
        let content = match parse_i64(value) {
            Some(value) => Content::Int(value),
            None if head.key.len() + value.len() > INLINE_MAX => {
                Content::Other(Value::Str(StrValue::Bytes(value.to_vec())))
            }
            None => Content::Bytes(value.len() as u32),
        };
        let is_inline = matches!(content, Content::Bytes(_));
        self.push_content(head, content);
        if is_inline {
            self.bytes.extend_from_slice(value);
        }
    }

    /// Adds a key with an integer value.
    pub fn push_int(&mut self, head: &LoadHead<'_>, value: i64) {
        self.push_content(head, Content::Int(value));
    }

    /// Sets the segments that the locations in this batch refer to.
    pub fn set_segments(&mut self, segments: Arc<Vec<Handle>>) {
        self.segments = Some(segments);
    }

    /// Adds a key with a cold value. Call [`set_segments`](Self::set_segments) before loading it.
    #[inline]
    pub fn push_cold(&mut self, head: &LoadHead<'_>, location: Location) {
        self.push_content(head, Content::Cold(location));
    }

    /// Adds a key with a value of any type.
    pub fn push(&mut self, head: &LoadHead<'_>, value: Value) {
        match value {
            Value::Str(StrValue::Int(value)) => self.push_int(head, value),
            Value::Str(StrValue::Bytes(bytes)) if bytes.len() <= INLINE_MAX => {
                self.push_str(head, &bytes);
            }
            value => self.push_content(head, Content::Other(value)),
        }
    }

    #[inline(always)]
    fn push_content(&mut self, head: &LoadHead<'_>, content: Content) {
        let Place { slot, hash } = place(self.placer.hasher, self.placer.cluster, None, head.key);
        let at = u32::try_from(self.bytes.len());
        let len = u32::try_from(head.key.len());
        let (Ok(at), Ok(len)) = (at, len) else {
            unreachable!("a batch of {} bytes", self.bytes.len());
        };
        self.keys.push(LoadKey {
            hash,
            at,
            len,
            db: head.db,
            slot,
            access: head.access,
            expire_at_ms: head.expire_at_ms.map_or(NEVER, |at| at.min(NEVER - 1)),
            content,
        });
        self.bytes.extend_from_slice(head.key);
    }
}

/// Options for loading a batch.
#[derive(Clone, Copy, Debug)]
pub struct LoadMode {
    pub now_ms: u64,
    /// Whether expired keys are loaded instead of skipped.
    pub keeps_expired: bool,
    /// Whether an existing key is replaced instead of causing an error.
    pub merge: bool,
}

/// The numbers of loaded and skipped keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadCounts {
    pub loaded: u64,
    /// Keys skipped because they had expired.
    pub expired: u64,
    /// Hashes skipped because all their fields had expired.
    pub hashes_expired: u64,
}

/// Error returned when a batch cannot be loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadError {
    /// The database number is out of range.
    Database(u32),
    /// The key already exists.
    Duplicate { db: u16, key: Vec<u8> },
}

/// Name of the effect that bulk-loads keys from another node into the selected database. Its
/// argument is an encoded chunk ([`ValueCodec::load_keys`](crate::ValueCodec::load_keys)). It
/// appears in migration streams and logs, and is not available to clients.
pub const KEYS_EFFECT: &[u8] = b"LOADKEYS";

/// Callback that receives the name, expiry and value of each loaded key.
pub type ShowKey<'a> = &'a mut dyn FnMut(&[u8], Option<u64>, ValueRef<'_>);

/// Maximum buffer capacity that a cleared batch retains.
const KEPT_BYTES_MAX: usize = 1 << 20;
