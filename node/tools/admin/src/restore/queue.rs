//! The queue of batches between the file reader and the sending connections.

use super::batch::Batch;
use super::tally::{SlotBytes, Tally};
use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Interval at which waiting threads recheck the state.
const TICK: Duration = Duration::from_millis(200);

#[derive(Default)]
pub struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Batch>,
    /// Total size of all queued and in-flight batches.
    bytes: usize,
    tally: Tally,
    /// The sums of the batches' [`Tally::absent`].
    absent: SlotBytes,
    /// The reason for the current retry, if any.
    trouble: Option<String>,
    /// The fatal error that stopped the restore, if any.
    failure: Option<String>,
    is_closed: bool,
}

impl Queue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        let (state, _) = self
            .changed
            .wait_timeout(state, TICK)
            .unwrap_or_else(PoisonError::into_inner);
        state
    }

    pub fn push(&self, batch: Batch) {
        let mut state = self.state();
        state.bytes += batch.bytes;
        state.waiting.push_back(batch);
        self.changed.notify_one();
    }

    /// Updates the tally for keys that were handled without contacting the server.
    pub fn count(&self, add: impl FnOnce(&mut Tally)) {
        add(&mut self.state().tally);
    }

    /// Waits until at most `most` bytes are in flight. Calls `watch` with the progress at least
    /// once.
    ///
    /// # Errors
    /// Returns the fatal error if the restore has stopped.
    pub fn settle(
        &self,
        most: usize,
        mut watch: impl FnMut(&Tally, Option<&str>),
    ) -> Result<(), String> {
        let mut state = self.state();
        loop {
            if let Some(failure) = &state.failure {
                return Err(failure.clone());
            }
            watch(&state.tally, state.trouble.as_deref());
            if state.bytes <= most {
                return Ok(());
            }
            state = self.wait(state);
        }
    }

    /// Waits for the next batch. Returns `None` if the queue is closed and empty, or has failed.
    pub fn next(&self) -> Option<Batch> {
        let mut state = self.state();
        loop {
            if state.failure.is_some() {
                return None;
            }
            match state.waiting.pop_front() {
                Some(batch) => return Some(batch),
                None if state.is_closed => return None,
                None => state = self.wait(state),
            }
        }
    }

    /// Records the result of a finished batch of `bytes` bytes.
    pub fn settled(&self, bytes: usize, result: Result<Tally, String>) {
        let mut state = self.state();
        state.bytes -= bytes;
        match result {
            Ok(mut tally) => {
                for (slot, bytes) in tally.absent.drain(..) {
                    state.absent.add(slot, bytes);
                }
                state.tally.add(tally);
                state.trouble = None;
            }
            Err(failure) => state.failure = state.failure.take().or(Some(failure)),
        }
        self.changed.notify_all();
    }

    /// Records why a batch must be retried. Returns `false` if the restore has already failed.
    pub fn is_delayed(&self, trouble: &str) -> bool {
        let mut state = self.state();
        state.trouble = Some(trouble.to_owned());
        state.failure.is_none()
    }

    /// Stops the connections without sending the queued batches.
    pub fn abort(&self, reason: &str) {
        self.state()
            .failure
            .get_or_insert_with(|| reason.to_owned());
        self.changed.notify_all();
    }

    /// Signals that no more batches will be pushed.
    pub fn close(&self) {
        self.state().is_closed = true;
        self.changed.notify_all();
    }

    /// Returns the outcomes, and the memory of the absent keys.
    pub fn into_totals(self) -> (Tally, SlotBytes) {
        let state = self.state.into_inner();
        let state = state.unwrap_or_else(PoisonError::into_inner);
        (state.tally, state.absent)
    }
}
