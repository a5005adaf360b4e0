//! Process statistics read from `/proc`, and the cleanup of child processes.

use std::process::{Child, Command};
use std::time::Duration;

/// A child process that receives SIGKILL when this value is dropped.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().expect("SIGKILL");
        self.0.wait().expect("waitpid");
    }
}

/// Returns the user plus system CPU time that the process has used, including its exited threads.
pub fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    holdfast_bench::server::stat(&stat).expect("two CPU times")
}

/// Returns how many bytes the process has read from and written to storage devices.
pub fn disk_bytes(pid: u32) -> [f64; 2] {
    ["read_bytes", "write_bytes"].map(|name| {
        let field = super::setup::proc_field(&format!("{pid}/io"), name);
        field
            .and_then(|it| it.parse().ok())
            .expect("I/O accounting")
    })
}

/// Waits until background work such as a snapshot has ended.
pub fn wait_idle(pid: u32) {
    wait_idle_for(pid, Duration::from_millis(500));
}

/// Waits until the process has been nearly idle for `time`.
pub fn wait_idle_for(pid: u32, time: Duration) {
    super::until(|| {
        let (cpu, written) = (cpu_time(pid), disk_bytes(pid)[1]);
        std::thread::sleep(time);
        cpu_time(pid) - cpu < time / 10 && disk_bytes(pid)[1] - written < 1e6
    });
}

/// Returns the CPU time of a process's first thread, which in a server is the executor.
pub fn main_thread_cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/stat"));
    holdfast_bench::server::stat(&stat.expect("the process runs")).expect("two CPU times")
}

/// Returns the proportional set size (PSS) of a process and its children, which counts shared pages
/// only once.
pub fn proportional_bytes(pid: u32) -> u64 {
    let children = format!("/proc/{pid}/task/{pid}/children");
    let children = std::fs::read_to_string(children).unwrap_or_default();
    let all = children
        .split_ascii_whitespace()
        .filter_map(|c| c.parse().ok())
        .chain([pid]);
    all.filter_map(|pid: u32| {
        let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        let line = rollup.lines().find_map(|l| l.strip_prefix("Pss:"))?;
        line.split_ascii_whitespace().next()?.parse::<u64>().ok()
    })
    .sum::<u64>()
        * 1024
}

/// Returns the resident set size in bytes.
pub fn resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:").expect("the process runs")
}

/// Returns the part of a process's resident memory that no file backs.
pub fn anonymous_bytes(pid: u32) -> u64 {
    status_bytes(pid, "RssAnon:").expect("the process runs")
}

/// Returns the highest resident set size so far, or `None` once the process has exited.
pub fn peak_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let mut words = status.split_whitespace().skip_while(|it| *it != field);
    Some(words.nth(1)?.parse::<u64>().ok()? * 1024)
}

/// Makes a panic kill this program's child processes and exit. Release builds abort on a panic, so
/// no destructor would stop the servers.
pub fn kill_all_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        let parent = format!("\nPPid:\t{}\n", std::process::id());
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let children = processes.filter(|it| {
            std::fs::read_to_string(it.path().join("status")).is_ok_and(|it| it.contains(&parent))
        });
        let pids: Vec<_> = children.map(|it| it.file_name()).collect();
        if !pids.is_empty()
            && let Err(error) = Command::new("kill").arg("-9").args(&pids).status()
        {
            eprintln!("cannot kill the servers {pids:?}: {error}");
        }
        std::process::exit(1);
    }));
}
