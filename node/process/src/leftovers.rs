//! Removes what killed processes have left: files that were about to become others.
//!
//! Several servers may keep their files in one folder, also a Valkey, or a container whose processes
//! have the same ids. So the kernel is asked whether anybody has a file open: only then does it
//! refuse a lease. A file is removed if it is free twice, some time apart, since a writer closes it a
//! moment before it gets its last name. Where the file system knows no leases, all files stay.

use crate::files::file;
use holdfast_executor::config::Config;
use holdfast_raft_log::disk::replaced_by;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Has another signal than `SIGIO` say that a lease ends. `libc` lacks its number.
const F_SETSIG: libc::c_int = 10;

/// From a writer's last sync to the rename is far less.
const PAUSE: Duration = Duration::from_millis(20);

/// Removes what earlier processes have left where this node has its files.
pub fn remove(config: &Config) {
    let mut left = named(&config.dir(), is_unfinished);
    let logs = config.log_path(config.get("appenddirname"));
    let begun = format!("temp-{}.", config.get("appendfilename"));
    left.extend(named(&logs, |name| {
        name.starts_with(&begun) || replaces(name).is_some()
    }));
    let users = Some(config.get("aclfile")).filter(|name| !name.is_empty());
    let users = users.map(|name| config.home_path(name));
    for path in config.file().map(PathBuf::from).into_iter().chain(users) {
        // It may be a link to one elsewhere.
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
                "Removed {}, which a killed process had not finished: {bytes} bytes",
                path.display()
            ),
            Err(e) => tracing::warn!("Can't remove {}: {e}", path.display()),
        }
    }
}

/// The files of a folder with such names.
fn named(dir: &Path, is_left: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    // There may be no such folder yet.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let left = entries.filter(|it| it.file_name().to_str().is_some_and(&is_left));
    left.map(|it| it.path()).collect()
}

/// Whether RDB files and bases of append-only files have such names until they are whole, here or in
/// a Valkey: `temp-7-1.rdb`, `temp-7.rdb`, `temp-1700000000.7.rdb`, `temp-rewriteaof-bg-7.aof`.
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

/// The name of the file that one with this name was to replace. Earlier versions had other names.
fn replaces(name: &str) -> Option<&str> {
    replaced_by(name).or_else(|| {
        let (file, process) = name.rsplit_once(".tmp-")?;
        process.parse::<u32>().is_ok().then_some(file)
    })
}

/// Whether no process of this machine has a file open.
fn is_free(path: &Path) -> bool {
    let mut options = File::options();
    options.read(true);
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let Ok(file) = options.open(path) else {
        return false;
    };
    let fd = file.as_raw_fd();
    // SAFETY: no pointers are involved. The lease ends with the file, at the end of this function.
    // If somebody opens the file before that, this process gets a signal: one that it ignores.
    unsafe {
        libc::fcntl(fd, F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(fd, libc::F_SETLEASE, libc::F_WRLCK) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_tell_what_was_not_finished() {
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

    /// Another server in the same folder may save just now.
    #[test]
    fn files_in_use_stay() {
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
