//! A bounded, lock-free, single-producer single-consumer queue, and a flag for waking a consumer
//! that waits on several queues.
//!
//! A queue created by [`ring()`] has one [`Producer`] and one [`Consumer`], and does not allocate
//! after creation. Pushing to a full queue returns the value, and the producer decides what to do
//! with it.
//!
//! A [`WakeFlag`] belongs to one consumer, which sleeps outside the queue (in `epoll`). While the
//! consumer is awake, a producer's check of the flag is a single load. The two sides access the
//! queue and the flag in opposite order with a full fence in between, so either the consumer sees
//! the pushed value or the producer sees that the consumer is asleep.
//!
//! Tested with loom: `cargo loom`.

mod ring;
mod wake_flag;

pub use ring::{Consumer, Producer, ring};
pub use wake_flag::WakeFlag;

#[cfg(loom)]
pub(crate) mod sync {
    pub use loom::cell::UnsafeCell;
    pub use loom::sync::Arc;
    pub use loom::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};
}

#[cfg(not(loom))]
pub(crate) mod sync {
    pub use std::sync::Arc;
    pub use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};

    /// A zero-cost wrapper with the same API as loom's `UnsafeCell`.
    #[derive(Debug)]
    pub struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

    impl<T> UnsafeCell<T> {
        pub fn new(value: T) -> Self {
            UnsafeCell(std::cell::UnsafeCell::new(value))
        }

        #[inline(always)]
        pub fn with<R>(&self, f: impl FnOnce(*const T) -> R) -> R {
            f(self.0.get())
        }

        #[inline(always)]
        pub fn with_mut<R>(&self, f: impl FnOnce(*mut T) -> R) -> R {
            f(self.0.get())
        }
    }
}
