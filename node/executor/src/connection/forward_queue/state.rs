//! The state of a forwarded session: its database and its watches.
//!
//! The executing node owns the state. It changes in two ways:
//!
//! - `SELECT`, `UNWATCH` and `DISCARD` are answered by the client's own node. Their effect travels
//!   with the next command, as its [`Prelude`].
//! - `EXEC` and `WATCH` can fail, so the executing node sends a [`Report`] ahead of their replies.
//!
//! A lane applies both when the command is answered. It thus always has the state before its first
//! unanswered command, with which the next session starts.

use super::lane::{Command, Lane, Marks};

/// The changes that a client has made to its session since its previous forwarded command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Prelude {
    pub db: Option<u16>,
    pub unwatches: bool,
}

/// What is known about the session's state after a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Report {
    /// The command has neither selected a database nor watched a key.
    #[default]
    Unchanged,
    State {
        db: u16,
        is_watching: bool,
    },
    /// The reply comes without a report: from the log, from a node of release 1.0, or in place of
    /// a reply that was lost.
    Missing,
}

impl Command {
    pub fn is_watch(&self) -> bool {
        !matches!(self.marks, Marks::Unwatched)
    }

    /// Returns whether earlier watches end with the command, or before it.
    pub fn ends_watches(&self) -> bool {
        self.is_exec || self.prelude.unwatches
    }

    /// Returns whether the executing node must prepare the session for the command.
    pub fn has_prelude(&self) -> bool {
        self.is_exec || self.prelude != Prelude::default()
    }
}

impl Lane {
    /// Returns whether the answered commands have left keys watched.
    pub fn is_watching(&self) -> bool {
        !matches!(self.marks, Marks::Unwatched)
    }

    /// Returns whether keys may be watched once all commands are answered.
    pub(super) fn may_watch(&self) -> bool {
        let last = self
            .commands
            .iter()
            .rfind(|it| it.is_watch() || it.ends_watches());
        last.map_or(self.is_watching(), Command::is_watch)
    }

    /// Applies the prelude of the first command, which must not be in flight. Returns whether it
    /// has ended watches, in which case the session must be closed.
    pub fn apply_first_prelude(&mut self) -> bool {
        let first = self.commands.front_mut();
        let prelude = first
            .map(|it| std::mem::take(&mut it.prelude))
            .unwrap_or_default();
        self.apply(prelude);
        prelude.unwatches
    }

    fn apply(&mut self, prelude: Prelude) {
        self.db = prelude.db.unwrap_or(self.db);
        if prelude.unwatches {
            self.marks = Marks::Unwatched;
        }
    }

    /// Advances the state past an answered command. The reply to a `WATCH`, or to a transaction
    /// with `SELECT`, must be the last in the inbox.
    pub(super) fn advance_state(&mut self, command: &mut Command) {
        self.apply(command.prelude);
        let (db, is_watching) = match command.report {
            Report::Unchanged => (self.db, false),
            Report::State { db, is_watching } => (db, is_watching),
            Report::Missing => self.infer_state(command),
        };
        if command.is_exec {
            self.marks = Marks::Unwatched;
        } else if is_watching {
            self.marks.add(std::mem::take(&mut command.marks));
        }
        if command.selects.is_some() {
            self.selecting -= 1;
            if std::mem::replace(&mut self.db, db) != db && self.inbox.is_last_error() {
                self.inbox.end_with_last();
            }
        }
        if let Some(opened) = self.session.as_mut().filter(|_| self.sent > 0) {
            opened.chosen.db = self.db;
        }
    }

    /// Derives a [missing](Report::Missing) report from the reply. Most errors can also replace the
    /// reply of a command that has run.
    fn infer_state(&mut self, command: &Command) -> (u16, bool) {
        let has_failed = self.inbox.is_last_error();
        self.has_stale_watches |= command.is_watch() && has_failed;
        let may_have_run = self.inbox.is_last_array()
            || has_failed && !self.inbox.last_starts_with(b"-EXECABORT ");
        let db = command.selects.filter(|_| may_have_run);
        (db.unwrap_or(self.db), !has_failed)
    }

    /// Returns how many of the first `upto` commands may be in flight together, as far as the
    /// session's state is concerned.
    ///
    /// A node of release 1.0 takes no preludes. It applies `Open` and `Transaction` frames on
    /// arrival, so they are sent only when nothing is in flight.
    pub fn pipelined(&self, upto: usize, takes_preludes: bool) -> usize {
        let must_be_first = |at: &usize| {
            let command = &self.commands[*at];
            command.is_doomed
                || !takes_preludes
                    && (command.has_prelude()
                        || command.needs_1_1
                        || self.commands[at - 1].selects.is_some())
        };
        (self.sent.max(1)..upto).find(must_be_first).unwrap_or(upto)
    }
}
