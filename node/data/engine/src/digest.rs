//! Digests of keys and of the whole keyspace, compatible with Valkey's `DEBUG DIGEST`.
//!
//! Equal data yields equal digests on Holdfast and Valkey, regardless of key order and encodings.

use crate::sha1::sha1;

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
