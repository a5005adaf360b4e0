//! Clients whose commands have to wait, and those that may go on in the next turn.

use crate::connection::ConnId;
use std::collections::VecDeque;

/// See the module's description.
#[derive(Debug, Default)]
pub(crate) struct Postponed {
    /// Their commands wait until something has changed: see [`Executor::retry_parked`](crate::executor::Executor::retry_parked).
    parked: Vec<ConnId>,
    /// Theirs wait until a file is loaded.
    awaiting_load: Vec<ConnId>,
    /// Their commands are tried again, in this order.
    retrying: VecDeque<ConnId>,
    /// They have their answer, and what they have sent behind that command is next.
    unblocked: Vec<ConnId>,
}

impl Postponed {
    pub fn park(&mut self, id: ConnId) {
        self.parked.push(id);
    }

    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    /// All parked commands are to be tried again.
    pub fn retry_parked(&mut self) {
        self.retrying.extend(self.parked.drain(..));
    }

    pub fn await_load(&mut self, id: ConnId) {
        self.awaiting_load.push(id);
    }

    pub fn awaits_load(&self) -> bool {
        !self.awaiting_load.is_empty()
    }

    /// The commands that have waited for a load are to be tried again.
    pub fn end_load(&mut self) {
        self.retrying.extend(self.awaiting_load.drain(..));
    }

    /// The command of this client is to be tried again.
    pub fn retry(&mut self, id: ConnId) {
        self.retrying.push_back(id);
    }

    /// Whose command is to be tried now.
    pub fn next_retry(&mut self) -> Option<ConnId> {
        self.retrying.pop_front()
    }

    pub fn has_retries(&self) -> bool {
        !self.retrying.is_empty()
    }

    /// This client may go on.
    pub fn unblock(&mut self, id: ConnId) {
        self.unblocked.push(id);
    }

    pub fn unblock_all(&mut self, ids: Vec<ConnId>) {
        self.unblocked.extend(ids);
    }

    /// Who goes on now.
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
