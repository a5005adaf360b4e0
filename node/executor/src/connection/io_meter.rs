//! Charges the buffers that I/O threads hold, and limits the large commands that they read without
//! asking the executor.

use super::load::SMALL_BYTES;
use crate::account::{Account, Charge};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// Smaller changes are not charged, so that small commands do not write to shared counters.
const STEP_BYTES: usize = 1024;
/// The most that one command reserves, so that a huge one leaves room for others.
const RESERVED_BYTES_MAX: usize = 8 << 20;

/// The accounts that the executor shares with its I/O threads.
#[derive(Debug, Clone)]
pub struct IoAccounts {
    /// The memory of all clients and forwarding links.
    pub(crate) buffers: Account,
    /// The bytes reserved for large commands that have not reached the executor yet.
    arriving: Account,
    arriving_max: Arc<AtomicU64>,
    read_max: Arc<AtomicUsize>,
}

/// Every command is admitted until the executor sets a limit.
impl Default for IoAccounts {
    fn default() -> Self {
        IoAccounts {
            buffers: Account::default(),
            arriving: Account::default(),
            arriving_max: Arc::new(u64::MAX.into()),
            read_max: Arc::new(usize::MAX.into()),
        }
    }
}

impl IoAccounts {
    /// Charges a buffer of `bytes` while it is queued for an I/O thread. Small ones are ignored.
    #[inline]
    pub(crate) fn in_transit(&self, bytes: usize) -> Option<Charge> {
        (bytes >= SMALL_BYTES).then(|| self.buffers.charge(bytes))
    }

    pub(crate) fn set_limits(&self, arriving_bytes: u64, read_bytes: usize) {
        self.arriving_max.store(arriving_bytes, Relaxed);
        self.read_max.store(read_bytes, Relaxed);
    }
}

/// The charges of one connection on an I/O thread.
#[derive(Debug, Default)]
pub struct IoMeter {
    accounts: IoAccounts,
    buffers: Charge,
    arriving: Charge,
}

impl IoMeter {
    pub fn new(accounts: IoAccounts) -> IoMeter {
        IoMeter {
            accounts,
            buffers: Charge::default(),
            arriving: Charge::default(),
        }
    }

    /// Returns how much the thread should read at once, given its usual amount.
    #[inline]
    pub fn read_bytes(&self, usual: usize) -> usize {
        usual.min(self.accounts.read_max.load(Relaxed))
    }

    /// Records the memory of the connection's buffers.
    #[inline]
    pub fn set_buffers(&mut self, bytes: usize) {
        if bytes.abs_diff(self.buffers.bytes()) >= STEP_BYTES {
            self.buffers.set(&self.accounts.buffers, bytes);
        }
    }

    /// Charges in advance the memory that the next read of a large command may allocate. `gathered`
    /// is the size of the part that has arrived. Without this charge, the executor could count the
    /// new memory as data and evict keys before [`IoMeter::set_buffers`] reports it.
    #[inline]
    pub fn charge_ahead(&self, gathered: usize) -> Option<Charge> {
        // One read grows the buffer to at most four times its length, or to the command's size.
        let arriving = self.arriving.bytes();
        (arriving > 0).then(|| self.accounts.buffers.charge(4 * gathered + arriving))
    }

    /// Returns whether the thread may read the rest of a command of at least `bytes`. If not, it
    /// must pass the input to the executor, which queues the command for admission.
    pub fn admits(&mut self, bytes: usize) -> bool {
        if bytes < self.read_bytes(SMALL_BYTES) {
            return true;
        }
        let all = &self.accounts;
        let admits =
            self.arriving.bytes() > 0 || all.arriving.get() < all.arriving_max.load(Relaxed);
        if admits {
            (self.arriving).set(&all.arriving, bytes.min(RESERVED_BYTES_MAX));
        }
        admits
    }

    /// Returns the charges that accompany `bytes` of input to the executor: one for its memory, and
    /// the command's reservation.
    #[inline]
    pub fn pass_on(&mut self, bytes: usize) -> Option<[Charge; 2]> {
        (bytes > 0 || self.arriving.bytes() > 0).then(|| {
            let arriving = std::mem::take(&mut self.arriving);
            [self.accounts.buffers.charge(bytes), arriving]
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise idle connections would keep their reservations, and use up those of all others.
    #[test]
    fn a_reservation_ends_when_its_command_reaches_the_executor() {
        // No bytes are passed on if the command fits into the buffer that its batch keeps.
        for passed in [0, 1 << 20] {
            let accounts = IoAccounts::default();
            accounts.set_limits(SMALL_BYTES as u64, usize::MAX);
            let [mut first, mut second] = [(); 2].map(|()| IoMeter::new(accounts.clone()));
            assert!(first.admits(SMALL_BYTES));
            let charges = first.pass_on(passed);
            assert!(!second.admits(SMALL_BYTES));
            drop(charges);
            assert!(second.admits(SMALL_BYTES), "{passed}");
        }
    }
}
