//! Runs the benchmarks in their own namespaces, which leaves the host's settings unchanged.
//!
//! Holdfast selects Reno congestion control on loopback, while other servers keep the default. A
//! comparison is fair only where that default is Reno too.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use super::output_dir;

const CONGESTION_CONTROL: &str = "/proc/sys/net/ipv4/tcp_congestion_control";
/// Set for the restarted program.
const IS_ISOLATED: &str = "HOLDFAST_BENCH_ISOLATED";

/// Returns the congestion control of new sockets.
pub fn congestion_control() -> Option<String> {
    let name = std::fs::read_to_string(CONGESTION_CONTROL).ok()?;
    Some(name.trim().to_owned())
}

/// Returns the mount point of a private tmpfs, which is freed even if the run is interrupted.
pub fn memory_dir() -> PathBuf {
    output_dir().join("memory")
}

/// Ensures Reno and, if `needs_memory_dir`, [`memory_dir`]. If either is missing, restarts this
/// program in new namespaces.
pub fn enter(needs_memory_dir: bool) -> Result<(), String> {
    let device = |dir: PathBuf| dir.metadata().ok().map(|it| it.dev());
    std::fs::create_dir_all(memory_dir()).expect("create the mount point");
    let is_mounted = device(memory_dir()) != device(output_dir());
    if congestion_control().as_deref() == Some("reno") && (is_mounted || !needs_memory_dir) {
        return Ok(());
    }
    let reason = match std::env::var_os(IS_ISOLATED) {
        Some(_) => "its settings are not in effect".to_owned(),
        None => restart(),
    };
    Err(format!(
        "cannot create a namespace in which all servers use the same congestion control: {reason}\n\
         This needs `unshare`, `ip` and `mount`, and either root or user namespaces. Except for \
         `cloud`, a container with `--sysctl net.ipv4.tcp_congestion_control=reno` also works."
    ))
}

/// Replaces this process, or returns why it cannot.
fn restart() -> String {
    let script = format!(
        "PATH=$PATH:/usr/sbin:/sbin ip link set lo up && echo reno >{CONGESTION_CONTROL} && \
         mount -t tmpfs tmpfs \"$0\" && exec \"$@\""
    );
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|it| it.uid() == 0);
    let isolated = || {
        let mut command = Command::new("unshare");
        command.args((!is_root).then_some("--map-root-user"));
        command.args(["--net", "--mount", "sh", "-c", &script]);
        command.arg(memory_dir()).env(IS_ISOLATED, "1");
        command
    };
    // After `exec`, a failure could no longer be explained.
    match isolated().arg("true").output() {
        Ok(trial) if trial.status.success() => {
            isolated().args(std::env::args_os()).exec().to_string()
        }
        Ok(trial) => String::from_utf8_lossy(&trial.stderr).trim().to_owned(),
        Err(error) => format!("unshare: {error}"),
    }
}
