//! Queues of clients whose commands are waiting, and of clients that can resume.

use crate::connection::ConnId;
use std::collections::VecDeque;

/// The queues of waiting and resumable clients.
#[derive(Debug, Default)]
pub(crate) struct Postponed {
    /// Clients whose commands wait for a state change. See
    /// [`Executor::retry_parked`](crate::executor::Executor::retry_parked).
    parked: Vec<ConnId>,
    /// Parked clients that are retried after those in `parked`.
    yielding: Vec<ConnId>,
    /// Clients whose commands wait for a file to finish loading.
    awaiting_load: Vec<ConnId>,
    /// Clients whose commands are due for a retry, in order.
    retrying: VecDeque<ConnId>,
    /// Clients that have received their reply and can continue with their buffered input.
    unblocked: Vec<ConnId>,
}

impl Postponed {
    pub fn park(&mut self, id: ConnId) {
        self.parked.push(id);
    }

    /// Lets the client that was just parked go last in the next retry. Otherwise a client with a
    /// long pipeline would be parked again, and so be retried, before the others every time.
    pub fn yield_to_others(&mut self) {
        self.yielding.extend(self.parked.pop());
    }

    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty() || !self.yielding.is_empty()
    }

    /// Queues all parked commands for a retry.
    pub fn retry_parked(&mut self) {
        self.retrying.extend(self.parked.drain(..));
        self.retrying.extend(self.yielding.drain(..));
    }

    pub fn await_load(&mut self, id: ConnId) {
        self.awaiting_load.push(id);
    }

    pub fn awaits_load(&self) -> bool {
        !self.awaiting_load.is_empty()
    }

    /// Ends the wait for data to load. The commands that were waiting are queued to run again.
    pub fn end_load(&mut self) {
        self.retrying.extend(self.awaiting_load.drain(..));
    }

    /// Queues one client's command for a retry.
    pub fn retry(&mut self, id: ConnId) {
        self.retrying.push_back(id);
    }

    /// Takes the next client whose command is due for a retry.
    pub fn next_retry(&mut self) -> Option<ConnId> {
        self.retrying.pop_front()
    }

    pub fn has_retries(&self) -> bool {
        !self.retrying.is_empty()
    }

    /// Queues a client to resume.
    pub fn unblock(&mut self, id: ConnId) {
        self.unblocked.push(id);
    }

    pub fn unblock_all(&mut self, ids: Vec<ConnId>) {
        self.unblocked.extend(ids);
    }

    /// Takes the next client to resume.
    pub fn next_unblocked(&mut self) -> Option<ConnId> {
        self.unblocked.pop()
    }

    pub fn has_unblocked(&self) -> bool {
        !self.unblocked.is_empty()
    }

    pub fn is_unblocked(&self, id: ConnId) -> bool {
        self.unblocked.contains(&id)
    }
}
