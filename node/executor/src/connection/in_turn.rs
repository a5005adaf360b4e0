//! The reply of a transaction whose commands the control thread answers.

use super::choices::OwnedArgv;
use super::replies::Replies;
use crate::journal::JournalPos;
use crate::texts::{Unserved, WRITE_LOST};
use std::collections::VecDeque;
use std::ops::Range;

/// What a reply depends on.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Depends {
    pub(crate) needs: JournalPos,
    pub(crate) wrote: bool,
    pub(crate) read: bool,
}

impl Depends {
    /// What depends on both.
    pub(crate) fn join(&mut self, other: Depends) {
        *self = Depends {
            needs: self.needs.max(other.needs),
            wrote: self.wrote || other.wrote,
            read: self.read || other.read,
        };
    }
}

/// A transaction whose commands the control thread answers, one after the other. Its reply is put
/// together here: what others tell the client meanwhile would come in the midst of it.
#[derive(Debug)]
pub(crate) struct InTurn {
    /// What is left of it.
    pub(crate) queue: VecDeque<OwnedArgv>,
    /// What the control thread was sent together with the command that the client waits for. The
    /// answers to these come first.
    pub(crate) earlier: Range<u64>,
    /// What there is of the reply, and what that depends on.
    pub(crate) begun: Replies,
    pub(crate) depends: Depends,
    /// What takes the place of the reply, if this node has ceased to lead its shard meanwhile.
    pub(crate) lost: Option<&'static [u8]>,
}

impl InTurn {
    /// What a command has to say.
    pub fn add(&mut self, reply: Replies, depends: Depends) {
        self.begun.append(reply);
        self.depends.join(depends);
    }

    /// Whether the answer to this command comes before the one that the client waits for.
    pub fn has_sent(&self, seq: u64) -> bool {
        self.earlier.contains(&seq)
    }

    /// This node leads its shard no longer. Nobody can confirm any more what the reply says of the
    /// data. What was written may be lost, though others write as far as that in the log.
    pub fn lose_leadership(&mut self) {
        self.lost = match self.depends {
            Depends { wrote: true, .. } => Some(WRITE_LOST),
            Depends { read: true, .. } => Some(Unserved::IN_CLUSTER.read_lost),
            _ => None,
        };
    }

    /// What the control thread has to say.
    pub fn add_answer(&mut self, bytes: &[u8]) {
        self.begun.buf.extend_from_slice(bytes);
    }

    /// Bytes of the reply so far.
    pub fn bytes(&self) -> usize {
        self.begun.len()
    }
}
