//! Removes temporary files left by killed processes.
//!
//! Several servers may share a directory, including a Valkey or a container with the same process
//! ids, so the file name does not show whether a file is in use. Instead we request a write lease
//! (`F_SETLEASE`), which the kernel refuses if any process has the file open. A file is removed
//! only if it is unused in two checks some time apart, because a writer closes it just before
//! renaming it. On a file system without leases, nothing is removed.

use crate::files::{file, graphs};
use holdfast_executor::config::Config;
use holdfast_executor::executor::graph_file;
use holdfast_raft_log::disk::replaced_by;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The `fcntl` command that replaces `SIGIO` as the lease-break signal. Not defined by `libc`.
const F_SETSIG: libc::c_int = 10;

/// Delay between the two checks. Much longer than the gap between a writer's last sync and its
/// rename.
const PAUSE: Duration = Duration::from_millis(20);

/// Removes stale temporary files from this node's directories.
pub fn remove(config: &Config) {
    let mut left = named(&config.dir(), is_unfinished);
    left.push(graphs::temporary(&graph_file(config)));
    let logs = config.log_path(config.get("appenddirname"));
    let begun = format!("temp-{}.", config.get("appendfilename"));
    left.extend(named(&logs, |name| {
        name.starts_with(&begun) || replaces(name).is_some()
    }));
    let users = Some(config.get("aclfile")).filter(|name| !name.is_empty());
    let users = users.map(|name| config.home_path(name));
    for path in config.file().map(PathBuf::from).into_iter().chain(users) {
        // The path may be a symlink into another directory.
        let path = std::fs::canonicalize(&path).unwrap_or(path);
        if let Some((dir, file)) = path.parent().zip(path.file_name()) {
            left.extend(named(dir, |name| {
                replaces(name).is_some_and(|it| file == it)
            }));
        }
    }
    left.retain(|path| is_free(path));
    if left.is_empty() {
        return;
    }
    std::thread::sleep(PAUSE);
    for path in left.iter().filter(|path| is_free(path)) {
        let bytes = std::fs::metadata(path).map_or(0, |meta| meta.size());
        match file::remove(path) {
            Ok(()) => tracing::info!(
                "Removed {}, left incomplete by a killed process: {bytes} bytes",
                path.display()
            ),
            Err(e) => tracing::warn!("Can't remove {}: {e}", path.display()),
        }
    }
}

/// Returns the files in `dir` whose names match `is_left`.
fn named(dir: &Path, is_left: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    // The directory may not exist yet.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let left = entries.filter(|it| it.file_name().to_str().is_some_and(&is_left));
    left.map(|it| it.path()).collect()
}

/// Returns whether `name` is a temporary name that Holdfast or Valkey uses while writing an RDB
/// file or AOF base: `temp-7-1.rdb`, `temp-7.rdb`, `temp-1700000000.7.rdb`,
/// `temp-rewriteaof-bg-7.aof`.
fn is_unfinished(name: &str) -> bool {
    let Some((name, "rdb" | "aof")) = name.rsplit_once('.') else {
        return false;
    };
    let Some(rest) = name.strip_prefix("temp-") else {
        return false;
    };
    let rest = rest.strip_prefix("rewriteaof-").unwrap_or(rest);
    let numbers = rest.strip_prefix("bg-").unwrap_or(rest);
    let is_number = |it: &str| !it.is_empty() && it.bytes().all(|b| b.is_ascii_digit());
    numbers.split(['-', '.']).all(is_number)
}

/// Returns the name of the file that the temporary file `name` was meant to replace. Also
/// recognizes the naming scheme of older versions.
fn replaces(name: &str) -> Option<&str> {
    replaced_by(name).or_else(|| {
        let (file, process) = name.rsplit_once(".tmp-")?;
        process.parse::<u32>().is_ok().then_some(file)
    })
}

/// Returns whether no process on this machine has the file open.
fn is_free(path: &Path) -> bool {
    let mut options = File::options();
    options.read(true);
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let Ok(file) = options.open(path) else {
        return false;
    };
    let fd = file.as_raw_fd();
    // SAFETY: the calls take no pointers. The lease is released when `file` is closed at the end of
    // this function. If another process opens the file before then, we receive `SIGURG`, which is
    // ignored.
    unsafe {
        libc::fcntl(fd, F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(fd, libc::F_SETLEASE, libc::F_WRLCK) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_file_names_are_recognized() {
        for name in [
            "temp-7.rdb",
            "temp-7-1.rdb",
            "temp-7-1.aof",
            "temp-1700000000.7.rdb",
            "temp-rewriteaof-7.aof",
            "temp-rewriteaof-bg-7.aof",
        ] {
            assert!(is_unfinished(name), "{name}");
        }
        for name in [
            "dump.rdb",
            "temp.rdb",
            "temp-.rdb",
            "temp-a.rdb",
            "temp-7.txt",
            "temp-7-.rdb",
        ] {
            assert!(!is_unfinished(name), "{name}");
        }
        assert_eq!(replaces("a.conf.tmp-7"), Some("a.conf"));
        assert_eq!(replaces("a.conf.0000000007.tmp"), Some("a.conf"));
        assert_eq!(replaces("a.conf"), None);
    }

    /// Startup cleanup must not remove temporary files that are open, because another server that
    /// shares the directory may be in the middle of a save.
    #[test]
    fn open_files_are_not_removed() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut config = Config::default();
        let set = config.force("dir", &dir.path().to_string_lossy());
        set.expect("a folder");
        let [used, left] = ["temp-1.rdb", "temp-2.rdb"].map(|name| dir.path().join(name));
        let writer = File::create(&used).expect("created");
        std::fs::write(&left, "a part").expect("written");
        remove(&config);
        assert!(used.exists() && !left.exists());
        drop(writer);
        remove(&config);
        assert!(!used.exists());
    }
}
