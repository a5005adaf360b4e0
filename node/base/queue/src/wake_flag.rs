//! The flag that coordinates waking a sleeping consumer.

use crate::sync::{AtomicBool, Ordering, fence};

/// Lets producers know whether the consumer is asleep and needs to be woken.
#[derive(Debug)]
pub struct WakeFlag {
    asleep: AtomicBool,
}

impl Default for WakeFlag {
    fn default() -> Self {
        WakeFlag {
            asleep: AtomicBool::new(false),
        }
    }
}

impl WakeFlag {
    /// Announces that the consumer is about to sleep. The consumer must check its queues once more
    /// after this call, and sleep only if they are empty.
    pub fn lie_down(&self) {
        // A swap instead of a store, so that it synchronizes with any earlier swap by a producer.
        self.asleep.swap(true, Ordering::AcqRel);
        fence(Ordering::SeqCst);
    }

    /// Marks the consumer as awake, after it has slept or decided not to. A producer may already
    /// have claimed the wake-up, so one spurious wake-up can follow.
    pub fn get_up(&self) {
        self.asleep.swap(false, Ordering::AcqRel);
    }

    /// Called by a producer after a push. Returns `true` if this producer has claimed the wake-up,
    /// in which case it must wake the consumer.
    #[must_use]
    pub fn must_wake(&self) -> bool {
        fence(Ordering::SeqCst);
        self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::AcqRel)
    }

    /// Returns `true` if the consumer is asleep or about to sleep. The result may be out of date
    /// immediately.
    pub fn is_asleep(&self) -> bool {
        self.asleep.load(Ordering::Relaxed)
    }
}
