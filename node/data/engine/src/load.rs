//! Putting in what a file holds, many keys at a time.
//!
//! Whoever reads the file gathers keys in a [`LoadBatch`], on a thread of its own where that matters: their names and short strings lie in
//! one piece of memory, and where each belongs is computed there. The engine then only has to put them in, and asks
//! for the memory that it will look at some keys ahead: nearly all of the time would else be spent waiting for it.

mod insert;

use crate::evict::AccessNote;
use crate::keyspace::entry::{INLINE_MAX, NEVER};
use crate::keyspace::hash::KeyHasher;
use crate::keyspace::{Place, place};
use crate::value::{StrValue, Type, Value, ValueRef};
use holdfast_resp::parse_i64;

/// Computes where keys belong in an engine; it may be given to another thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placer {
    hasher: KeyHasher,
    cluster: bool,
}

/// What a key holds, on its way.
#[derive(Debug)]
enum Content {
    /// A string of so many bytes, which follow the key's.
    Bytes(u32),
    Int(i64),
    Other(Value),
}

impl Content {
    fn ty(&self) -> Type {
        match self {
            Content::Bytes(_) | Content::Int(_) => Type::Str,
            Content::Other(value) => value.ty(),
        }
    }
}

/// A key on its way.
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

/// Keys on their way into an engine. See the module's documentation.
#[derive(Debug)]
pub struct LoadBatch {
    placer: Placer,
    bytes: Vec<u8>,
    keys: Vec<LoadKey>,
}

/// What is known of a key beside its value.
#[derive(Clone, Copy, Debug)]
pub struct LoadHead<'a> {
    /// Its database. That there can be one of this number is found out when it is put in.
    pub db: u32,
    pub key: &'a [u8],
    /// Unix time in milliseconds.
    pub expire_at_ms: Option<u64>,
    /// What the file says of accesses to it.
    pub access: Option<AccessNote>,
}

impl LoadBatch {
    /// An empty batch of keys for the engine that the placer is of.
    pub fn new(placer: Placer) -> Self {
        LoadBatch {
            placer,
            bytes: Vec::new(),
            keys: Vec::new(),
        }
    }

    /// Number of keys in it.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether no key is in it.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Databases and names of the keys whose time has passed.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = (u32, &[u8])> {
        let expired = self.keys.iter().filter(move |k| k.expire_at_ms < now_ms);
        expired.map(move |k| (k.db, self.name_of(k)))
    }

    /// Of the other keys, the hashes with fields whose time has passed: their databases and names,
    /// and these fields.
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

    fn name_of(&self, key: &LoadKey) -> &[u8] {
        &self.bytes[key.at as usize..(key.at + key.len) as usize]
    }

    /// Takes all out and keeps the memory, unless a very long key has made it large.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(KEPT_BYTES_MAX);
        self.keys.clear();
    }

    /// Adds a key with a string.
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

    /// Adds a key with an integer.
    pub fn push_int(&mut self, head: &LoadHead<'_>, value: i64) {
        self.push_content(head, Content::Int(value));
    }

    /// Adds a key with any value.
    pub fn push(&mut self, head: &LoadHead<'_>, value: Value) {
        match value {
            Value::Str(StrValue::Int(value)) => self.push_int(head, value),
            Value::Str(StrValue::Bytes(bytes)) if bytes.len() <= INLINE_MAX => {
                self.push_str(head, &bytes);
            }
            value => self.push_content(head, Content::Other(value)),
        }
    }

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

/// How keys are put in.
#[derive(Clone, Copy, Debug)]
pub struct LoadMode {
    pub now_ms: u64,
    /// Keys whose time has passed are put in as well; otherwise they are left out.
    pub keeps_expired: bool,
    /// A key that is there already is replaced; otherwise it is an error.
    pub merge: bool,
}

/// What became of a batch's keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadCounts {
    pub loaded: u64,
    /// Left out, because their time has passed.
    pub expired: u64,
    /// Left out, because the time of all their fields has passed.
    pub hashes_expired: u64,
}

/// Why a batch cannot be put in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadError {
    /// There can be no database of this number.
    Database(u32),
    /// The key is there already.
    Duplicate { db: u16, key: Vec<u8> },
}

/// The effect that puts in many keys at once, which come from another node: this name, and a chunk
/// of them ([`ValueCodec::load_keys`](crate::ValueCodec::load_keys)). The keys are of the selected
/// database. Clients have no such command. It stands in what a migration sends, and in logs.
pub const KEYS_EFFECT: &[u8] = b"LOADKEYS";

/// Is given each key that was put in, with its expiry and its value.
pub type ShowKey<'a> = &'a mut dyn FnMut(&[u8], Option<u64>, ValueRef<'_>);

/// Memory that an emptied batch keeps for bytes.
const KEPT_BYTES_MAX: usize = 1 << 20;
