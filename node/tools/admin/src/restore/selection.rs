//! Resolves the paths on the command line to RDB files.
//!
//! Naming a directory means restoring all data in it, so it is rejected unless its RDB files
//! contain all of that data. A file that is named explicitly is restored as it is.

use super::source::Source;
use super::{append_only, cluster_backup};
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Hint appended to the error for a rejected directory.
pub const NAME_THE_FILES: &str =
    "To restore individual RDB files anyway, specify them instead of the directory";

/// The first bytes of an RDB file of Redis and of Valkey.
const RDB_SIGNATURES: [&[u8]; 2] = [b"REDIS0", b"VALKEY0"];
/// The first bytes of gzip, bzip2, xz, zstd, LZ4 and zip files.
const ARCHIVE_SIGNATURES: [&[u8]; 6] = [
    b"\x1f\x8b",
    b"BZh",
    b"\xfd7zXZ",
    b"\x28\xb5\x2f\xfd",
    b"\x04\x22\x4d\x18",
    b"PK\x03\x04",
];
/// How many levels of subdirectories are searched for files that a restore would skip.
const DEPTH_MAX: usize = 16;

/// The files to restore.
#[derive(Debug, Default)]
pub struct Selection {
    pub sources: Vec<Source>,
    /// Whether a directory was named, in which case the files must form a complete backup.
    pub has_directory: bool,
    /// Whether slots were being migrated key by key while the files were written.
    pub has_open_slots: bool,
    /// Messages for the user.
    pub notes: Vec<String>,
}

/// Resolves `paths` and opens the files.
///
/// # Errors
/// Fails if a path cannot be read, or if its RDB files do not contain all of its data.
pub fn select(paths: &[PathBuf]) -> Result<Selection, String> {
    let mut selection = Selection::default();
    for path in paths {
        match path.is_dir() {
            true => selection.add_directory(path)?,
            false => selection.add_file(path)?,
        }
    }
    let mut sources = selection.sources.iter();
    selection.has_open_slots |= sources.len() > 1 && sources.any(|it| it.header.has_open_slots);
    Ok(selection)
}

impl Selection {
    fn add_directory(&mut self, dir: &Path) -> Result<(), String> {
        let all = entries(dir)?;
        let mut files = all.clone();
        files.retain(|path| has_suffix(path, ".rdb"));
        if all.iter().any(|path| append_only::is_part(path)) {
            let base = append_only::complete_base(dir)?;
            // Other base files are earlier versions of the same data.
            refuse_skipped(dir, &all, |path| {
                has_suffix(path, ".base.rdb") || append_only::is_part(path)
            })?;
            self.sources.push(Source::open(&base)?);
            return Ok(());
        }
        if files.is_empty() {
            let hint = match all.iter().find(|path| is_append_only_directory(path)) {
                Some(log) => format!(
                    ", only the append-only file in {}. {}",
                    log.display(),
                    append_only::ADVICE
                ),
                None => String::new(),
            };
            return Err(format!("{} has no *.rdb file{hint}", dir.display()));
        }
        // `outdated` compares an append-only file with the RDB file next to it.
        refuse_skipped(dir, &all, |path| {
            has_suffix(path, ".rdb") || append_only::is_part(path)
        })?;
        self.has_directory = true;
        let nodes = dir.join(cluster_backup::NODES_FILE);
        if nodes.exists() {
            let selected = cluster_backup::select(&nodes, &files, self);
            return selected.map_err(|reason| format!("{reason}. {NAME_THE_FILES}"));
        }
        for file in files {
            let source = Source::open(&file)?;
            if let Some(reason) = outdated(&source, &all) {
                return Err(format!("{reason}. {NAME_THE_FILES}"));
            }
            self.sources.push(source);
        }
        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> Result<(), String> {
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new("."));
        if has_suffix(path, ".manifest") && path.is_file() {
            self.sources
                .push(Source::open(&append_only::complete_base(dir)?)?);
            return Ok(());
        }
        let source = Source::open(path)?;
        if has_suffix(path, ".base.rdb") && is_append_only_directory(dir) {
            let base = append_only::complete_base(dir)?;
            if base.file_name() != path.file_name() {
                let (path, base) = (path.display(), base.display());
                return Err(format!("{path} is outdated: {base} has replaced it"));
            }
        } else if let Some(reason) = outdated(&source, &entries(dir).unwrap_or_default()) {
            self.notes.push(format!("Warning: {reason}."));
        }
        self.sources.push(source);
        Ok(())
    }
}

/// Returns a message if one of `siblings`, the entries of the file's directory, may contain newer
/// data than the file.
fn outdated(source: &Source, siblings: &[PathBuf]) -> Option<String> {
    let log_end = source.header.log_end.as_deref();
    siblings.iter().find_map(|path| {
        let what = if path.file_name() == Some("raft".as_ref()) && path.is_dir() {
            "the log of a durable node"
        } else if has_suffix(path, ".aof") && *path != source.path
            || is_append_only_directory(path) && append_only::may_be_newer(path, log_end)
        {
            "the append-only file"
        } else {
            return None;
        };
        Some(format!(
            "{} may lack writes that {what} in {} has",
            source.path.display(),
            path.display()
        ))
    })
}

/// Fails if `dir`, whose entries are `all`, has data that would not be restored. `is_handled`
/// selects the files that the caller restores or checks itself.
fn refuse_skipped(
    dir: &Path,
    all: &[PathBuf],
    is_handled: impl Fn(&Path) -> bool,
) -> Result<(), String> {
    // The subdirectories of a node hold the same data as its RDB file, not other backups.
    let is_nodes_own = |path: &Path| {
        path.ends_with("raft") || path.ends_with("before-durable") || is_append_only_directory(path)
    };
    let mut others = all.iter().filter(|it| !is_handled(it) && !is_nodes_own(it));
    match others.find_map(|path| find_backup(path, DEPTH_MAX)) {
        None => Ok(()),
        Some(skipped) => Err(format!(
            "{} looks like a backup, but would not be restored from {}. {NAME_THE_FILES}",
            skipped.display(),
            dir.display()
        )),
    }
}

/// Returns a path at or below `path` that may hold data: an RDB file, an append-only file, an
/// archive, or anything that cannot be inspected, such as a directory more than `depth` levels down.
fn find_backup(path: &Path, depth: usize) -> Option<PathBuf> {
    if path.is_dir() {
        return match (depth.checked_sub(1), entries(path)) {
            (Some(depth), Ok(children)) => children.iter().find_map(|it| find_backup(it, depth)),
            _ if path.ends_with("lost+found") => None,
            _ => Some(path.to_owned()),
        };
    }
    // Opening a FIFO would block.
    if !path.is_file() {
        return None;
    }
    let mut start = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(8).read_to_end(&mut start));
    let starts_with = |signatures: &[&[u8]]| signatures.iter().any(|it| start.starts_with(it));
    let name = path.file_name()?.to_string_lossy().to_lowercase();
    let has_extension = |wanted| name.split(['.', '-']).skip(1).any(|it| it == wanted);
    let is_log = has_extension("log") && !has_extension("rdb") && !has_extension("aof");
    let is_archive = has_suffix(path, ".tar") || starts_with(&ARCHIVE_SIGNATURES);
    let is_backup = starts_with(&RDB_SIGNATURES)
        || append_only::is_part(path)
        || !is_log && (is_archive || read.is_err());
    is_backup.then(|| path.to_owned())
}

fn is_append_only_directory(path: &Path) -> bool {
    path.is_dir() && entries(path).is_ok_and(|all| all.iter().any(|it| append_only::is_part(it)))
}

/// Returns the entries of a directory, sorted by name.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn entries(dir: &Path) -> Result<Vec<PathBuf>, String> {
    let paths = fs::read_dir(dir).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = paths.map_err(|e| format!("{}: {e}", dir.display()))?;
    paths.sort();
    Ok(paths)
}

pub fn has_suffix(path: &Path, suffix: &str) -> bool {
    path.as_os_str().as_bytes().ends_with(suffix.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selects a directory with these files.
    fn select_among(files: &[(&str, &[u8])]) -> Result<Selection, String> {
        let dir = tempfile::tempdir().expect("a directory");
        for (name, content) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(&path, content).expect("written");
        }
        select(&[dir.path().to_owned()])
    }

    #[test]
    fn directory_with_skipped_backups_is_rejected() {
        let rdb: &[u8] = b"REDIS0011";
        let manifest: &[u8] = b"file a.1.base.rdb seq 1 type b\n";
        let plain: [(&str, &[u8]); 1] = [("a.rdb", b"")];
        let append_only: [(&str, &[u8]); 2] = [("a.manifest", manifest), ("a.1.base.rdb", b"")];
        let cases: [(&[_], &str, &[u8]); 10] = [
            (&plain, "b.gz", b"\x1f\x8b\x08"),
            (&plain, "b.rdb.1", rdb),
            (&plain, "prod.login.rdb.gz", b"\x1f\x8b\x08"),
            (&plain, "host2/app.log.rdb", rdb),
            (&plain, "host2/var/lib/valkey/dump.rdb", rdb),
            (&plain, "host2/appendonlydir/a.base.aof", b"*1\r\n"),
            (&plain, "b.RDB", b"VALKEY080"),
            (&plain, "shard2/dump.rdb", rdb),
            (&plain, "shard2/appendonlydir/a.base.rdb", rdb),
            (&append_only, "shard2.rdb", rdb),
        ];
        for (others, name, content) in cases {
            let error = select_among(&[others, &[(name, content)]].concat()).expect_err("rejected");
            assert!(
                error.contains(&format!("{name} looks like a backup")),
                "{error}"
            );
        }
    }

    #[test]
    fn logs_and_checksums_are_not_backups() {
        let selection = select_among(&[
            ("a.rdb", b""),
            ("a.rdb.sha256", b"12ab"),
            ("server.log.1.gz", b"\x1f\x8b"),
        ]);
        assert_eq!(selection.expect("accepted").sources.len(), 1);
    }
}
