//! Accounts for the memory of the log's readers, from the read until the reply is written.
//!
//! A read starts only while its [`Pool`] has room, and then takes what it needs without waiting
//! again. Reads therefore cannot deadlock, and a record of any size can be read.

use crate::account::{self, Account};
use crate::connection::ConnId;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use tokio::sync::Semaphore;

/// No read starts while its pool holds this much.
const POOL_BYTES: usize = 32 << 20;
/// While others wait for its memory, a client must receive [`PACE_BYTES`] within this time.
const PACE_MS: u64 = 2000;
const PACE_BYTES: usize = 1 << 20;
/// The least that an unsent reply is charged, which limits their number.
const REPLY_BYTES_MIN: usize = 4 << 10;

#[derive(Debug)]
pub struct Pool {
    /// Limits the concurrent reads, and starts them in order of arrival.
    pub permits: Semaphore,
    bytes: AtomicUsize,
    /// The node's account for memory that is not data.
    account: Account,
    /// Each starved read holds a clone.
    starved: Arc<()>,
}

impl Pool {
    fn new(reads: usize, account: &Account) -> Arc<Pool> {
        Arc::new(Pool {
            permits: Semaphore::new(reads),
            bytes: AtomicUsize::default(),
            account: account.clone(),
            starved: Arc::default(),
        })
    }

    pub fn is_full(&self) -> bool {
        self.bytes.load(Relaxed) >= POOL_BYTES
    }

    /// Makes the executor reclaim memory from slow readers, until the guard is dropped.
    #[must_use]
    pub fn starve(&self) -> Arc<()> {
        self.starved.clone()
    }

    #[must_use]
    pub fn charge(self: &Arc<Pool>, bytes: usize) -> Charge {
        let mut charge = Charge {
            pool: self.clone(),
            bytes: 0,
            memory: self.account.charge(0),
        };
        charge.set(bytes);
        charge
    }
}

/// Bytes that count towards a pool until this is dropped.
#[derive(Debug)]
pub struct Charge {
    pool: Arc<Pool>,
    bytes: usize,
    memory: account::Charge,
}

impl Charge {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn set(&mut self, bytes: usize) {
        self.pool
            .bytes
            .fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
        // The margin covers the allocator's size classes.
        self.memory.resize(bytes + bytes / 4);
    }

    /// Returns a further charge to the same pool.
    #[must_use]
    pub fn another(&self, bytes: usize) -> Charge {
        self.pool.charge(bytes)
    }

    pub(crate) fn starves_others(&self) -> bool {
        Arc::strong_count(&self.pool.starved) > 1
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The pools of one kind of reader. They are separate so that large reads do not delay small ones.
#[derive(Clone, Debug)]
pub struct Pools {
    /// For entries that are only read to validate a position.
    pub lookups: Arc<Pool>,
    pub ordinary: Arc<Pool>,
    /// For batches with a write that was logged in parts.
    pub large: Arc<Pool>,
}

impl Pools {
    fn new(account: &Account) -> Pools {
        Pools {
            lookups: Pool::new(2, account),
            ordinary: Pool::new(4, account),
            large: Pool::new(1, account),
        }
    }
}

#[cfg(test)]
impl Default for Pools {
    fn default() -> Pools {
        Pools::new(&Account::default())
    }
}

/// A reply in a client's output.
#[derive(Debug)]
struct Unsent {
    conn: ConnId,
    bytes: Weak<Vec<u8>>,
    charge: Charge,
    /// When the client last made progress, and the peak of its pending output since.
    progress: (u64, usize),
}

/// The executor's side of the accounting.
#[derive(Debug)]
pub(crate) struct ReaderMemory {
    /// For the change stream.
    pub stream: Pools,
    /// For `HOLDFAST LOG`, so that stream readers cannot delay a backup.
    pub archive: Pools,
    unsent: Vec<Unsent>,
}

impl ReaderMemory {
    pub fn new(account: &Account) -> ReaderMemory {
        ReaderMemory {
            stream: Pools::new(account),
            archive: Pools::new(account),
            unsent: Vec::new(),
        }
    }

    /// Keeps a reply charged for as long as the returned reference lives.
    pub fn track(
        &mut self,
        conn: ConnId,
        bytes: Vec<u8>,
        mut charge: Charge,
        now_ms: u64,
    ) -> Arc<Vec<u8>> {
        charge.set(bytes.capacity().max(REPLY_BYTES_MIN));
        let shared = Arc::new(bytes);
        self.unsent.push(Unsent {
            conn,
            bytes: Arc::downgrade(&shared),
            charge,
            progress: (now_ms, 0),
        });
        shared
    }

    pub fn release_sent(&mut self) {
        self.unsent.retain(|it| it.bytes.strong_count() > 0);
    }

    /// Returns the clients that starve other readers by not receiving their replies.
    pub fn stalled(
        &mut self,
        now_ms: u64,
        pending_bytes: impl Fn(ConnId) -> Option<usize>,
    ) -> Vec<ConnId> {
        self.release_sent();
        let mut stalled = Vec::new();
        for reply in &mut self.unsent {
            let Some(pending) = pending_bytes(reply.conn) else {
                continue;
            };
            let (since_ms, peak) = reply.progress;
            reply.progress = match pending + PACE_BYTES <= peak {
                true => (now_ms, pending),
                false => (since_ms, peak.max(pending)),
            };
            if now_ms >= reply.progress.0 + PACE_MS && reply.charge.starves_others() {
                stalled.push(reply.conn);
            }
        }
        stalled.sort_unstable();
        stalled.dedup();
        stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_charge_counts_for_the_node_with_a_margin_of_a_quarter() {
        let account = Account::default();
        let mut charge = Pools::new(&account).ordinary.charge(4000);
        assert_eq!((charge.bytes(), account.get()), (4000, 5000));
        charge.set(400);
        assert_eq!((charge.bytes(), account.get()), (400, 500));
    }

    #[test]
    fn only_a_slow_client_that_starves_others_is_stalled() {
        let account = Account::default();
        let (mut memory, id) = (ReaderMemory::new(&account), ConnId::SCRIPT);
        let pools = memory.stream.clone();
        let reply = memory.track(id, vec![0; 100], pools.large.charge(0), 0);
        let _other = pools.ordinary.starve();
        assert_eq!(memory.stalled(PACE_MS, |_| Some(2 * PACE_BYTES)), []);
        let _same = pools.large.starve();
        assert_eq!(memory.stalled(2 * PACE_MS, |_| Some(PACE_BYTES)), []);
        assert_eq!(memory.stalled(3 * PACE_MS, |_| Some(PACE_BYTES - 1)), [id]);
        assert!(account.get() > 0);
        drop(reply);
        memory.release_sent();
        assert_eq!(account.get(), 0);
    }
}
