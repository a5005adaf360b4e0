//! Users, and what each of them may do: access control lists with Valkey's rules and texts.
//!
//! There is no I/O here, and no clock. The server asks [`Users::check`] before it executes a command, whoever
//! calls it, and shows a refusal with [`Refusal::message`]. Which commands there are it says itself ([`Commands`]).
//!
//! A user has a root selector and may have further ones. Each selector names commands, keys, channels and
//! databases; a command must satisfy one selector in full.

mod log;
mod password;
mod selector;
mod user;
mod users;

pub use log::{Context, Entry as LogEntry, Event, Log, Why};
pub use password::PasswordHash;
pub use selector::{Request, Selector};
pub use user::{RuleError, User};
pub use users::{Consequences, FileError, Reach, UserId, Users, is_name};

use holdfast_engine::Acl;

/// The commands that rules can name. Their ids are small and without gaps.
pub trait Commands {
    /// A command by its own name in any case, `config` or `config|get`, whatever `rename-command` calls it.
    fn id(&self, name: &[u8]) -> Option<u16>;

    /// How many there are, subcommands included.
    fn count(&self) -> usize;

    /// What is known of one.
    fn row(&self, id: u16) -> Row<'_>;
}

/// What rules need to know of a command.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a> {
    /// `config|get`
    pub full_name: &'a str,
    pub categories: Acl,
    pub subcommands: &'a [u16],
    /// It is a subcommand itself.
    pub is_subcommand: bool,
}

/// Why a command is refused. Of several selectors' reasons the greatest is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denied {
    Database,
    Command,
    /// One of its keys.
    Key,
    /// One of its channels.
    Channel,
}

/// A command that a user may not execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Refusal {
    pub denied: Denied,
    /// Which argument is at fault; 0 if none is.
    pub at: usize,
}

impl Refusal {
    /// What the client is told, without the code word.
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

    /// The same for an administrator, with the argument at fault.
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
