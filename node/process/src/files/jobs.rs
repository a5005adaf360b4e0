//! Runs the executor's work on configuration, ACL and certificate files, on one thread per job.
//! Large imported keys are decoded in the same way.

use crate::host::StdHost;
use holdfast_executor::core::host::{FileJob, Host};
use holdfast_executor::mailbox::ToExecutor;
use holdfast_executor::requests::{Ask, CollectFileResults};
use holdfast_os::affinity::{self, Part};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// How long the process waits for its jobs before it exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Starts a job that [`finish`] waits for.
pub fn spawn(host: &StdHost, job: FileJob) {
    RUNNING.fetch_add(1, Ordering::Relaxed);
    let counted = move |host: &dyn Host| {
        job(host);
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    };
    spawn_detached(host, "config-files", Box::new(counted));
}

/// Starts `job`. If the system refuses a thread, runs it on the calling one.
pub fn spawn_detached(host: &StdHost, name: &str, job: FileJob) {
    let ((sender, receiver), copy) = (mpsc::channel(), host.clone());
    let thread = std::thread::Builder::new().name(name.into());
    // A failure drops the receiver.
    let _ = thread.spawn(move || {
        affinity::join(Part::Beside);
        receiver.recv().map(|job| run(&copy, job))
    });
    if let Err(mpsc::SendError(job)) = sender.send(job) {
        run(host, job);
    }
}

fn run(host: &StdHost, job: FileJob) {
    job(host);
    if let Some(executor) = &host.executor {
        let request = CollectFileResults().request(None);
        // If the queue is full, the executor's timer collects the result.
        let _ = executor.try_send(ToExecutor::Request { request, now: true });
    }
}

/// Waits briefly for the jobs, because one may be overwriting a file that cannot be replaced.
pub fn finish() {
    let start = Instant::now();
    while RUNNING.load(Ordering::Relaxed) > 0 && start.elapsed() < EXIT_TIMEOUT {
        std::thread::sleep(Duration::from_millis(1));
    }
}
