//! State of a large write command that is not executed until its arguments have been stored in the
//! shard's Raft log.

use super::choices::OwnedArgv;
use std::sync::Arc;

/// An argument of a delayed command.
#[derive(Debug)]
pub enum Argument {
    Own(Box<[u8]>),
    /// Shares the buffer that the argument was read into.
    Shared(Arc<Vec<u8>>),
}

impl AsRef<[u8]> for Argument {
    fn as_ref(&self) -> &[u8] {
        match self {
            Argument::Own(bytes) => bytes,
            Argument::Shared(bytes) => bytes,
        }
    }
}

/// A command that is delayed until its arguments are logged.
#[derive(Debug)]
pub struct Held {
    pub(crate) commands: [Vec<Argument>; 1],
    /// The command is `EXEC`, so the arguments being logged are those of the queued transaction.
    pub(crate) is_exec: bool,
    /// The command was preceded by `ASKING`.
    pub(crate) asking: bool,
    /// The reply is suppressed (`CLIENT REPLY SKIP`).
    pub(crate) is_silent: bool,
}

impl Held {
    /// Returns the total size of the arguments in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let args = self.commands.iter().flatten();
        args.map(|arg| arg.as_ref().len()).sum()
    }

    pub(crate) fn into_argv(self) -> OwnedArgv {
        let [argv] = self.commands;
        let own = |arg| match arg {
            Argument::Own(bytes) => bytes,
            Argument::Shared(bytes) => Box::from(&bytes[..]),
        };
        argv.into_iter().map(own).collect()
    }
}
