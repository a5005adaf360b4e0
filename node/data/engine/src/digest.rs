//! Digests of keys and of the whole keyspace, compatible with Valkey's `DEBUG DIGEST`.
//!
//! Equal data yields equal digests on Holdfast and Valkey, regardless of key order and encodings.

use crate::engine::Engine;
use crate::keyspace::entry::{Cold, Entry};
use crate::sha1::sha1;
use crate::tier::ReadFailure;

/// A digest accumulator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueDigest(pub [u8; 20]);

impl ValueDigest {
    /// Creates an empty digest.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds data in an order-independent way.
    pub fn xor(&mut self, data: &[u8]) {
        self.xor_digest(&ValueDigest(sha1(data)));
    }

    /// Adds data in an order-dependent way.
    pub fn mix(&mut self, data: &[u8]) {
        self.xor(data);
        self.0 = sha1(&self.0);
    }

    /// XORs a finished digest into this one, which is order-independent. To digest an unordered
    /// collection, `mix` the parts of each element into a separate digest, then add its bytes with
    /// [`xor`](Self::xor).
    pub fn xor_digest(&mut self, other: &ValueDigest) {
        for (a, b) in self.0.iter_mut().zip(other.0) {
            *a ^= b;
        }
    }
}

impl Engine {
    /// Returns a digest of all data that matches Valkey's `DEBUG DIGEST`. Expired keys that have
    /// not been deleted yet are included, since replicas at the same offset hold the same ones.
    ///
    /// # Errors
    ///
    /// Blocks to read each cold value, and fails if one is unreadable.
    pub fn try_digest(&self) -> Result<[u8; 20], ReadFailure> {
        let mut total = ValueDigest::new();
        for (number, db) in (0..=u16::MAX).zip(&self.dbs).filter(|(_, db)| db.len() > 0) {
            total.mix(&u32::from(number).to_be_bytes());
            for table in (0..db.tables_len()).filter_map(|slot| db.table(slot)) {
                for entry in (0..table.groups()).flat_map(|group| table.entries(group)) {
                    let mut one = ValueDigest::new();
                    one.mix(entry.key());
                    self.digest_entry(number, entry, &mut one)?;
                    total.xor(&one.0);
                }
            }
        }
        Ok(total.0)
    }

    /// Returns the digest of a key's value (`DEBUG DIGEST-VALUE`), or zeros if the key is missing.
    ///
    /// # Errors
    ///
    /// See [`try_digest`](Self::try_digest).
    pub fn try_digest_value(&self, db: u16, key: &[u8]) -> Result<[u8; 20], ReadFailure> {
        let mut one = ValueDigest::new();
        if let Some(entry) = self.entry(db, key) {
            self.digest_entry(db, entry, &mut one)?;
        }
        Ok(one.0)
    }

    /// Like [`try_digest`](Self::try_digest), but panics if it fails. For tests.
    pub fn digest(&self) -> [u8; 20] {
        self.try_digest().expect("all values are readable")
    }

    /// Like [`try_digest_value`](Self::try_digest_value), but panics if it fails. For tests.
    pub fn digest_value(&self, db: u16, key: &[u8]) -> [u8; 20] {
        self.try_digest_value(db, key)
            .expect("the value is readable")
    }

    fn digest_entry(
        &self,
        db: u16,
        entry: &Entry,
        digest: &mut ValueDigest,
    ) -> Result<(), ReadFailure> {
        digest.mix(&entry.ty().number().to_be_bytes());
        match entry.value() {
            Ok(value) => value.digest(digest),
            Err(Cold) => {
                let key = self.slabs.segments.cold_key(db, entry);
                key.read(&self.config.limits)?.as_ref().digest(digest);
            }
        }
        if entry.expiry().is_some() {
            digest.xor(b"!!expire!!");
        }
        Ok(())
    }
}
