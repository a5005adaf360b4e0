//! Who may read the files of a server: its own user alone. They have data, passwords and secrets.
//!
//! The process's umask sees to that, so that no file is forgotten. Files that take the place of
//! others are as open as those were (`holdfast_raft_log::disk::give_access`).

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::Mode;
use rustix::process::umask;

/// What the process was started with.
static GIVEN: OnceLock<Mode> = OnceLock::new();

/// New files are for this user alone from now on. To be called before there are other threads.
pub fn keep_files_private() {
    let closed = Mode::RWXG | Mode::RWXO;
    let given = umask(closed);
    // It may close yet more.
    umask(given | closed);
    // A second call finds what the first one has set.
    let _ = GIVEN.set(given);
}

/// The next program in this process's place gets what this one was started with.
pub fn give_back() {
    if let Some(given) = GIVEN.get() {
        umask(*given);
    }
}

/// Has a new file as open as it would be without [`keep_files_private`], since others are to use it.
pub fn open_to_others(path: &Path, mode: u32) {
    if let Some(given) = GIVEN.get() {
        let mode = mode & !given.as_raw_mode();
        if let Err(e) = std::fs::set_permissions(path, Permissions::from_mode(mode)) {
            tracing::warn!("{} is for this user alone: {e}", path.display());
        }
    }
}

/// Takes the secrets of this node's shards from others. Earlier versions have left them as open as
/// all files.
pub fn close_secrets(logs: &Path) {
    let Ok(shards) = std::fs::read_dir(logs) else {
        return;
    };
    for shard in shards.flatten() {
        let path = shard.path().join(holdfast_raft_log::SECRET_FILE);
        match close(&path) {
            Ok(false) => {}
            Ok(true) => tracing::warn!(
                "Other users of this machine could read the shard's secret, {}. Now they cannot",
                path.display()
            ),
            Err(e) => tracing::warn!(
                "Other users of this machine may read the shard's secret, {}: {e}",
                path.display()
            ),
        }
    }
}

/// Whether others could read a file.
fn close(path: &Path) -> io::Result<bool> {
    let mode = match std::fs::metadata(path) {
        Ok(meta) => meta.permissions().mode(),
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(false);
        }
        Err(e) => return Err(e),
    };
    if mode & 0o077 == 0 {
        return Ok(false);
    }
    std::fs::set_permissions(path, Permissions::from_mode(mode & !0o077))?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_closed() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("shard").join("secret");
        close_secrets(dir.path());
        std::fs::create_dir(path.parent().expect("a folder")).expect("a folder");
        std::fs::write(&path, "a secret").expect("written");
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("set");
        close_secrets(dir.path());
        let mode = std::fs::metadata(&path)
            .expect("a file")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
