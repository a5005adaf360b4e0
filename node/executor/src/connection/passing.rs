//! What the command path asks about a connection that has to do with other nodes.

use super::Connection;
use super::guest::{Asked, Guest};
use super::passed::{LOST, Passed};
use super::replies::Replies;
use super::side::Side;
use crate::journal::JournalPos;

impl Connection {
    pub(crate) fn passed(&self) -> Option<&Passed> {
        match self.passing.as_deref() {
            Some(Side::Client(passed)) => Some(passed),
            _ => None,
        }
    }

    pub(crate) fn passed_mut(&mut self) -> Option<&mut Passed> {
        match self.passing.as_deref_mut() {
            Some(Side::Client(passed)) => Some(passed),
            _ => None,
        }
    }

    /// The keys that it watches at another node.
    pub(crate) fn watched_elsewhere(&self) -> impl Iterator<Item = &(u16, Box<[u8]>)> {
        self.passed().into_iter().flat_map(|it| &it.watched)
    }

    /// How many keys it watches, wherever they are.
    pub(crate) fn watched_keys(&self) -> usize {
        self.transaction.watched().len() + self.passed().map_or(0, |it| it.watched.len())
    }

    /// Whether another node has a command of it that may wait for a key.
    pub(crate) fn waits_elsewhere(&self) -> bool {
        let passed = self.passed().filter(|it| it.sent > 0);
        passed.is_some_and(|it| it.queue.front().is_some_and(|it| it.blocks))
    }

    /// Whether the primary has yet to answer commands of this client.
    #[inline]
    pub fn awaits_primary(&self) -> bool {
        self.passing.is_some() && self.passed().is_some_and(Passed::awaits_answers)
    }

    /// Takes what a command has said here since `buf` was so long, if it has to wait for answers of the primary.
    pub(crate) fn hold_behind_answers(&mut self, start: usize) {
        if self.awaits_primary() && self.out.bytes_since(start) > 0 {
            let said = self.out.take_since(start);
            self.tell_behind_answers(said);
        }
    }

    /// Tells the client something behind all answers that are on their way.
    pub(crate) fn tell_behind_answers(&mut self, said: Replies) {
        if let Some(passed) = self.passed_mut() {
            passed.tell_behind(said);
        }
    }

    pub(crate) fn note_stale(&mut self, key: Option<&[u8]>) {
        if let Some(passed) = self.passed_mut() {
            passed.note_stale(key);
        }
    }

    /// This node has become the primary, and has written up to `position`. It may lack a write that
    /// the last one has not replicated.
    pub(crate) fn take_over_writes(&mut self, position: JournalPos) {
        let Some(passed) = self.passed_mut() else {
            return;
        };
        let has_written = passed.wrote.is_some();
        let is_in_doubt = passed.async_write_at.is_some();
        passed.forget_write();
        if is_in_doubt {
            self.last_write = LOST;
        } else if has_written {
            // `WAIT` asks who has that write.
            self.last_write = self.last_write.max(position);
        }
    }

    /// Whether the client has a part of an answer, in which no message may stand.
    pub(crate) fn is_within_answer(&self) -> bool {
        self.passing.is_some() && self.passed().is_some_and(Passed::is_within_reply)
    }
}

impl Connection {
    pub(crate) fn guest_mut(&mut self) -> Option<&mut Guest> {
        match self.passing.as_deref_mut() {
            Some(Side::Guest(guest)) => Some(guest),
            _ => None,
        }
    }

    /// What is asked, if it stands for a part of a command that concerns all shards.
    pub(crate) fn part(&self) -> Option<&Asked> {
        match self.passing.as_deref() {
            Some(Side::Guest(guest)) => guest.part.as_ref(),
            _ => None,
        }
    }

    /// Whether it stands for a client of another node.
    #[inline]
    pub fn is_guest(&self) -> bool {
        matches!(self.passing.as_deref(), Some(Side::Guest(_)))
    }

    /// For how long the command under way has waited at another primary, in milliseconds.
    pub(crate) fn waited_ms(&self) -> u64 {
        match self.passing.as_deref() {
            Some(Side::Guest(guest)) => guest.waited_ms,
            _ => 0,
        }
    }
}
