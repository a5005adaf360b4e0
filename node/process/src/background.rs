//! `daemonize`: the server runs in the background.
//!
//! The process starts the program once more, shows what that says, and ends when it listens. A `fork`
//! would leave the other threads behind, and errors of the start would be seen by nobody.

use holdfast_executor::config::Config;
use holdfast_os::supervised::Manager;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};

/// In the environment of the process in the background.
const MARK: &str = "HOLDFAST_IN_BACKGROUND";

/// What that process says last where its start is shown.
const LISTENS: u8 = 0;

fn is_behind() -> bool {
    std::env::var_os(MARK).is_some()
}

/// Whether the server is to run in the background, and this process does not. As in Valkey, it stays
/// where a service manager looks after it.
pub fn is_wanted(config: &Config) -> bool {
    config.yes("daemonize") && Manager::of(config) == Manager::None && !is_behind()
}

/// Starts the server in the background. Returns once it listens or has ended.
///
/// # Errors
/// It cannot be started.
pub fn start(options: &[String]) -> io::Result<ExitCode> {
    if options.first().is_some_and(|first| first == "-") {
        return Err(io::Error::other(
            "its configuration came from the standard input, which it cannot read again",
        ));
    }
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let (mut said, out) = io::pipe()?;
    let mut command = Command::new(holdfast_executor::commands::executable()?);
    command.arg0(name).args(arguments).env(MARK, "yes");
    command.stdin(Stdio::null());
    command.stdout(out.try_clone()?).stderr(out);
    let mut child = command.spawn()?;
    // It has the only other ends of the pipe then.
    drop(command);
    let mut buffer = [0; 4096];
    loop {
        let n = said.read(&mut buffer)?;
        let listens = buffer[..n].ends_with(&[LISTENS]);
        // Where nobody reads it, the server runs all the same.
        let _ = io::stdout().write_all(&buffer[..n - usize::from(listens)]);
        if listens {
            return Ok(ExitCode::SUCCESS);
        }
        if n == 0 {
            let code = child
                .wait()?
                .code()
                .and_then(|code| u8::try_from(code).ok());
            return Ok(code.map_or(ExitCode::FAILURE, ExitCode::from));
        }
    }
}

/// Leaves the terminal and its session, if this process is the one in the background.
pub fn leave_session() {
    if is_behind() {
        // A program that has begun anew has left it before.
        let _ = rustix::process::setsid();
    }
}

/// The server listens. What the process in the background says from now on is for its log's file.
pub fn on_listening() {
    if !is_behind() {
        return;
    }
    let _ = io::stdout().write_all(&[LISTENS]);
    let _ = io::stdout().flush();
    if let Ok(null) = std::fs::File::options().write(true).open("/dev/null") {
        for fd in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
            // SAFETY: both descriptors stay open, and nobody counts on what they lead to.
            unsafe { libc::dup2(null.as_raw_fd(), fd) };
        }
    }
}
