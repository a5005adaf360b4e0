//! State of the command being executed: its client, the dependencies of its reply, and the push
//! messages to send after the reply.

use crate::connection::ConnId;
use crate::connection::deferred_transaction::{Depends, SavedOn};
use crate::connection::output::{HeldKind, UNIT_END};
use crate::connection::replies::Replies;
use crate::journal::JournalPos;

/// The command being executed.
#[derive(Debug, Default)]
pub(crate) struct Current {
    /// The calling client, or `None` if no client command is executing.
    client: Option<ConnId>,
    /// The command runs inside `EXEC` or a script, so it must not block.
    is_within: bool,
    depends: Depends,
    /// The command has written push messages, which `CLIENT REPLY` never suppresses.
    has_pushed: bool,
    /// Push messages for the calling client, delayed so that they do not interrupt the reply.
    pushes: Vec<(Replies, JournalPos, HeldKind)>,
    /// Offset of the reply in the client's output buffer.
    reply_start: usize,
    /// For a confirmed read at a replica, the primary's time by which keys expire.
    pub(crate) read_time_ms: Option<u64>,
}

impl Current {
    /// Starts a client command whose reply begins at offset `reply_start`.
    #[inline]
    pub(crate) fn begin(&mut self, client: ConnId, reply_start: usize) {
        // Commands do not nest: a client unblocked by a command runs after it. See
        // `Executor::retry_woken`.
        debug_assert!(self.client.is_none());
        self.client = Some(client);
        self.reply_start = reply_start;
        self.resume(Depends::default());
    }

    /// Continues a reply whose dependencies so far are `depends`.
    #[inline]
    pub(crate) fn resume(&mut self, depends: Depends) {
        self.depends = depends;
        self.has_pushed = false;
    }

    /// Ends the command. Further push messages go directly to the client's output.
    #[inline]
    pub(crate) fn end(&mut self) {
        (self.client, self.read_time_ms) = (None, None);
    }

    /// Returns the client whose command is executing.
    #[inline]
    pub(crate) fn client(&self) -> Option<ConnId> {
        self.client
    }

    /// Sets the calling client and returns the previous one.
    pub(crate) fn set_client(&mut self, client: Option<ConnId>) -> Option<ConnId> {
        std::mem::replace(&mut self.client, client)
    }

    /// Returns whether the command runs inside `EXEC` or a script, where it must not block.
    #[inline]
    pub(crate) fn is_within(&self) -> bool {
        self.is_within
    }

    /// Sets whether the command runs inside `EXEC` or a script, and returns the previous value.
    pub(crate) fn set_within(&mut self, is_within: bool) -> bool {
        std::mem::replace(&mut self.is_within, is_within)
    }

    /// Returns the offset of the reply in the client's output buffer.
    #[inline]
    pub(crate) fn reply_start(&self) -> usize {
        self.reply_start
    }

    pub(crate) fn set_reply_start(&mut self, at: usize) {
        self.reply_start = at;
    }

    /// Returns the dependencies of the reply.
    #[inline]
    pub(crate) fn depends(&self) -> Depends {
        self.depends
    }

    /// Adds `depends` to the dependencies of the reply.
    pub(crate) fn join(&mut self, depends: Depends) {
        self.depends.join(depends);
    }

    /// Returns the dependencies of the reply and resets them.
    pub(crate) fn take_depends(&mut self) -> Depends {
        std::mem::take(&mut self.depends)
    }

    /// Records that the command wrote data. Its reply must wait until the write stream is committed
    /// up to `end`, the position after all writes so far.
    #[inline]
    pub(crate) fn note_write(&mut self, end: JournalPos) {
        self.depends.wrote = true;
        self.depends.needs = end;
    }

    /// Records that the command read data written up to position `needs`.
    #[inline]
    pub(crate) fn note_read(&mut self, needs: JournalPos) {
        self.depends.read = true;
        self.depends.needs = self.depends.needs.max(needs);
    }

    /// Records that the reply must wait until the current replicated settings are saved.
    pub(crate) fn note_settings(&mut self, on: SavedOn) {
        self.depends.settings = self.depends.settings.max(Some(on));
    }

    /// Returns where the settings must be saved before the reply, and resets that.
    pub(crate) fn take_settings(&mut self) -> Option<SavedOn> {
        self.depends.settings.take()
    }

    /// Records that the command wrote push messages, which `CLIENT REPLY` never suppresses.
    pub(crate) fn note_push(&mut self) {
        self.has_pushed = true;
    }

    #[inline]
    pub(crate) fn has_pushed(&self) -> bool {
        self.has_pushed
    }

    /// Delays a push message for the calling client until the reply is complete.
    pub(crate) fn keep_push(&mut self, message: Replies, needs: JournalPos, kind: HeldKind) {
        self.pushes.push((message, needs, kind));
    }

    /// Returns whether any push messages are delayed.
    #[inline]
    pub(crate) fn keeps_pushes(&self) -> bool {
        !self.pushes.is_empty()
    }

    pub(crate) fn take_pushes(&mut self) -> Vec<(Replies, JournalPos, HeldKind)> {
        std::mem::take(&mut self.pushes)
    }

    /// Called when a transaction or script ends. Push messages about its writes were stored with a
    /// placeholder position, and now get the real position and kind.
    pub(crate) fn settle_pushes(&mut self, behind: (JournalPos, HeldKind)) {
        for (_, needs, kind) in &mut self.pushes {
            if *needs == UNIT_END {
                (*needs, *kind) = behind;
            }
        }
    }

    /// Saves the state of a script of `client` that is being suspended, so that it can be restored
    /// on resumption. The command that called the script ends normally.
    pub(crate) fn set_aside(&mut self, client: ConnId) -> Current {
        Current {
            client: Some(client),
            is_within: false,
            depends: self.take_depends(),
            has_pushed: self.has_pushed,
            pushes: self.take_pushes(),
            reply_start: self.reply_start,
            read_time_ms: self.read_time_ms,
        }
    }
}
