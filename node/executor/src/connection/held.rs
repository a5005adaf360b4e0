//! A large write that waits until its arguments are logged.

use super::choices::OwnedArgv;
use std::sync::Arc;

/// An argument of a command that waits.
#[derive(Debug)]
pub enum Argument {
    Own(Box<[u8]>),
    /// The memory in which it came.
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

/// A command that waits until its words are logged.
#[derive(Debug)]
pub struct Held {
    pub(crate) commands: [Vec<Argument>; 1],
    /// It is `EXEC`: the words are those of the transaction.
    pub(crate) is_exec: bool,
    /// `ASKING` was said for it.
    pub(crate) asking: bool,
    /// Its reply is not sent (`CLIENT REPLY SKIP`).
    pub(crate) is_silent: bool,
}

impl Held {
    /// Bytes of its arguments.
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
