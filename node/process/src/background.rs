//! Implements `daemonize`.
//!
//! The process spawns the program again as a child, relays the child's output, and exits once the
//! child has started. A plain `fork` would lose the other threads and hide startup errors from the
//! user.

use holdfast_executor::config::Config;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::{ExecutorGone, ExecutorHandle};
use holdfast_os::supervised::Manager;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

/// Environment variable that marks the daemon process.
const MARK: &str = "HOLDFAST_IN_BACKGROUND";

/// The byte that the daemon writes to its startup output once it has started.
const STARTED: u8 = 0;

/// How long the parent waits for a listening daemon to read its files. A node refuses unsuitable
/// files at once, whereas loading much data can take minutes.
const START_LIMIT: Duration = Duration::from_secs(3);
const START_POLL: Duration = Duration::from_millis(5);

fn is_daemon() -> bool {
    std::env::var_os(MARK).is_some()
}

/// Returns whether this process should spawn a daemon. As in Valkey, the server stays in the
/// foreground when a service manager supervises it.
pub fn is_wanted(config: &Config) -> bool {
    config.yes("daemonize") && Manager::of(config) == Manager::None && !is_daemon()
}

/// Spawns the daemon and waits until it has started or exited.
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
        // Another thread's last log line may follow the byte.
        let end = buffer[..n].iter().position(|byte| *byte == STARTED);
        // The server keeps running even if stdout is closed.
        let _ = io::stdout().write_all(&buffer[..end.unwrap_or(n)]);
        if end.is_some() {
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

/// If this process is the daemon, lets the parent exit once the node's files have been accepted.
///
/// # Errors
/// Fails if the thread that waits for that cannot be started.
pub fn on_listening(executor: ExecutorHandle) -> io::Result<()> {
    if !is_daemon() {
        return Ok(());
    }
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().build()?;
    let task = async move {
        let started = async {
            while executor.read_now(Executor::is_starting).await? {
                tokio::time::sleep(START_POLL).await;
            }
            Ok::<(), ExecutorGone>(())
        };
        // If the executor is gone, the parent has yet to relay the reason and the exit code.
        if !matches!(tokio::time::timeout(START_LIMIT, started).await, Ok(Err(_))) {
            release_parent();
        }
    };
    let thread = std::thread::Builder::new().name("startup".into());
    thread.spawn(move || runtime.block_on(task)).map(drop)
}

/// Redirects stdout and stderr to `/dev/null`, and only then notifies the parent: printing to a
/// pipe that it has closed would panic. Later output only goes to the log file.
fn release_parent() {
    crate::logging::flush();
    let parent = io::stdout().as_fd().try_clone_to_owned();
    if let Ok(null) = File::options().write(true).open("/dev/null") {
        for fd in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
            // SAFETY: both descriptors remain open, and no code relies on which file they refer to.
            unsafe { libc::dup2(null.as_raw_fd(), fd) };
        }
    }
    // The parent may have been killed.
    let _ = parent.and_then(|pipe| File::from(pipe).write_all(&[STARTED]));
}
