//! Turns SIGINT and SIGTERM into a shutdown request for the executor, or into the exit of a tool.

use holdfast_executor::mailbox::{ExecutorHandle, ToExecutor};
use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGTERM};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A second SIGINT within this time exits immediately.
const FORCE_EXIT_WINDOW: Duration = Duration::from_secs(10);

/// Lets SIGINT and SIGTERM end the first process of a container. The kernel discards signals for
/// process 1 unless it has a handler. The exit code is the one that a shell reports for the signal.
pub fn exit_on_signals_as_init() -> io::Result<()> {
    if std::process::id() == 1 {
        for signal in [SIGINT, SIGTERM] {
            let always = Arc::new(true.into());
            signal_hook::flag::register_conditional_shutdown(signal, 128 + signal, always)?;
        }
    }
    Ok(())
}

/// Spawns the signal handling thread. SIGINT and SIGTERM start a graceful shutdown, and a second
/// SIGINT soon after the first exits immediately. SIGHUP, sent when a terminal closes, is ignored.
/// SIGALRM, which makes Valkey print stack traces, is only logged.
pub fn watch_signals(handle: ExecutorHandle) -> io::Result<()> {
    let mut signals = signal_hook::iterator::Signals::new([SIGALRM, SIGHUP, SIGINT, SIGTERM])?;
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            let mut interrupted: Option<Instant> = None;
            for signal in signals.forever() {
                let name = match signal {
                    SIGINT => "SIGINT",
                    SIGTERM => "SIGTERM",
                    SIGALRM => {
                        tracing::warn!(
                            "Received SIGALRM. Stack traces are not logged: use a debugger to \
                             obtain them"
                        );
                        continue;
                    }
                    _ => continue,
                };
                if signal == SIGINT {
                    let before = interrupted.replace(Instant::now());
                    if before.is_some_and(|at| at.elapsed() < FORCE_EXIT_WINDOW) {
                        tracing::warn!("You insist... exiting now.");
                        crate::files::file::end_process();
                    }
                }
                tracing::warn!("Received {name} scheduling shutdown...");
                let mut message = ToExecutor::Shutdown {
                    interrupted: signal == SIGINT,
                };
                while let Err(back) = handle.try_send(message) {
                    message = back;
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        })?;
    Ok(())
}
