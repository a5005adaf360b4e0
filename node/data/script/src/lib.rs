//! Runs Lua scripts and functions on PUC Lua 5.1, the implementation they are written for, with the
//! same environment as Valkey.
//!
//! An [`Interpreter`] holds one Lua state. It knows nothing about keys or clients, and passes a
//! script's requests to a [`Server`]. Scripts run on their own stack, so a long-running one can be
//! suspended and resumed later.
//!
//! Scripts are isolated from each other: globals and libraries are read-only (`sandbox.rs`), and
//! library settings are reset between scripts.

mod api;
mod buffer;
mod debugger;
mod hash;
mod interpreter;
mod library;
mod libs;
mod lua;
mod memory;
mod pattern;
mod random;
mod reply;
mod sandbox;
mod shared;
mod sort;
#[cfg(test)]
mod stock_tests;
mod strings;

pub use api::{sha1, sha1_hex};
pub use interpreter::{Interpreter, Options, Outcome, Progress, Script};
pub use library::{FLAGS, Function, flag};
pub use memory::NO_MEMORY;

/// The server's decision about a script that has been running for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupt {
    Continue,
    /// Suspend the script until [`Interpreter::resume`] is called.
    Suspend,
    /// Terminate the script with an error.
    Kill,
}

/// Options for executing `server.call`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// Whether the reply uses RESP3 (`server.setresp(3)`).
    pub resp3: bool,
    /// Whether effects are written to the append-only file (`server.set_repl`).
    pub to_file: bool,
    /// Whether effects are sent to replicas (`server.set_repl`).
    pub to_replicas: bool,
}

impl Default for Call {
    fn default() -> Call {
        Call {
            resp3: false,
            to_file: true,
            to_replicas: true,
        }
    }
}

/// The log levels of `server.log`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// `LOG_DEBUG` (0).
    Debug,
    /// `LOG_VERBOSE` (1).
    Verbose,
    /// `LOG_NOTICE` (2).
    Notice,
    /// `LOG_WARNING` (3).
    Warning,
}

/// The state of a command called from a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Called {
    /// The reply is available.
    Answered,
    /// The reply is not available yet. The script is suspended until [`Server::answer`] provides
    /// it.
    Pending,
}

/// The interface through which scripts access the server.
pub trait Server {
    /// Executes a command and appends its reply.
    ///
    /// # Errors
    /// Returns a message if the command is rejected before execution. The message may start with
    /// `-` and an error code.
    fn call(&mut self, argv: &[&[u8]], call: Call, reply: &mut Vec<u8>) -> Result<Called, String>;

    /// Appends the reply of a pending command and returns `true` if it has arrived. Called only
    /// after `call` has returned [`Called::Pending`].
    fn answer(&mut self, _reply: &mut Vec<u8>) -> bool {
        true
    }

    /// Sends output lines to the debugging client.
    fn show(&mut self, _lines: Vec<Vec<u8>>) {}

    /// Returns the next debugger command. `None` means that none has arrived yet, and suspends the
    /// script. An empty command means that the debugging client is gone.
    fn next_command(&mut self) -> Option<Vec<Vec<u8>>> {
        Some(Vec::new())
    }

    /// Returns whether the script's user may execute the command, or `None` if the command does not
    /// exist.
    fn may_execute(&mut self, argv: &[&[u8]]) -> Option<bool>;

    /// Writes a message to the server log.
    fn log(&mut self, level: LogLevel, text: &str);

    /// Returns the CPU time in seconds, for `os.clock`.
    fn clock(&mut self) -> f64;

    /// Called periodically while a script runs, to decide whether it continues.
    fn interrupt(&mut self) -> Interrupt;
}
