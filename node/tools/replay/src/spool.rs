//! A sequence of replay steps in the scratch file.
//!
//! ```text
//! | action u8 | database u16 | key count u32 | payload length u64 | key hashes | payload |
//! ```
//!
//! Integers are little-endian. A step may span blocks. The format never outlives the process.

use crate::{Error, Key, Workspace};
use holdfast_engine::{KeyHasher, ValueRef};
use holdfast_rdb::KeyChunk;

const HEADER_BYTES: usize = 15;

/// Stands for the keys with one name in all databases, so `MOVE` and `SWAPDB` need no special
/// handling. A collision only keeps two keys in the same partition.
pub(crate) type KeyHash = [u8; 8];

pub(crate) fn hash_of(key: &[u8]) -> KeyHash {
    const SEED: [u64; 2] = [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344];
    KeyHasher::new(SEED).hash(key).to_le_bytes()
}

/// What a step does with its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Stores the key in a [`KeyChunk`].
    Load,
    /// Like `Load`, for a string.
    LoadSimple,
    /// Applies an effect in RESP.
    Apply,
    /// Like `Apply`, for an effect on one key that allocates memory in proportion to its own size.
    ApplySimple,
    /// Deletes the keys of slot ranges, each encoded as its first and last slot.
    EmptySlots,
}

impl Action {
    /// Indexed by discriminant.
    const ALL: [Action; 5] = [
        Action::Load,
        Action::LoadSimple,
        Action::Apply,
        Action::ApplySimple,
        Action::EmptySlots,
    ];

    /// Returns whether several such steps can run between two checks of the memory usage.
    pub fn is_simple(self) -> bool {
        matches!(self, Action::LoadSimple | Action::ApplySimple)
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Step<'a> {
    pub action: Action,
    pub db: u16,
    /// The keys that must be replayed together. A step without keys affects all of them.
    pub keys: &'a [KeyHash],
    pub payload: &'a [u8],
}

impl<'a> Step<'a> {
    /// Returns whether this is an effect that accesses several keys.
    pub fn is_join(&self) -> bool {
        self.action == Action::Apply && self.keys.len() > 1
    }

    /// Returns the first step in `bytes` and the bytes after it, or `None` if it is incomplete.
    fn parse(bytes: &'a [u8]) -> Option<(Step<'a>, &'a [u8])> {
        let (action, rest) = bytes.split_first()?;
        let (db, rest) = rest.split_first_chunk()?;
        let (count, rest) = rest.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let keys_len = u32::from_le_bytes(*count) as usize * size_of::<KeyHash>();
        let (keys, rest) = rest.split_at_checked(keys_len)?;
        let (payload, rest) = rest.split_at_checked(u64::from_le_bytes(*len) as usize)?;
        let step = Step {
            action: Action::ALL[usize::from(*action)],
            db: u16::from_le_bytes(*db),
            keys: keys.as_chunks().0,
            payload,
        };
        Some((step, rest))
    }
}

/// Reusable buffers for the steps that store keys.
#[derive(Default)]
pub(crate) struct KeyEncoder {
    chunk: KeyChunk,
    hashes: Vec<KeyHash>,
}

impl KeyEncoder {
    pub fn step(&mut self, key: Key<'_>) -> Step<'_> {
        self.chunk.clear();
        self.chunk.push(key.name, key.expire_at_ms, key.value);
        let linked = holdfast_series::linked_keys(key.value).filter(|name| *name != key.name);
        self.hashes.clear();
        self.hashes.push(hash_of(key.name));
        self.hashes.extend(linked.map(hash_of));
        Step {
            action: match key.value {
                ValueRef::Str(_) => Action::LoadSimple,
                _ => Action::Load,
            },
            db: key.db,
            keys: &self.hashes,
            payload: self.chunk.as_bytes(),
        }
    }
}

/// Totals over the steps of a spool.
#[derive(Clone, Copy, Default)]
pub(crate) struct Totals {
    pub bytes: u64,
    pub largest_payload: usize,
    /// The size of the steps without keys, which every partition needs.
    pub shared_bytes: u64,
    /// The size of the steps that store whole keys.
    pub loaded_bytes: u64,
    /// Steps that name a key.
    pub keyed: u64,
    /// See [`Step::is_join`].
    pub joins: u64,
    /// Keys that steps name after their first.
    pub links: u64,
    pub has_several_keys: bool,
    pub empties_slots: bool,
    last_key: Option<KeyHash>,
}

impl Totals {
    fn of(step: Step<'_>) -> Totals {
        let bytes = (HEADER_BYTES + size_of_val(step.keys) + step.payload.len()) as u64;
        Totals {
            bytes,
            shared_bytes: if step.keys.is_empty() { bytes } else { 0 },
            loaded_bytes: match step.action {
                Action::Load | Action::LoadSimple => bytes,
                Action::Apply | Action::ApplySimple | Action::EmptySlots => 0,
            },
            largest_payload: step.payload.len(),
            keyed: (!step.keys.is_empty()).into(),
            joins: step.is_join().into(),
            links: step.keys.len().saturating_sub(1) as u64,
            has_several_keys: step.keys.len() > 1,
            empties_slots: step.action == Action::EmptySlots,
            last_key: step.keys.first().copied(),
        }
    }

    fn add(&mut self, other: Totals) {
        self.bytes += other.bytes;
        self.loaded_bytes += other.loaded_bytes;
        self.shared_bytes += other.shared_bytes;
        self.largest_payload = self.largest_payload.max(other.largest_payload);
        self.keyed += other.keyed;
        self.joins += other.joins;
        self.links += other.links;
        let differ = self
            .last_key
            .zip(other.last_key)
            .is_some_and(|(a, b)| a != b);
        self.has_several_keys |= other.has_several_keys || differ;
        self.empties_slots |= other.empties_slots;
        self.last_key = other.last_key.or(self.last_key);
    }
}

pub(crate) struct Spool<'w> {
    pub workspace: &'w Workspace,
    pub totals: Totals,
    /// The number and the used length of each block.
    blocks: Vec<(u32, u32)>,
    /// The bytes after the last block.
    tail: Vec<u8>,
    encoder: KeyEncoder,
}

impl<'w> Spool<'w> {
    pub fn new(workspace: &'w Workspace) -> Spool<'w> {
        Spool {
            workspace,
            totals: Totals::default(),
            blocks: Vec::new(),
            tail: Vec::new(),
            encoder: KeyEncoder::default(),
        }
    }

    pub fn push(&mut self, step: Step<'_>) -> Result<(), Error> {
        self.totals.add(Totals::of(step));
        let mut header = [step.action as u8; HEADER_BYTES];
        header[1..3].copy_from_slice(&step.db.to_le_bytes());
        header[3..7].copy_from_slice(&(step.keys.len() as u32).to_le_bytes());
        header[7..].copy_from_slice(&(step.payload.len() as u64).to_le_bytes());
        self.write(&header)?;
        self.write(step.keys.as_flattened())?;
        self.write(step.payload)
    }

    /// Adds a step that stores `key`, replacing any earlier value.
    pub fn push_key(&mut self, key: Key<'_>) -> Result<(), Error> {
        let mut encoder = std::mem::take(&mut self.encoder);
        self.push(encoder.step(key))?;
        self.encoder = encoder;
        Ok(())
    }

    /// Moves all steps of `other` to the end of this spool, without copying them.
    pub fn append(&mut self, mut other: Spool<'w>) -> Result<(), Error> {
        self.write_tail()?;
        other.write_tail()?;
        self.blocks.append(&mut other.blocks);
        self.totals.add(other.totals);
        Ok(())
    }

    fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        let block_bytes = self.workspace.block_bytes;
        self.tail.reserve_exact(block_bytes - self.tail.len());
        while let Some((head, rest)) = bytes.split_at_checked(block_bytes - self.tail.len()) {
            self.tail.extend_from_slice(head);
            self.write_tail()?;
            bytes = rest;
        }
        self.tail.extend_from_slice(bytes);
        Ok(())
    }

    fn write_tail(&mut self) -> Result<(), Error> {
        if !self.tail.is_empty() {
            let block = self.workspace.write(&self.tail).map_err(Error::Scratch)?;
            self.blocks.push((block, self.tail.len() as u32));
            self.tail.clear();
        }
        Ok(())
    }

    /// Writes and frees the buffers, so that a waiting spool occupies no memory.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.write_tail()?;
        (self.tail, self.encoder) = Default::default();
        Ok(())
    }

    /// Visits the steps in order until `each` returns `false`. Returns whether it never did.
    pub fn scan(
        &mut self,
        each: impl FnMut(Step<'_>) -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        self.flush()?;
        self.read(&self.blocks, false, each)
    }

    /// Like [`Spool::scan`], but concatenates the payloads of consecutive simple steps, so that the
    /// engine can prefetch their keys. `each` receives the action, the database and the payload.
    pub fn scan_batches(
        &mut self,
        mut each: impl FnMut(Action, u16, &[u8]) -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        let bytes_max = self.workspace.block_bytes / 4;
        let (mut action, mut db, mut batch) = (Action::ApplySimple, 0, Vec::new());
        let is_complete = self.scan(|step| {
            let fits = (step.action, step.db) == (action, db)
                && batch.len() + step.payload.len() <= bytes_max;
            if !fits && !batch.is_empty() {
                if !each(action, db, &batch)? {
                    return Ok(false);
                }
                batch.clear();
            }
            (action, db) = (step.action, step.db);
            if !action.is_simple() || step.payload.len() > bytes_max {
                return each(action, db, step.payload);
            }
            batch.extend_from_slice(step.payload);
            Ok(true)
        })?;
        Ok(is_complete && (batch.is_empty() || each(action, db, &batch)?))
    }

    /// Visits all steps. Their blocks are released on the way, so a copy needs no additional space.
    pub fn drain(
        mut self,
        mut each: impl FnMut(Step<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.flush()?;
        let blocks = std::mem::take(&mut self.blocks);
        self.read(&blocks, true, |step| each(step).map(|()| true))?;
        Ok(())
    }

    fn read(
        &self,
        blocks: &[(u32, u32)],
        releases: bool,
        mut each: impl FnMut(Step<'_>) -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        let mut buffer = Vec::new();
        for &(block, len) in blocks {
            let start = buffer.len();
            buffer.resize(start + len as usize, 0);
            let read = self.workspace.read(block, &mut buffer[start..]);
            read.map_err(Error::Scratch)?;
            if releases {
                self.workspace.release(block);
            }
            let mut unread = &buffer[..];
            while let Some((step, rest)) = Step::parse(unread) {
                if !each(step)? {
                    return Ok(false);
                }
                unread = rest;
            }
            let consumed = buffer.len() - unread.len();
            if consumed > 0 {
                buffer.drain(..consumed);
                buffer.shrink_to(4 * self.workspace.block_bytes);
            }
        }
        assert!(buffer.is_empty(), "a spool ends within a step");
        Ok(true)
    }
}

impl Drop for Spool<'_> {
    fn drop(&mut self) {
        for (block, _) in &self.blocks {
            self.workspace.release(*block);
        }
    }
}
