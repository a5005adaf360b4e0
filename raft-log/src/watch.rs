//! A single-producer, multi-consumer channel that retains the latest value.
//!
//! It differs from tokio's `watch` in two ways. Waiters wake in FIFO order, which keeps simulations
//! deterministic. Reads clone the value, so a reader cannot block the writer by holding a borrow.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

struct State<T> {
    value: T,
    version: u64,
    closed: bool,
    next_waiter: u64,
    waiters: VecDeque<(u64, Waker)>,
}

struct Shared<T>(Mutex<State<T>>);

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.0
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// The sending half. Dropping it closes the channel.
pub struct Sender<T>(Arc<Shared<T>>);

/// The receiving half, usable from any thread.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

/// Error returned once the sender has been dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the watched value will not change again")]
pub struct Closed;

/// Creates a channel. The initial value counts as already seen by the receiver.
pub fn channel<T: Clone>(value: T) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Shared(Mutex::new(State {
        value,
        version: 0,
        closed: false,
        next_waiter: 0,
        waiters: VecDeque::new(),
    })));
    (Sender(shared.clone()), Receiver { shared, seen: 0 })
}

impl<T: Clone> Sender<T> {
    /// Modifies the value with `change`, and wakes all waiters if it returns `true`.
    pub fn send_if(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let waiters = {
            let mut state = self.0.lock();
            if !change(&mut state.value) {
                return false;
            }
            state.version += 1;
            std::mem::take(&mut state.waiters)
        };
        for (_, waker) in waiters {
            waker.wake();
        }
        true
    }

    /// Sets the value, and wakes all waiters if it has changed.
    pub fn set(&self, value: T) -> bool
    where
        T: PartialEq,
    {
        self.send_if(|current| {
            let differs = *current != value;
            *current = value;
            differs
        })
    }

    pub fn get(&self) -> T {
        self.0.lock().value.clone()
    }

    /// Creates a receiver for which the current value counts as already seen.
    pub fn subscribe(&self) -> Receiver<T> {
        let seen = self.0.lock().version;
        Receiver {
            shared: self.0.clone(),
            seen,
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let waiters = {
            let mut state = self.0.lock();
            state.closed = true;
            std::mem::take(&mut state.waiters)
        };
        for (_, waker) in waiters {
            waker.wake();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Receiver {
            shared: self.shared.clone(),
            seen: self.seen,
        }
    }
}

impl<T: Clone> Receiver<T> {
    pub fn get(&self) -> T {
        self.shared.lock().value.clone()
    }

    /// Marks the current value as seen.
    pub(crate) fn mark_seen(&mut self) {
        self.seen = self.shared.lock().version;
    }

    /// Waits for a value that this receiver has not seen, and returns the latest one. This method
    /// is cancel safe.
    ///
    /// # Errors
    /// Returns [`Closed`] once the sender has been dropped and its last value has been seen.
    pub async fn changed(&mut self) -> Result<T, Closed> {
        let mut waiter = Waiter {
            shared: &self.shared,
            id: None,
        };
        let (value, version) = poll_fn(|cx| {
            let mut state = waiter.shared.lock();
            if state.version != self.seen {
                return Poll::Ready(Ok((state.value.clone(), state.version)));
            }
            if state.closed {
                return Poll::Ready(Err(Closed));
            }
            let queued = waiter
                .id
                .and_then(|id| state.waiters.iter_mut().find(|(other, _)| *other == id));
            match queued {
                Some((_, waker)) => waker.clone_from(cx.waker()),
                None => {
                    let id = state.next_waiter;
                    state.next_waiter += 1;
                    state.waiters.push_back((id, cx.waker().clone()));
                    waiter.id = Some(id);
                }
            }
            Poll::Pending
        })
        .await?;
        drop(waiter);
        self.seen = version;
        Ok(value)
    }

    /// Waits until the value satisfies `wanted`, starting with the current value.
    ///
    /// # Errors
    /// Returns [`Closed`] if the sender is dropped first.
    pub async fn wait_for(&mut self, mut wanted: impl FnMut(&T) -> bool) -> Result<T, Closed> {
        let (mut value, version) = {
            let state = self.shared.lock();
            (state.value.clone(), state.version)
        };
        self.seen = version;
        while !wanted(&value) {
            value = self.changed().await?;
        }
        Ok(value)
    }
}

struct Waiter<'a, T> {
    shared: &'a Shared<T>,
    id: Option<u64>,
}

impl<T> Drop for Waiter<'_, T> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.shared.lock().waiters.retain(|(other, _)| *other != id);
        }
    }
}
