//! Notifies the control loop of changes to the shard's replicated state.
//!
//! The log reports changes while it applies entries. It must never block on the control loop,
//! because the loop may itself be waiting for the log, for example at startup. Changes are
//! therefore merged into a single value of bounded size instead of being queued, and the loop takes
//! that value as a whole.

use super::waiters::Waiters;
use holdfast_ids::{NodeId, SLOTS};
use holdfast_shard::apply::AppliedRecord;
use holdfast_slot_migration::Applied;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

/// The changes accumulated since the last call to [`News::next`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Slots that have permanently left this shard, each mapped to a node of the new owner.
    pub given: BTreeMap<u16, NodeId>,
}

#[derive(Default)]
struct Inner {
    /// `None` if no notification is pending.
    changes: Mutex<Option<Changes>>,
    told: Notify,
}

/// A shared handle to the pending changes, used by the control thread's tasks.
#[derive(Clone, Default)]
pub struct News {
    inner: Arc<Inner>,
    /// Tasks that have proposed a change of slot ownership and are waiting for it to be applied.
    pub waiters: Waiters,
}

impl News {
    fn lock(&self) -> MutexGuard<'_, Option<Changes>> {
        self.inner
            .changes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports that a slot record, a log entry that changes the shard's slots, was applied.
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
        // Notify the control loop before the waiting task. That task replies to a client, and the
        // cluster bus must know of the change by then.
        self.inner.told.notify_one();
        self.waiters.on_applied(applied);
    }

    /// Reports that the whole state was replaced, by a snapshot from the leader or by a rebuild.
    pub fn replaced(&self) {
        self.lock().get_or_insert_default();
        self.inner.told.notify_one();
    }

    /// Waits for a notification and returns the changes since the last call. Cancel safe.
    pub async fn next(&self) -> Changes {
        loop {
            if let Some(changes) = self.lock().take() {
                return changes;
            }
            self.inner.told.notified().await;
        }
    }
}
