//! Atomic file replacement on the real file system, preserving access rights.
//!
//! The new file inherits the owner, group and permissions of the file that it replaces, so that an
//! administrator's settings are kept. If there was no old file, the process's umask applies.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use super::std_disk::sync_file;
use super::{sync_names, temporary};

/// Atomically replaces a small text file: after a crash, it contains either its old content or all
/// of `data`. If `path` is a symbolic link, its target is replaced. `sync_dir` is called to make
/// the rename durable.
///
/// Some files are writable but cannot be replaced, such as a file that is bind-mounted into a
/// container, or one in a directory owned by another user. These are overwritten in place. A
/// machine crash during that write may leave a mix of both contents, but a process crash is
/// harmless.
///
/// # Errors
/// Returns any disk error. The old content is kept, unless restoring it after an in-place write
/// also fails.
pub fn replace_file(
    path: &Path,
    data: &[u8],
    is_wanted: impl Fn() -> io::Result<()>,
    sync_dir: impl Fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let old = match std::fs::symlink_metadata(path) {
        Ok(old) if old.is_symlink() => {
            return replace_file(&std::fs::canonicalize(path)?, data, is_wanted, sync_dir);
        }
        Ok(old) => Some(old),
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        Err(e) => return Err(e),
    };
    is_wanted()?;
    let put = || {
        let (file, tmp) = create_temporary(path)?;
        let written = old
            .as_ref()
            .map_or(Ok(()), |old| copy_access_rights(&file, old));
        let renamed = written
            .and_then(|()| file.write_all_at(data, 0))
            .and_then(|()| sync_file(&file, &tmp))
            .and_then(|()| is_wanted())
            .and_then(|()| std::fs::rename(&tmp, path));
        if renamed.is_err() {
            // Best-effort cleanup to free the space.
            let _ = std::fs::remove_file(&tmp);
        }
        renamed
    };
    match put() {
        Ok(()) => sync_dir(path.parent().unwrap_or(Path::new("."))),
        Err(error) if old.is_some_and(|old| old.is_file()) && cannot_replace(&error) => {
            write_in_place(path, data)
        }
        Err(error) => Err(error),
    }
}

/// Atomically replaces a small file, like [`replace_file`]. This variant blocks, cannot be
/// cancelled, and succeeds on file systems that cannot sync directories.
///
/// # Errors
/// Same as [`replace_file`].
pub fn replace_now(path: &Path, data: &[u8]) -> io::Result<()> {
    replace_file(path, data, || Ok(()), sync_names)
}

/// Creates a temporary file next to `path`. Skips existing names, which may belong to earlier or
/// concurrent processes.
fn create_temporary(path: &Path) -> io::Result<(File, std::path::PathBuf)> {
    loop {
        let tmp = temporary(path);
        match File::create_new(&tmp) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            created => return created.map(|file| (file, tmp)),
        }
    }
}

/// Returns whether a file whose replacement failed with `error` may still be writable in place.
pub fn cannot_replace(error: &io::Error) -> bool {
    use io::ErrorKind::{CrossesDevices, PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
    matches!(
        error.kind(),
        PermissionDenied | ReadOnlyFilesystem | ResourceBusy | CrossesDevices
    )
}

/// Overwrites a text file in place, after reserving the space. The data is padded with newlines to
/// the old length, so a process crash before the truncation leaves only trailing blank lines.
fn write_in_place(path: &Path, data: &[u8]) -> io::Result<()> {
    let mut file = File::options().read(true).write(true).open(path)?;
    let mut old = Vec::new();
    file.read_to_end(&mut old)?;
    reserve_space(&file, data.len())?;
    let put = |text: &[u8], len: usize| {
        file.write_all_at(text, 0)?;
        file.set_len(len as u64)?;
        file.sync_all()
    };
    let mut padded = data.to_vec();
    padded.resize(old.len().max(data.len()), b'\n');
    put(&padded, data.len()).inspect_err(|_| {
        // Try to restore the old content. The original error is reported either way.
        let _ = put(&old, old.len());
    })
}

/// Reserves `len` bytes for `file`. Fails only if the disk is full or the quota is exceeded.
fn reserve_space(file: &File, len: usize) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, len.max(1) as u64) {
        Err(e @ (rustix::io::Errno::NOSPC | rustix::io::Errno::DQUOT)) => Err(e.into()),
        // Not all file systems support `fallocate`.
        _ => Ok(()),
    }
}

/// Creates or truncates the file at `path`, which will later replace `old`, and copies the access
/// rights of `old` to it.
///
/// # Errors
/// Returns any disk error.
pub fn create_for(path: &Path, old: &Path) -> io::Result<File> {
    let file = File::create(path)?;
    // The old file may not exist.
    if let Ok(old) = std::fs::metadata(old) {
        copy_access_rights(&file, &old)?;
    }
    Ok(file)
}

/// Copies the owner, group and permissions from `old` to `file`, as far as this process is allowed
/// to.
///
/// # Errors
/// Returns any disk error.
pub fn copy_access_rights(file: &File, old: &Metadata) -> io::Result<()> {
    let own = file.metadata()?;
    let mut mode = old.permissions().mode();
    if own.uid() != old.uid() {
        // Only root can change a file's owner.
        let _ = fchown(file, Some(old.uid()), None);
    }
    if own.gid() != old.gid() && fchown(file, None, Some(old.gid())).is_err() {
        // Clear the group permissions, which were meant for a different group.
        mode &= !0o070;
    }
    permit(file, Permissions::from_mode(mode))
}

/// Sets the file's permissions only if they differ from `wanted`. On some volumes all files have
/// the same permissions, and `chmod` fails for everyone but the owner, even if it changes nothing.
fn permit(file: &File, wanted: Permissions) -> io::Result<()> {
    match file.metadata()?.permissions() == wanted {
        true => Ok(()),
        false => file.set_permissions(wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn mode(path: &Path) -> u32 {
        let meta = std::fs::metadata(path).expect("a file");
        meta.permissions().mode() & 0o777
    }

    #[test]
    fn symlinks_and_permissions_are_preserved() {
        let dir = tempfile::tempdir().expect("a folder");
        let [file, link] = ["file", "link"].map(|name| dir.path().join(name));
        std::fs::write(&file, "a long text").expect("written");
        std::fs::set_permissions(&file, Permissions::from_mode(0o640)).expect("set");
        symlink("file", &link).expect("a link");
        replace_now(&link, b"short").expect("replaced");
        assert!(link.is_symlink());
        assert_eq!(std::fs::read(&file).expect("read"), b"short");
        assert_eq!(mode(&file), 0o640);
        let next = dir.path().join("next");
        create_for(&next, &file).expect("created");
        assert_eq!(mode(&next), 0o640);
    }

    /// Each replacement must use its own temporary file, because several nodes may share an ACL
    /// file and a cancelled replacement may keep running briefly.
    #[test]
    fn each_replacement_uses_a_unique_temporary_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("users.acl");
        let number_of = |tmp: &Path| {
            let name = tmp.with_extension("");
            let digits = name.extension().expect("a number");
            digits.to_string_lossy().parse::<u64>().expect("a number")
        };
        let (_, first) = create_temporary(&path).expect("created");
        for ahead in 1..100 {
            let number = number_of(&first) + ahead;
            let taken = dir.path().join(format!("users.acl.{number:010}.tmp"));
            std::fs::write(taken, "of another process").expect("written");
        }
        let (_, next) = create_temporary(&path).expect("created");
        assert!(number_of(&next) >= number_of(&first) + 100);
    }

    #[test]
    fn in_place_write_leaves_only_the_new_content() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("server.conf");
        for text in ["port 7000\n", "port 7000\nmaxmemory 5\n", "port 1\n"] {
            std::fs::write(&path, "port 7000\ntimeout 5\n").expect("written");
            write_in_place(&path, text.as_bytes()).expect("written");
            assert_eq!(std::fs::read_to_string(&path).expect("read"), text);
        }
    }

    /// Checks that `chmod` is skipped when the permissions already match. Otherwise, on a volume
    /// that forbids `chmod`, the manifest of an append-only file could not be replaced, and the
    /// file would grow without bound.
    #[cfg(target_os = "linux")]
    #[test]
    fn chmod_is_skipped_when_permissions_match() {
        // Not even root can change the permissions of a process's `/proc` files.
        let file = File::open("/proc/self/status").expect("a file");
        let permissions = file.metadata().expect("it is there").permissions();
        permit(&file, permissions).expect("nothing to do");
    }

    /// A file that is bind-mounted into a container must be written in place. On a full disk,
    /// keeping the old content is safer.
    #[test]
    fn only_a_file_that_cannot_be_replaced_is_written_in_place() {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem, ResourceBusy, StorageFull};
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("server.conf");
        let replace = |kind: io::ErrorKind| {
            // `is_wanted` is called at the start and again just before the rename. Fail the second
            // call.
            let asked = std::cell::Cell::new(false);
            let is_wanted = || match asked.replace(true) {
                true => Err(kind.into()),
                false => Ok(()),
            };
            replace_file(&path, b"new", is_wanted, sync_names).is_ok()
        };
        assert!(!replace(ResourceBusy), "there is nothing to write to");
        for (kind, left) in [
            (ResourceBusy, "new"),
            (PermissionDenied, "new"),
            (ReadOnlyFilesystem, "new"),
            (StorageFull, "old"),
        ] {
            std::fs::write(&path, "old").expect("written");
            assert_eq!(replace(kind), left == "new", "{kind:?}");
            assert_eq!(std::fs::read_to_string(&path).expect("read"), left);
            let names = std::fs::read_dir(dir.path()).expect("listed");
            assert_eq!(names.count(), 1, "{kind:?}");
        }
    }
}
