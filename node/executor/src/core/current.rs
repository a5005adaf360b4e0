//! The command under way: whose it is, what its reply depends on, and what its client is told behind it.

use crate::connection::ConnId;
use crate::connection::in_turn::Depends;
use crate::connection::output::{HeldKind, UNIT_END};
use crate::connection::replies::Replies;
use crate::journal::JournalPos;

/// See the module's description.
#[derive(Debug, Default)]
pub(crate) struct Current {
    /// `None`: no client's command is under way.
    client: Option<ConnId>,
    /// `EXEC` or a script executes it: it may not wait.
    is_within: bool,
    depends: Depends,
    /// It has written push messages, which are never suppressed.
    has_pushed: bool,
    /// Messages for its client, which may not come in the midst of the reply.
    pushes: Vec<(Replies, JournalPos, HeldKind)>,
    /// Where the reply begins in the client's output.
    reply_start: usize,
}

impl Current {
    /// A client's command begins, and with it its reply.
    #[inline]
    pub(crate) fn begin(&mut self, client: ConnId, reply_start: usize) {
        // Whoever is let go on by a command does so behind it: see `Executor::retry_parked`.
        debug_assert!(self.client.is_none());
        self.client = Some(client);
        self.reply_start = reply_start;
        self.resume(Depends::default());
    }

    /// The reply goes on that depends on this so far.
    #[inline]
    pub(crate) fn resume(&mut self, depends: Depends) {
        self.depends = depends;
        self.has_pushed = false;
    }

    /// What the client is told from now on goes to its output at once.
    #[inline]
    pub(crate) fn end(&mut self) {
        self.client = None;
    }

    /// Whose command is under way.
    #[inline]
    pub(crate) fn client(&self) -> Option<ConnId> {
        self.client
    }

    /// Returns whose it was before.
    pub(crate) fn set_client(&mut self, client: Option<ConnId>) -> Option<ConnId> {
        std::mem::replace(&mut self.client, client)
    }

    /// Whether `EXEC` or a script executes it: it may not wait.
    #[inline]
    pub(crate) fn is_within(&self) -> bool {
        self.is_within
    }

    /// Returns whether that was so before.
    pub(crate) fn set_within(&mut self, is_within: bool) -> bool {
        std::mem::replace(&mut self.is_within, is_within)
    }

    /// Where the reply begins in the client's output.
    #[inline]
    pub(crate) fn reply_start(&self) -> usize {
        self.reply_start
    }

    pub(crate) fn set_reply_start(&mut self, at: usize) {
        self.reply_start = at;
    }

    /// What the reply depends on.
    #[inline]
    pub(crate) fn depends(&self) -> Depends {
        self.depends
    }

    /// It also depends on this.
    pub(crate) fn join(&mut self, depends: Depends) {
        self.depends.join(depends);
    }

    /// What the reply depends on. What follows has yet to depend on anything.
    pub(crate) fn take_depends(&mut self) -> Depends {
        std::mem::take(&mut self.depends)
    }

    /// It has written, and all effects so far end there.
    #[inline]
    pub(crate) fn note_write(&mut self, end: JournalPos) {
        self.depends.wrote = true;
        self.depends.needs = end;
    }

    /// It has read what was written up to there.
    #[inline]
    pub(crate) fn note_read(&mut self, needs: JournalPos) {
        self.depends.read = true;
        self.depends.needs = self.depends.needs.max(needs);
    }

    /// It has written push messages, which are never suppressed.
    pub(crate) fn note_push(&mut self) {
        self.has_pushed = true;
    }

    #[inline]
    pub(crate) fn has_pushed(&self) -> bool {
        self.has_pushed
    }

    /// Keeps a message for the client until the reply is whole.
    pub(crate) fn keep_push(&mut self, message: Replies, needs: JournalPos, kind: HeldKind) {
        self.pushes.push((message, needs, kind));
    }

    /// Whether there are any.
    #[inline]
    pub(crate) fn keeps_pushes(&self) -> bool {
        !self.pushes.is_empty()
    }

    pub(crate) fn take_pushes(&mut self) -> Vec<(Replies, JournalPos, HeldKind)> {
        std::mem::take(&mut self.pushes)
    }

    /// The unit has ended. What waits for that depends on this.
    pub(crate) fn settle_pushes(&mut self, behind: (JournalPos, HeldKind)) {
        for (_, needs, kind) in &mut self.pushes {
            if *needs == UNIT_END {
                (*needs, *kind) = behind;
            }
        }
    }

    /// The command is a script of this client that goes on later: returns what it then has to find here.
    /// What called it ends as usual.
    pub(crate) fn set_aside(&mut self, client: ConnId) -> Current {
        Current {
            client: Some(client),
            is_within: false,
            depends: self.take_depends(),
            has_pushed: self.has_pushed,
            pushes: self.take_pushes(),
            reply_start: self.reply_start,
        }
    }
}
