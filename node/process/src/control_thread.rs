//! Runs the control plane on a thread of its own, with the real disk and clock.

use holdfast_control::clock::Clock;
use holdfast_control::forwarding::Ends;
use holdfast_control::{Parts, is_needed, run};
use holdfast_executor::config::Config;
use holdfast_executor::mailbox::{ControlInbox, ExecutorHandle};
use holdfast_net::tls::Tls;
use holdfast_raft_log::disk::StdDisk;
use holdfast_raft_log::ticks;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

static LISTENING: OnceLock<()> = OnceLock::new();

/// Blocks until the control thread has read `nodes.conf` and bound its ports.
pub fn wait_until_listening() {
    LISTENING.wait();
}

/// Starts the control thread, which receives the executor's requests through `inbox`.
pub fn start(
    config: &Config,
    executor: ExecutorHandle,
    inbox: ControlInbox,
    clock: Clock,
    tls: Tls,
    links: Option<Ends>,
) -> io::Result<()> {
    let keeps_log = config.get("durability") == "quorum" || config.yes("witness");
    let disk = match keeps_log {
        true => StdDisk::new(),
        false => StdDisk::for_plain_nodes(),
    };
    let parts = Parts {
        config: config.clone(),
        executor,
        disk: Arc::new(disk),
        files: Arc::new(crate::files::file::StdFiles),
        now_ms: Arc::new(move || clock.now().unix_ms()),
        tls,
        links,
        on_listening: || *LISTENING.get_or_init(|| ()),
    };
    spawn(parts, inbox)
}

fn spawn(parts: Parts, inbox: ControlInbox) -> io::Result<()> {
    std::thread::Builder::new()
        .name("control".into())
        .spawn(move || {
            // Raise the priority: heartbeats, votes and the log depend on this thread, and it is
            // rarely busy.
            holdfast_os::resources::raise_priority();
            if is_needed(&parts.config) {
                let unix = std::time::SystemTime::UNIX_EPOCH.elapsed();
                std::thread::sleep(ticks::until_common(unix.unwrap_or_default()));
            }
            ticks::begin();
            let runtime = match tokio::runtime::Builder::new_current_thread()
                .enable_all()
                // Keep the blocking threads alive. If there were none and the OS refused to
                // create one, tokio would bring down the process.
                .thread_keep_alive(Duration::MAX)
                .build()
            {
                Ok(runtime) => runtime,
                Err(error) => {
                    tracing::error!("The control thread cannot run: {error}");
                    std::process::abort();
                }
            };
            if is_needed(&parts.config) {
                // Create the first blocking thread while the OS still allows it.
                drop(runtime.spawn_blocking(|| ()));
            }
            // Run as a spawned task, because each wakeup of the `block_on` future itself costs a
            // system call.
            let task = runtime.spawn(run(parts, inbox));
            let failure = match runtime.block_on(task) {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(panic) => panic.to_string(),
            };
            tracing::error!("{failure}");
            crate::logging::print_error(format!("{failure}\n"));
            crate::files::file::end_process();
        })?;
    Ok(())
}
