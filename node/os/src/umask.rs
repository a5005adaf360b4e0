//! Restricts the server's files to its own user, because they contain data, passwords and secrets.
//!
//! This is done through the process umask, so that no file is missed. A file that replaces another
//! keeps the old file's permissions (`holdfast_raft_log::disk::copy_access_rights`).

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::Mode;
use rustix::process::umask;

/// The umask that the process started with.
static GIVEN: OnceLock<Mode> = OnceLock::new();

/// Sets the umask so that new files are accessible only to this user. Must be called before other
/// threads start.
pub fn restrict_new_files() {
    let closed = Mode::RWXG | Mode::RWXO;
    let given = umask(closed);
    // Keep any stricter bits of the original umask.
    umask(given | closed);
    // Only the first call sees the original umask.
    let _ = GIVEN.set(given);
}

/// Restores the original umask, for a program that is about to replace this process.
pub fn give_back() {
    if let Some(given) = GIVEN.get() {
        umask(*given);
    }
}

/// Gives a file that other users need the permissions it would have had without
/// [`restrict_new_files`].
pub fn open_to_others(path: &Path, mode: u32) {
    if let Some(given) = GIVEN.get() {
        let mode = mode & !given.as_raw_mode();
        if let Err(e) = std::fs::set_permissions(path, Permissions::from_mode(mode)) {
            tracing::warn!(
                "{} remains accessible only to this user: {e}",
                path.display()
            );
        }
    }
}

/// Removes group and other permissions from the shard secret files. Earlier versions created them
/// with the default permissions.
pub fn restrict_secrets(logs: &Path) {
    let Ok(shards) = std::fs::read_dir(logs) else {
        return;
    };
    for shard in shards.flatten() {
        let path = shard.path().join(holdfast_raft_log::SECRET_FILE);
        match close(&path) {
            Ok(false) => {}
            Ok(true) => tracing::warn!(
                "The shard's secret, {}, was readable by other users of this machine. Its \
                 permissions have been restricted",
                path.display()
            ),
            Err(e) => tracing::warn!(
                "The shard's secret, {}, may be readable by other users of this machine: {e}",
                path.display()
            ),
        }
    }
}

/// Makes a file private. Returns `true` if other users had access to it.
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
    fn secrets_are_made_private() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("shard").join("secret");
        restrict_secrets(dir.path());
        std::fs::create_dir(path.parent().expect("a folder")).expect("a folder");
        std::fs::write(&path, "a secret").expect("written");
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("set");
        restrict_secrets(dir.path());
        let mode = std::fs::metadata(&path)
            .expect("a file")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
