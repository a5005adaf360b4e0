//! What the control loop has yet to hear of the shard's replicated state.
//!
//! The log tells it while it applies entries, and must never wait for the loop: the loop may itself
//! wait for the log, as it does at a start. So this is no queue. What was told is merged into a value
//! of bounded size, and the loop takes all of it at once.

use super::waiters::Waiters;
use holdfast_ids::{NodeId, SLOTS};
use holdfast_shard::apply::AppliedRecord;
use holdfast_slot_migration::Applied;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// Everything told since the last look.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Slots that left this shard for good, and a node of the shard that has them.
    pub given: BTreeMap<u16, NodeId>,
}

#[derive(Default)]
struct Inner {
    /// `None`: nothing was told.
    changes: Mutex<Option<Changes>>,
    told: Notify,
}

/// A handle; clones are the same. Used by the tasks of the control thread.
#[derive(Clone, Default)]
pub struct News {
    inner: Arc<Inner>,
    /// Whoever waits for the outcome of a record hears it here.
    pub waiters: Waiters,
}

impl News {
    fn lock(&self) -> MutexGuard<'_, Option<Changes>> {
        self.inner
            .changes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// A slot record was applied.
    pub fn record(&self, applied: &AppliedRecord) {
        {
            let mut changes = self.lock();
            let changes = changes.get_or_insert_default();
            match &applied.outcome {
                Ok(Applied::Forgotten(_, given)) => {
                    let each = given.slots.iter().map(|slot| (slot, given.target_node));
                    changes.given.extend(each);
                }
                Ok(Applied::Adopted(_, slots) | Applied::Assigned(slots)) => {
                    changes.given.retain(|slot, _| !slots.contains(*slot));
                }
                Ok(_) | Err(_) => {}
            }
            debug_assert!(changes.given.len() <= usize::from(SLOTS));
        }
        // First the loop: an outcome must not be answered before the bus knows of it.
        self.inner.told.notify_one();
        self.waiters.on_applied(applied);
    }

    /// The whole state was replaced, by a leader's snapshot or a rebuild.
    pub fn replaced(&self) {
        self.lock().get_or_insert_default();
        self.inner.told.notify_one();
    }

    /// What was told since the last call; waits until there is something. May be dropped and called
    /// again without loss.
    pub async fn next(&self) -> Changes {
        loop {
            if let Some(changes) = self.lock().take() {
                return changes;
            }
            self.inner.told.notified().await;
        }
    }
}
