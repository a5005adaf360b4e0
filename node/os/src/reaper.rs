//! A background thread that frees large values on behalf of the executor.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use holdfast_engine::{Reaper, Value};

/// Capacity of the queue to the thread. When it is full, the executor frees values itself,
/// incrementally.
const WAITING_MAX: usize = 1024;

/// A handle that sends values to the thread.
pub struct ReaperThread<G> {
    to: SyncSender<(Value, G)>,
    guard: Box<dyn Fn(&Value) -> G + Send>,
    pending: Arc<AtomicUsize>,
}

impl<G> std::fmt::Debug for ReaperThread<G> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReaperThread").finish_non_exhaustive()
    }
}

impl<G: Send + 'static> ReaperThread<G> {
    /// Starts the thread, which exits when the handle is dropped. Returns `None` if it cannot be
    /// spawned, in which case the executor frees values itself.
    ///
    /// The result of `guard` lives until its value has been freed.
    pub fn start(guard: impl Fn(&Value) -> G + Send + 'static) -> Option<Self> {
        let (to, values) = sync_channel::<(Value, G)>(WAITING_MAX);
        let pending = Arc::new(AtomicUsize::new(0));
        let left = pending.clone();
        let thread = std::thread::Builder::new().name("holdfast-free".into());
        thread
            .spawn(move || {
                for (value, _guard) in values {
                    drop(value);
                    // This thread allocates nothing, so cached blocks would only keep their pages.
                    holdfast_heap::flush_thread_cache();
                    left.fetch_sub(1, Ordering::Relaxed);
                }
            })
            .ok()?;
        Some(ReaperThread {
            to,
            guard: Box::new(guard),
            pending,
        })
    }
}

impl<G: Send> Reaper for ReaperThread<G> {
    fn take(&mut self, value: Value) -> Result<(), Value> {
        self.pending.fetch_add(1, Ordering::Relaxed);
        let guard = (self.guard)(&value);
        self.to.try_send((value, guard)).map_err(|error| {
            self.pending.fetch_sub(1, Ordering::Relaxed);
            match error {
                TrySendError::Full((value, _)) | TrySendError::Disconnected((value, _)) => value,
            }
        })
    }

    fn pending(&self) -> usize {
        self.pending.load(Ordering::Relaxed)
    }
}
