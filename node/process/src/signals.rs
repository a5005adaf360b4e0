//! Turns SIGINT and SIGTERM into a shutdown request for the executor.

use holdfast_executor::seam::{ExecutorHandle, ToExecutor};
use std::io;
use std::time::{Duration, Instant};

/// Who asks twice within this time to end the process at once is believed.
const INSISTS_WITHIN: Duration = Duration::from_secs(10);

/// SIGINT and SIGTERM end the process in order, a second SIGINT soon after the first at once.
/// SIGHUP comes when a terminal is closed, and ends nothing. Nor does SIGALRM, which asks a Valkey
/// for stack traces.
pub fn watch_signals(handle: ExecutorHandle) -> io::Result<()> {
    use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGTERM};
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
                            "Received SIGALRM. A debugger shows stack traces: none are made here"
                        );
                        continue;
                    }
                    _ => continue,
                };
                if signal == SIGINT {
                    let before = interrupted.replace(Instant::now());
                    if before.is_some_and(|at| at.elapsed() < INSISTS_WITHIN) {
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
