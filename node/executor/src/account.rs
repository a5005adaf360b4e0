//! Byte counts that buffers maintain themselves. A buffer holds a [`Charge`], which counts towards
//! an [`Account`] until it is dropped, on any thread.

use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The sum of all live charges. Clones share one counter.
#[derive(Debug, Clone, Default)]
pub struct Account(Arc<AtomicU64>);

impl Account {
    /// Returns the current total in bytes.
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    /// Adds `bytes` to the total until the returned charge is dropped.
    #[must_use]
    pub fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge::default();
        charge.set(self, bytes);
        charge
    }

    /// Charges a vector until it is dropped.
    pub fn adopt(&self, bytes: Vec<u8>) -> Buffer {
        let charge = self.charge(vector_bytes(&bytes));
        Buffer { bytes, charge }
    }

    /// Charges a buffer of `capacity` bytes until its last clone or slice is dropped.
    pub(crate) fn attach(&self, bytes: Bytes, capacity: usize) -> Bytes {
        let _charge = self.charge(holdfast_heap::block_bytes(capacity) + HANDLE_BYTES);
        Bytes::from_owner(Charged { bytes, _charge })
    }
}

/// Approximate memory of a shared buffer's reference counts and queue entries.
const HANDLE_BYTES: usize = 128;

struct Charged {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn vector_bytes(bytes: &Vec<u8>) -> usize {
    match bytes.capacity() {
        0 => 0,
        capacity => holdfast_heap::block_bytes(capacity) + size_of::<Buffer>(),
    }
}

/// A vector that charges its capacity to the account that has [adopted](Account::adopt) it.
#[derive(Debug, Default)]
pub struct Buffer {
    // Fields are dropped in order, so the memory is freed before its charge ends.
    bytes: Vec<u8>,
    charge: Charge,
}

impl Buffer {
    /// Changes the vector, and updates the charge.
    #[inline]
    pub fn edit<T>(&mut self, change: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let result = change(&mut self.bytes);
        self.charge.resize(vector_bytes(&self.bytes));
        result
    }

    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.edit(|it| it.extend_from_slice(bytes));
    }

    /// Moves the contents into a new buffer of the same account.
    #[must_use]
    pub fn take(&mut self) -> Buffer {
        let (bytes, charge) = (Vec::new(), self.charge.another(0));
        std::mem::replace(self, Buffer { bytes, charge })
    }
}

impl std::ops::Deref for Buffer {
    type Target = Vec<u8>;

    #[inline]
    fn deref(&self) -> &Vec<u8> {
        &self.bytes
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Wraps a vector that is too small to need an account.
impl From<Vec<u8>> for Buffer {
    fn from(bytes: Vec<u8>) -> Buffer {
        let charge = Charge::default();
        Buffer { bytes, charge }
    }
}

impl From<Buffer> for Bytes {
    fn from(buffer: Buffer) -> Bytes {
        Bytes::from_owner(buffer)
    }
}

/// Bytes that count towards an account until this is dropped. The default charges nothing.
#[derive(Debug, Default)]
pub struct Charge {
    account: Option<Account>,
    bytes: usize,
}

impl Charge {
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Replaces this charge with one of `bytes` to `account`.
    #[inline]
    pub fn set(&mut self, account: &Account, bytes: usize) {
        if !(self.account.as_ref()).is_some_and(|it| Arc::ptr_eq(&it.0, &account.0)) {
            self.resize(0);
            self.account = Some(account.clone());
        }
        self.resize(bytes);
    }

    /// Returns a further charge to the same account.
    #[must_use]
    pub fn another(&self, bytes: usize) -> Charge {
        (self.account.as_ref()).map_or_else(Charge::default, |it| it.charge(bytes))
    }

    /// Changes the amount. Does nothing if this charge has no account.
    #[inline]
    pub fn resize(&mut self, bytes: usize) {
        if let Some(account) = self.account.as_ref().filter(|_| bytes != self.bytes) {
            let change = (bytes as u64).wrapping_sub(self.bytes as u64);
            account.0.fetch_add(change, Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_charge_follows_the_capacity_of_its_vector() {
        let account = Account::default();
        let mut buffer = account.adopt(Vec::with_capacity(10_000));
        let sent = Bytes::from(buffer.take());
        buffer.extend_from_slice(&[0; 5000]);
        buffer.edit(Vec::clear);
        assert!((15_000..18_000).contains(&account.get()));
        drop((buffer, sent));
        assert_eq!(account.get(), 0);
    }

    #[test]
    fn a_buffer_is_charged_until_its_last_slice_is_dropped() {
        let (account, other) = (Account::default(), Account::default());
        let slice = account.attach(vec![0; 1000].into(), 1000).slice(..1);
        let mut charge = account.charge(5000);
        charge.set(&other, 7);
        assert!((1000..2000).contains(&account.get()) && other.get() == 7);
        drop((slice, charge));
        assert_eq!((account.get(), other.get()), (0, 0));
    }
}
