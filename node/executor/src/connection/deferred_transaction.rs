//! Reply assembly for a transaction whose commands are executed by the control thread.

use super::argv::OwnedArgv;
use super::output::{HeldKind, UNIT_END};
use super::replies::Replies;
use crate::journal::JournalPos;
use crate::texts::{Unserved, WRITE_LOST};
use std::collections::VecDeque;
use std::ops::Range;

/// Where [replicated settings](crate::settings) must be saved. Each includes the previous.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SavedOn {
    ThisNode,
    Quorum,
}

/// What must be confirmed before a reply can be sent. `needs` is the position in the write stream
/// that must be committed. `wrote` and `read` say whether the command wrote or read data.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Depends {
    pub(crate) needs: JournalPos,
    pub(crate) wrote: bool,
    pub(crate) read: bool,
    pub(crate) settings: Option<SavedOn>,
}

impl Depends {
    /// Merges the dependencies of `other` into `self`.
    pub(crate) fn join(&mut self, other: Depends) {
        *self = Depends {
            needs: self.needs.max(other.needs),
            wrote: self.wrote || other.wrote,
            read: self.read || other.read,
            settings: self.settings.max(other.settings),
        };
    }
}

/// A transaction whose commands the control thread executes one at a time, or a reply that waits
/// until settings are saved.
///
/// The reply is assembled here rather than in the output buffer, where pushed messages could be
/// interleaved with it.
#[derive(Debug, Default)]
pub(crate) struct InTurn {
    /// The remaining commands.
    pub(crate) queue: VecDeque<OwnedArgv>,
    /// Sequence numbers of the earlier commands in the batch last sent to the control thread. Their
    /// replies arrive before the reply that the client is waiting for.
    pub(crate) earlier: Range<u64>,
    /// The part of the transaction's reply that has been assembled so far.
    pub(crate) begun: Replies,
    pub(crate) depends: Depends,
    /// The error that replaces the reply if this node lost leadership during the transaction.
    pub(crate) lost: Option<&'static [u8]>,
    /// Whether the transaction has changed the client's database.
    pub(crate) changes_db: bool,
    /// Whether all commands have run. Later push messages may refer to their results, so they must
    /// follow the reply.
    pub(crate) has_run: bool,
    /// Push messages that must follow the reply, each with the commit that it waits for.
    pub(crate) pushes: Vec<(Replies, JournalPos, HeldKind)>,
    pub(crate) push_bytes: usize,
}

impl InTurn {
    /// Appends the reply of one command and merges its dependencies.
    pub fn add(&mut self, reply: Replies, depends: Depends) {
        self.begun.append(reply);
        self.depends.join(depends);
    }

    /// Returns whether the reply to command `seq` precedes the one that the client is waiting for.
    pub fn has_sent(&self, seq: u64) -> bool {
        self.earlier.contains(&seq)
    }

    /// Called when this node loses leadership. If the transaction has read or written data, its
    /// reply will be replaced by an error.
    ///
    /// A read fails because this node can no longer confirm that it was up to date. A write fails
    /// because it may be lost: even if the log later commits the same position, that position may
    /// hold a new leader's entries. For the same reason, messages about writes after `durable` are
    /// dropped, and invalidations stop waiting for them.
    pub fn lose_leadership(&mut self, durable: JournalPos) {
        self.pushes.retain_mut(|(_, needs, kind)| {
            let is_committed = std::mem::take(needs) <= durable;
            std::mem::replace(kind, HeldKind::Free) != HeldKind::Message || is_committed
        });
        self.lost = match self.depends {
            Depends { wrote: true, .. } => Some(WRITE_LOST),
            Depends { read: true, .. } => Some(Unserved::IN_CLUSTER.read_lost),
            _ => None,
        };
    }

    /// Appends a reply from the control thread.
    pub fn add_answer(&mut self, bytes: &[u8]) {
        self.begun.buf.extend_from_slice(bytes);
    }

    /// Replaces each occurrence of `placeholder` in the reply so far.
    pub fn replace(&mut self, placeholder: &[u8], reply: &[u8]) {
        let (begun, len, mut tails) = (&mut self.begun, placeholder.len(), Vec::new());
        while let Some(at) = begun.buf.windows(len).rposition(|it| it == placeholder) {
            tails.push(Replies::new(
                begun.buf.split_off(at + len),
                begun.blobs.split_off(at + len),
            ));
            begun.buf.truncate(at);
        }
        for tail in tails.into_iter().rev() {
            begun.buf.extend_from_slice(reply);
            begun.append(tail);
        }
    }

    /// See [`Output::settle`](super::output::Output::settle).
    pub fn settle(&mut self, behind: (JournalPos, HeldKind)) {
        for (_, needs, kind) in self.pushes.iter_mut().filter(|it| it.1 == UNIT_END) {
            (*needs, *kind) = behind;
        }
    }

    /// Returns the size of the reply so far, and of the messages that follow it.
    pub fn bytes(&self) -> usize {
        self.begun.len() + self.push_bytes
    }
}
