//! Sends the cold values of a migration, which are read in parallel and never enter the keyspace.
//!
//! They queue in the order of the snapshot. An effect waits behind all that were queued before it,
//! because it may use one of them.

use super::blocks::Blocks;
use super::{KeySink, Stream};
use crate::core::Core;
use holdfast_engine::tier::{ColdKey, ReadError};
use holdfast_engine::{SnapshotSink, Value};
use holdfast_store::flatten::Unreadable;
use std::collections::VecDeque;
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

/// Limits on the values that are being read or wait to be encoded. Clients' reads queue behind them.
const READS_MAX: usize = 256;
const READ_BYTES_MAX: usize = 2 << 20;

const UNREADABLE: &str = "the source cannot read a cold value: see its log";

#[derive(Debug)]
struct Queued {
    key: ColdKey,
    slot: u16,
    expire_at_ms: Option<u64>,
    /// The effects that follow this key.
    effects: Blocks,
}

impl Queued {
    fn bytes(&self) -> usize {
        size_of::<Queued>() + self.key.cold.len as usize
    }
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    keys: VecDeque<Queued>,
    /// The size of the queued keys and values.
    pub bytes: usize,
    /// The size of the effects, except for those of the last key.
    closed_bytes: usize,
}

impl Queue {
    pub fn push(&mut self, key: ColdKey, slot: u16, expire_at_ms: Option<u64>) {
        let queued = Queued {
            key,
            slot,
            expire_at_ms,
            effects: Blocks::default(),
        };
        self.bytes += queued.bytes();
        self.closed_bytes = self.effect_bytes();
        self.keys.push_back(queued);
    }

    pub fn effect_bytes(&self) -> usize {
        self.closed_bytes + self.keys.back().map_or(0, |it| it.effects.bytes())
    }

    /// Returns where effects must wait, if they must.
    pub fn tail(&mut self) -> Option<&mut Blocks> {
        self.keys.back_mut().map(|it| &mut it.effects)
    }

    fn pop(&mut self) -> Option<Blocks> {
        let first = self.keys.pop_front()?;
        self.bytes -= first.bytes();
        if !self.keys.is_empty() {
            self.closed_bytes -= first.effects.bytes();
        }
        Some(first.effects)
    }
}

impl Stream {
    /// Returns whether some values have yet to be read.
    pub(crate) fn has_cold(&self) -> bool {
        !self.lock().cold.keys.is_empty()
    }

    /// Returns whether the snapshot has queued enough values to keep the disk busy.
    pub(crate) fn is_cold_full(&self) -> bool {
        let inner = self.lock();
        inner.cold.keys.len() >= READS_MAX || inner.cold.bytes >= READ_BYTES_MAX
    }
}

/// The reads for the first keys of a stream's queue.
pub(crate) struct ColdReads {
    sink: KeySink,
    reads: VecDeque<Receiver<Result<Value, ReadError>>>,
    bytes: usize,
    has_started: bool,
    /// The first value and the start of its next piece, while it is partly encoded.
    partial: Option<(Value, usize)>,
}

impl ColdReads {
    pub fn new(sink: KeySink) -> ColdReads {
        ColdReads {
            sink,
            reads: VecDeque::new(),
            bytes: 0,
            has_started: false,
            partial: None,
        }
    }

    /// Starts as many reads as the limits allow.
    pub fn start(&mut self, core: &mut Core) -> Result<(), &'static str> {
        if !std::mem::replace(&mut self.has_started, true) {
            tracing::debug!("Migrating cold values");
        }
        let inner = &mut *self.sink.stream.lock();
        while self.reads.len() < READS_MAX
            && self.bytes < READ_BYTES_MAX
            && let Some(key) = inner
                .cold
                .keys
                .get(self.reads.len())
                .map(|it| it.key.clone())
            && inner.admits(key.cold.len as usize)
        {
            self.bytes += key.cold.len as usize;
            self.reads
                .push_back(core.tier.store_mut().ok_or(UNREADABLE)?.read(key));
        }
        Ok(())
    }

    /// Encodes the first value, or a piece of it. Returns `false` if it has not arrived.
    pub fn step(&mut self, core: &Core) -> Result<bool, &'static str> {
        let Some(read) = self.reads.front_mut() else {
            return Ok(false);
        };
        let (key, slot, expire_at_ms) = {
            let inner = self.sink.stream.lock();
            let first = &inner.cold.keys[0];
            (first.key.clone(), first.slot, first.expire_at_ms)
        };
        let (value, from) = match self.partial.take() {
            Some(partial) => partial,
            None => match read.try_recv() {
                Ok(Ok(value)) => (value, 0),
                Ok(Err(error)) => {
                    let hides = core.config.yes("hide-user-data-from-log");
                    let name: &[u8] = if hides { &[] } else { &key.key };
                    let why = Unreadable::new(key.db.into(), name, error.to_string());
                    tracing::warn!("Cannot migrate slot {slot}: {why}");
                    return Err(UNREADABLE);
                }
                Err(TryRecvError::Empty) => return Ok(false),
                Err(TryRecvError::Closed) => return Err(UNREADABLE),
            },
        };
        let next = self
            .sink
            .piece(key.db, slot, &key.key, expire_at_ms, value.as_ref(), from);
        self.partial = next.map(|next| (value, next));
        if next.is_none() {
            self.reads.pop_front();
            self.bytes -= key.cold.len as usize;
            let inner = &mut *self.sink.stream.lock();
            if let Some(effects) = inner.cold.pop().filter(|it| it.bytes() > 0) {
                inner.end_chunk();
                inner.ready.append(effects);
            }
        }
        Ok(true)
    }
}
