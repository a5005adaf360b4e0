//! Batches on their way from the reader to the connections.

use super::batch::Batch;
use super::tally::Tally;
use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often whoever waits looks at the state.
const TICK: Duration = Duration::from_millis(200);

#[derive(Default)]
pub struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Batch>,
    /// Bytes of all batches that are not settled.
    bytes: usize,
    tally: Tally,
    /// Why a batch is sent again.
    trouble: Option<String>,
    /// Why nothing more is sent.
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
        self.changed.notify_all();
    }

    /// Adds what was decided without asking the server.
    pub fn count(&self, add: impl FnOnce(&mut Tally)) {
        add(&mut self.state().tally);
    }

    /// Waits until no more than `most` bytes are in flight. `watch` is shown the state at least once.
    ///
    /// # Errors
    /// Why nothing more is sent.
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

    /// The next batch for a connection; `None` when there is nothing more to do.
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

    /// A batch of so many bytes is settled.
    pub fn settled(&self, bytes: usize, result: Result<Tally, String>) {
        let mut state = self.state();
        state.bytes -= bytes;
        match result {
            Ok(tally) => {
                state.tally.add(tally);
                state.trouble = None;
            }
            Err(failure) => state.failure = state.failure.take().or(Some(failure)),
        }
        self.changed.notify_all();
    }

    /// Notes why a batch has to be sent again. Whether that makes sense.
    pub fn is_delayed(&self, trouble: &str) -> bool {
        let mut state = self.state();
        state.trouble = Some(trouble.to_owned());
        state.failure.is_none()
    }

    /// Stops the connections without sending the batches that wait.
    pub fn abort(&self, reason: &str) {
        self.state()
            .failure
            .get_or_insert_with(|| reason.to_owned());
        self.changed.notify_all();
    }

    /// Nothing more comes.
    pub fn close(&self) {
        self.state().is_closed = true;
        self.changed.notify_all();
    }

    pub fn into_tally(self) -> Tally {
        let state = self.state.into_inner();
        state.unwrap_or_else(PoisonError::into_inner).tally
    }
}
