//! openraft's watch channel, built on [`crate::watch`].
//!
//! tokio's notifies eight waiter lists on every send, and openraft sends about a dozen times per
//! log entry. It also wakes its waiters in random order, which a simulation cannot reproduce.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use openraft_rt::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft_rt::{OptionalSend, OptionalSync};

use crate::watch;

pub struct FifoWatch;

pub struct Sender<T>(Arc<Source<T>>);

/// The state that all senders share. Dropping it closes the channel.
struct Source<T> {
    /// Every other reference to it belongs to a receiver.
    value: Arc<RwLock<T>>,
    changes: watch::Sender<()>,
}

pub struct Receiver<T> {
    value: Arc<RwLock<T>>,
    changes: watch::Receiver<()>,
}

fn read<T>(value: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    value.read().unwrap_or_else(PoisonError::into_inner)
}

impl Watch for FifoWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender(Arc::new(Source {
            value: Arc::new(RwLock::new(value)),
            changes: watch::channel(()).0,
        }));
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender(self.0.clone())
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<FifoWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if Arc::strong_count(&self.0.value) == 1 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        // Announce the change under the lock, so that `borrow_and_update` marks exactly the value
        // that it returns as seen.
        let mut value = self.0.value.write().unwrap_or_else(PoisonError::into_inner);
        modify(&mut value) && self.0.changes.send_if(|()| true)
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        read(&self.0.value)
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver {
            value: self.0.value.clone(),
            changes: self.0.changes.subscribe(),
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Receiver {
            value: self.value.clone(),
            changes: self.changes.clone(),
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<FifoWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        self.changes.changed().await.map_err(|_| RecvError(()))
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        read(&self.value)
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = read(&self.value);
        self.changes.mark_seen();
        value
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn each_change_is_reported_once_until_the_last_sender_is_gone() {
        let (sender, mut receiver) = FifoWatch::channel(0);
        let changed = |it: &mut Receiver<u8>| it.changed().now_or_never().map(|it| it.is_ok());
        assert!(!sender.clone().send_if_different(0));
        assert_eq!(changed(&mut receiver), None);
        sender.send(1).unwrap();
        assert_eq!(*receiver.borrow_watched(), 1);
        assert_eq!(changed(&mut receiver.clone()), Some(true));
        assert_eq!(*receiver.borrow_and_update(), 1);
        assert_eq!(changed(&mut receiver), None);
        drop(receiver);
        assert!(sender.send(2).is_err());
        let mut receiver = sender.subscribe();
        sender.send(3).unwrap();
        drop(sender);
        assert_eq!(changed(&mut receiver), Some(true));
        assert_eq!(changed(&mut receiver), Some(false));
    }
}
