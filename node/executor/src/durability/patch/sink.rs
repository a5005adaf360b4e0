//! Receives the keys of a patch, and reads the cold values among them in the background.

use holdfast_engine::derived::MemoryGauge;
use holdfast_engine::tier::{ColdKey, ColdRef, ReadError};
use holdfast_engine::{SnapshotSink, Value, ValueRef};
use holdfast_rdb::RdbSink;
use holdfast_shard::fields::AUX_UNREADABLE;
use holdfast_store::Store;
use std::any::Any;
use std::collections::VecDeque;
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

/// Limits on the values that are being read. The last one may exceed the size.
const READS_MAX: usize = 256;
const READ_BYTES_MAX: u32 = 1 << 20;

struct Deferred {
    key: ColdKey,
    expire_at_ms: Option<u64>,
    access: u32,
    read: Option<Receiver<Result<Value, ReadError>>>,
}

pub(super) struct PatchSink {
    pub rdb: RdbSink,
    access: u32,
    cold: VecDeque<Deferred>,
}

impl PatchSink {
    pub fn new(rdb: RdbSink) -> PatchSink {
        let (access, cold) = (0, VecDeque::new());
        PatchSink { rdb, access, cold }
    }

    pub fn has_cold(&self) -> bool {
        !self.cold.is_empty()
    }

    /// Writes the values that have arrived, and starts further reads. The scan must have ended.
    pub fn write_cold(&mut self, store: &mut Store) {
        while let Some(first) = self.cold.front_mut()
            && let Some(read) = &mut first.read
        {
            let ColdKey { db, key, .. } = &first.key;
            match read.try_recv() {
                Err(TryRecvError::Empty) => break,
                Ok(Ok(value)) => {
                    self.rdb.accessed(first.access);
                    (self.rdb).key(*db, 0, key, first.expire_at_ms, value.as_ref());
                }
                Ok(Err(_)) | Err(TryRecvError::Closed) => self.rdb.writer.aux(AUX_UNREADABLE, key),
            }
            self.cold.pop_front();
        }
        let mut bytes = 0;
        for Deferred { key, read, .. } in self.cold.iter_mut().take(READS_MAX) {
            read.get_or_insert_with(|| store.read(key.clone()));
            bytes += key.cold.len;
            if bytes >= READ_BYTES_MAX {
                break;
            }
        }
        store.submit();
    }
}

impl SnapshotSink for PatchSink {
    fn cold(&mut self, db: u16, _: u16, key: &[u8], expire_at_ms: Option<u64>, cold: ColdRef) {
        let key = key.into();
        self.cold.push_back(Deferred {
            key: ColdKey { db, key, cold },
            expire_at_ms,
            access: self.access,
            read: None,
        });
    }

    fn key(&mut self, db: u16, slot: u16, key: &[u8], expiry: Option<u64>, value: ValueRef<'_>) {
        self.rdb.key(db, slot, key, expiry, value);
    }

    fn piece(
        &mut self,
        db: u16,
        slot: u16,
        key: &[u8],
        expiry: Option<u64>,
        value: ValueRef<'_>,
        from: usize,
    ) -> Option<usize> {
        self.rdb.piece(db, slot, key, expiry, value, from)
    }

    fn accessed(&mut self, access: u32) {
        self.access = access;
        self.rdb.accessed(access);
    }

    fn pending_bytes(&self) -> usize {
        self.rdb.pending_bytes()
    }

    fn aside_bytes(&self) -> usize {
        self.rdb.aside_bytes()
    }

    fn limit_memory(&mut self, memory: MemoryGauge) {
        self.rdb.limit_memory(memory);
    }

    fn has_overflowed(&self) -> bool {
        self.rdb.has_overflowed()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }

    fn as_any_mut(&mut self) -> &mut dyn Any {
        self
    }
}
