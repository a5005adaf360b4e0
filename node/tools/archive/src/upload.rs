//! Stores a snapshot of any size with bounded memory.

use crate::store::{Parts, Store};
use crate::{Error, Object};
use xxhash_rust::xxh3::Xxh3;

/// S3 requires parts of at least 5 MiB, and some services require them to have equal sizes.
const PART_BYTES_MIN: u64 = 8 << 20;
/// S3 accepts 10,000 parts. The rest is a margin for a size that was only estimated.
const PARTS_PLANNED_MAX: u64 = 9000;

/// An object that appears only if [`Upload::finish`] is called. After an error, it must be dropped.
pub struct Upload<'a> {
    store: &'a Store,
    name: String,
    bytes: u64,
    hash: Box<Xxh3>,
    part_bytes: usize,
    buffer: Vec<u8>,
    /// `None` until the first part is full.
    parts: Option<Parts>,
}

impl<'a> Upload<'a> {
    pub(crate) fn new(store: &'a Store, name: String, expected_bytes: u64) -> Upload<'a> {
        Upload {
            store,
            name,
            bytes: 0,
            hash: Box::default(),
            part_bytes: PART_BYTES_MIN.max(expected_bytes / PARTS_PLANNED_MAX) as usize,
            buffer: Vec::new(),
            parts: None,
        }
    }

    /// # Errors
    /// The storage fails.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            if self.buffer.len() == self.part_bytes {
                self.send_part()?;
            }
            let room = self.part_bytes - self.buffer.len();
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.buffer.reserve_exact(room);
            self.buffer.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    fn send_part(&mut self) -> Result<(), Error> {
        let parts = match &mut self.parts {
            Some(parts) => parts,
            none => none.insert(self.store.start_upload(&self.name)?),
        };
        self.store
            .put_part(&self.name, parts, std::mem::take(&mut self.buffer))
    }

    /// # Errors
    /// The storage fails.
    pub fn finish(mut self) -> Result<Object, Error> {
        let last = std::mem::take(&mut self.buffer);
        if let Some(parts) = &mut self.parts {
            self.store.put_part(&self.name, parts, last)?;
            self.store.complete(&self.name, parts)?;
            self.parts = None;
        } else {
            self.store.put(&self.name, last)?;
        }
        Ok(Object {
            name: self.name.clone(),
            bytes: self.bytes,
            xxh3: self.hash.digest(),
        })
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Some(parts) = self.parts.take() {
            self.store.abort(&self.name, parts);
        }
    }
}
