//! Implements `daemonize`.
//!
//! The process spawns the program again as a child, relays the child's output, and exits once the
//! child is listening. A plain `fork` would lose the other threads and hide startup errors from the
//! user.

use holdfast_executor::config::Config;
use holdfast_os::supervised::Manager;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};

/// Environment variable that marks the daemon process.
const MARK: &str = "HOLDFAST_IN_BACKGROUND";

/// The byte that the daemon writes to its startup output once it is listening.
const LISTENS: u8 = 0;

fn is_daemon() -> bool {
    std::env::var_os(MARK).is_some()
}

/// Returns whether this process should spawn a daemon. As in Valkey, the server stays in the
/// foreground when a service manager supervises it.
pub fn is_wanted(config: &Config) -> bool {
    config.yes("daemonize") && Manager::of(config) == Manager::None && !is_daemon()
}

/// Spawns the daemon and waits until it is listening or has exited.
///
/// # Errors
/// Fails if the daemon cannot be spawned.
pub fn start(options: &[String]) -> io::Result<ExitCode> {
    if options.first().is_some_and(|first| first == "-") {
        return Err(io::Error::other(
            "its configuration came from standard input, which it cannot read again",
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
    // Close our write ends of the pipe, so that reading sees EOF when the child exits.
    drop(command);
    let mut buffer = [0; 4096];
    loop {
        let n = said.read(&mut buffer)?;
        let listens = buffer[..n].ends_with(&[LISTENS]);
        // The server keeps running even if stdout is closed.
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

/// If this process is the daemon, starts a new session so that it detaches from the terminal.
pub fn leave_session() {
    if is_daemon() {
        // This fails harmlessly after a re-exec, when the process already has its own session.
        let _ = rustix::process::setsid();
    }
}

/// Notifies the parent that the daemon is listening, and redirects stdout and stderr to
/// `/dev/null`. Later output only goes to the log file.
pub fn on_listening() {
    if !is_daemon() {
        return;
    }
    let _ = io::stdout().write_all(&[LISTENS]);
    let _ = io::stdout().flush();
    if let Ok(null) = std::fs::File::options().write(true).open("/dev/null") {
        for fd in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
            // SAFETY: both descriptors remain open, and no code relies on which file they refer to.
            unsafe { libc::dup2(null.as_raw_fd(), fd) };
        }
    }
}
