//! Access control lists (ACLs): users and their permissions, with Valkey's rule syntax and error
//! messages.
//!
//! This crate does no I/O and reads no clock. The server calls [`Users::check`] before it executes
//! any command, regardless of the caller, and reports a denial with [`Refusal::message`]. The
//! server also supplies the command table, through [`Commands`].
//!
//! A user has a root selector and optionally further selectors. Each selector grants access to
//! commands, keys, channels and databases. A command is allowed only if a single selector permits
//! all of it.

mod changes;
mod log;
mod password;
mod selector;
mod user;
mod users;

pub use changes::{Changes, Cursor};
pub use log::{Context, Entry as LogEntry, Event, Log, Why};
pub use password::PasswordHash;
pub use selector::{Request, Selector};
pub use user::{RuleError, User};
pub use users::{Consequences, FileError, Overlay, Reach, UserId, Users, is_name};

use holdfast_engine::Acl;

/// The table of commands that ACL rules can refer to. Command ids are small and contiguous.
pub trait Commands {
    /// Looks up a command by its original name, such as `config` or `config|get`. Ignores case and
    /// `rename-command`.
    fn id(&self, name: &[u8]) -> Option<u16>;

    /// Returns the number of commands, including subcommands.
    fn count(&self) -> usize;

    /// Returns the metadata of the command `id`.
    fn row(&self, id: u16) -> Row<'_>;
}

/// The command metadata needed to evaluate ACL rules.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a> {
    /// The name including the container command, such as `config|get`.
    pub full_name: &'a str,
    pub categories: Acl,
    pub subcommands: &'a [u16],
    pub is_subcommand: bool,
}

/// The reason a command is denied. If several selectors deny it, the greatest variant is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denied {
    Database,
    Command,
    /// Access to one of the command's keys is denied.
    Key,
    /// Access to one of the command's channels is denied.
    Channel,
}

/// The result of a failed permission check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Refusal {
    pub denied: Denied,
    /// The index of the offending argument, or 0 if the denial is not caused by an argument.
    pub at: usize,
}

impl Refusal {
    /// Returns the error message for the client, without the error code prefix.
    pub fn message(self, user: &User, full_name: &str) -> Vec<u8> {
        match self.denied {
            Denied::Command => {
                let mut text = b"User ".to_vec();
                text.extend_from_slice(user.name());
                let rest = format!(" has no permissions to run the '{full_name}' command");
                text.extend_from_slice(rest.as_bytes());
                text
            }
            Denied::Key => b"No permissions to access a key".to_vec(),
            Denied::Channel => b"No permissions to access a channel".to_vec(),
            Denied::Database => b"No permissions to access database".to_vec(),
        }
    }

    /// Like [`Self::message`], but names the offending argument. Intended for administrators.
    pub fn message_in_full(self, user: &User, full_name: &str, argv: &[&[u8]]) -> Vec<u8> {
        let (before, after) = match self.denied {
            Denied::Command => return self.message(user, full_name),
            Denied::Key => ("access the '", "' key"),
            Denied::Channel => ("access the '", "' channel"),
            Denied::Database => ("access database ", ""),
        };
        let argument = argv.get(self.at).copied().unwrap_or_default();
        let name = user.name();
        [
            b"User ",
            name,
            b" has no permissions to ",
            before.as_bytes(),
            argument,
            after.as_bytes(),
        ]
        .concat()
    }
}
