//! The interface to the serialization of values, which another crate implements.

use crate::load::LoadBatch;
use crate::value::{Value, ValueRef};

/// Converts values to and from `DUMP` payloads. Implemented by `holdfast-rdb`.
pub trait ValueCodec: Send {
    /// Serializes a value into a payload with version and checksum.
    fn dump(&self, value: ValueRef<'_>) -> Vec<u8>;

    /// Deserializes a payload.
    ///
    /// # Errors
    ///
    /// Fails if the version or checksum is wrong or the content is malformed.
    fn load(&self, payload: &[u8]) -> Result<Value, BadPayload>;

    /// Like [`load`](Self::load), but allocates no more than `room` reports at the time.
    ///
    /// # Errors
    ///
    /// Also fails if the value does not fit.
    fn load_within(&self, payload: &[u8], _room: &dyn Fn() -> usize) -> Result<Value, BadPayload> {
        self.load(payload)
    }

    /// Deserializes a payload that another node has already accepted, ignoring this node's
    /// configured limits.
    ///
    /// # Errors
    ///
    /// Fails only if the value does not fit into `room`, or if every node of this version would
    /// consider the content malformed.
    fn load_applied(&self, payload: &[u8], room: &dyn Fn() -> usize) -> Result<Value, BadPayload> {
        self.load_within(payload, room)
    }

    /// Returns whether a valid payload has an encoding that replicas may not know.
    fn needs_rewrite(&self, _payload: &[u8]) -> bool {
        false
    }

    /// Decodes a chunk of keys that another node encoded in a codec-specific format, and adds them
    /// to the batch for the given database.
    ///
    /// # Errors
    ///
    /// Fails if the chunk is malformed or does not fit into `room`, or if the codec does not support
    /// chunks. The batch may then contain some of the keys.
    fn load_keys(
        &self,
        _db: u32,
        _chunk: &[u8],
        _batch: &mut LoadBatch,
        _room: &dyn Fn() -> usize,
    ) -> Result<(), BadPayload> {
        Err(BadPayload::Malformed(
            "this codec cannot load key chunks".into(),
        ))
    }
}

/// Error returned for an invalid `DUMP` payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BadPayload {
    /// The version or checksum is wrong.
    VersionOrChecksum,
    /// The content is malformed or has an unknown type.
    Malformed(String),
    /// The decompressed value does not fit into memory.
    NoMemory,
}
