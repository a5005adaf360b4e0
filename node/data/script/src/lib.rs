//! Lua for scripts and functions: PUC Lua 5.1, which they are written for, in the surroundings that Valkey gives them.
//!
//! An [`Interpreter`] holds one Lua state. It knows nothing of keys and clients: what a script asks for goes to a
//! [`Server`]. A script that runs for long can be suspended and goes on later, on a stack of its own.
//!
//! Nothing that a script does stays for the next one: globals and libraries cannot be changed (`sandbox.rs`), and what
//! they can be told to do otherwise is forgotten at the end.

mod api;
mod buffer;
mod debugger;
mod hash;
mod interpreter;
mod library;
mod libs;
mod lua;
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

/// What becomes of a script that has run for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupt {
    Continue,
    /// It goes on when it is told to: [`Interpreter::resume`].
    Suspend,
    /// It ends with an error.
    Kill,
}

/// How `server.call` is to be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The reply comes in RESP3: `server.setresp(3)`.
    pub resp3: bool,
    /// The effects go to the append-only file: `server.set_repl`.
    pub to_file: bool,
    /// The effects go to replicas.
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

/// Levels of `server.log`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// 0
    Debug,
    /// 1
    Verbose,
    /// 2
    Notice,
    /// 3
    Warning,
}

/// How far a command is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Called {
    /// Its reply is there.
    Answered,
    /// Its reply is to come: the script is suspended until [`Server::answer`] has it.
    Pending,
}

/// What scripts ask for.
pub trait Server {
    /// Executes a command and appends its reply. What is refused before it is executed is an error as text, which may begin
    /// with `-` and a code word.
    ///
    /// # Errors
    /// That text.
    fn call(&mut self, argv: &[&[u8]], call: Call, reply: &mut Vec<u8>) -> Result<Called, String>;

    /// Appends the reply of a command that was [`Called::Pending`], if it has come. Only asked for by who has said so.
    fn answer(&mut self, _reply: &mut Vec<u8>) -> bool {
        true
    }

    /// Shows lines to who debugs the script.
    fn show(&mut self, _lines: Vec<Vec<u8>>) {}

    /// What who debugs wants next. `None`: not known yet; the script is suspended until it is. Empty: nobody debugs any more.
    fn next_command(&mut self) -> Option<Vec<Vec<u8>>> {
        Some(Vec::new())
    }

    /// Whether the user who runs the script may execute a command. `None`: there is no such command.
    fn may_execute(&mut self, argv: &[&[u8]]) -> Option<bool>;

    /// Writes into the log.
    fn log(&mut self, level: LogLevel, text: &str);

    /// Processor time, in seconds, for `os.clock`.
    fn clock(&mut self) -> f64;

    /// The script has executed many more instructions.
    fn interrupt(&mut self) -> Interrupt;
}
