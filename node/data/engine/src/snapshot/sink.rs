//! The interface through which a snapshot delivers its keys.

use std::any::Any;

use crate::derived::MemoryGauge;
use crate::tier::ColdRef;
use crate::value::ValueRef;

/// Receives the keys of a snapshot.
pub trait SnapshotSink: Send {
    /// Receives a key with its value as of the snapshot's start. Each key is passed exactly once,
    /// in no particular order. In a standalone engine, `slot` is 0.
    fn key(
        &mut self,
        db: u16,
        slot: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
    );

    /// Like [`key`](Self::key), for a value in a segment.
    fn cold(&mut self, db: u16, slot: u16, key: &[u8], expire_at_ms: Option<u64>, cold: ColdRef);

    /// Returns whether cached values in durable segments should also be passed as cold.
    fn takes_locations(&self) -> bool {
        false
    }

    /// Receives one chunk of a large value. `from` is 0 at first and then the result of the
    /// previous call, until that is `None`.
    ///
    /// Other complete keys may arrive between two chunks. The default implementation takes the
    /// whole value at once. The value may be a frozen copy, which supports iteration but no lookups.
    fn piece(
        &mut self,
        db: u16,
        slot: u16,
        key: &[u8],
        expire_at_ms: Option<u64>,
        value: ValueRef<'_>,
        from: usize,
    ) -> Option<usize> {
        debug_assert_eq!(from, 0);
        self.key(db, slot, key, expire_at_ms, value);
        None
    }

    /// Announces a value that is passed at once because a command uses it, regardless of backpressure.
    fn on_early(&mut self, _value: ValueRef<'_>) {}

    /// Announces that commands will use a key before its last chunk has been passed. A sink that
    /// [is among effects](Self::is_among_effects) must hold their effects back until then.
    fn on_frozen(&mut self, _db: u16, _slot: u16, _key: &[u8]) {}

    /// Returns whether the consumer receives command effects interleaved with the keys. If so, any
    /// key that a write command reads must be sent before that command's effects, because a replica
    /// re-executes commands such as `ZUNIONSTORE` on its own data.
    fn is_among_effects(&self) -> bool {
        false
    }

    /// Returns whether the output goes to this node's disk, and not to a peer that may be slow.
    fn is_for_disk(&self) -> bool {
        false
    }

    /// Receives the access data of the next key, which [`Eviction::note`](crate::Eviction::note)
    /// decodes.
    fn accessed(&mut self, _access: u32) {}

    /// Returns the bytes buffered in the sink, so that the caller can apply backpressure.
    fn pending_bytes(&self) -> usize;

    /// Returns the buffered bytes that cannot be drained until the rest of a large value arrives.
    /// Only further snapshot steps deliver that rest, so these bytes must not cause backpressure.
    fn aside_bytes(&self) -> usize {
        0
    }

    /// Receives the gauge that limits the sink's buffers, before the first key.
    fn limit_memory(&mut self, _memory: MemoryGauge) {}

    /// Returns whether the sink has dropped data for lack of memory, which ends its snapshot.
    fn has_overflowed(&self) -> bool {
        false
    }

    /// Returns whether the data was dropped because a cold value was unreadable instead.
    fn has_failed_read(&self) -> bool {
        false
    }

    /// Allows downcasting to the concrete sink after
    /// [`Engine::snapshot_finish`](crate::Engine::snapshot_finish).
    fn into_any(self: Box<Self>) -> Box<dyn Any>;

    /// Allows downcasting to the concrete sink while the snapshot runs.
    fn as_any_mut(&mut self) -> &mut dyn Any;
}
