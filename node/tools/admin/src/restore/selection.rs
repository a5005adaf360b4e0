//! Resolves the paths on the command line to RDB files.
//!
//! Naming a directory means restoring all data in it, so it is rejected unless its RDB files
//! contain all of that data. A file that is named explicitly is restored as it is.

use super::source::Source;
use super::{append_only, cluster_backup};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Hint appended to the error for a rejected directory.
pub const NAME_THE_FILES: &str =
    "To restore individual RDB files anyway, specify them instead of the directory";

/// The name endings of compressed RDB files.
const COMPRESSED: [&str; 6] = [
    ".rdb.gz", ".rdb.bz2", ".rdb.xz", ".rdb.zst", ".rdb.lz4", ".rdb.zip",
];
/// How many levels of subdirectories are searched for files that a restore would skip.
const DEPTH_MAX: usize = 3;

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
            self.sources
                .push(Source::open(&append_only::complete_base(dir)?)?);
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
        if let Some(skipped) = all.iter().find_map(|path| skipped_data(path, 0)) {
            return Err(format!(
                "{} would not be restored: only uncompressed *.rdb files directly in {} are read. \
                 {NAME_THE_FILES}",
                skipped.display(),
                dir.display()
            ));
        }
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

/// Returns a file at or below `path` that seems to hold a backup, but that a restore of the named
/// directory does not read. `depth` is 0 for an entry of that directory.
fn skipped_data(path: &Path, depth: usize) -> Option<PathBuf> {
    if !path.is_dir() {
        let name = path.file_name()?.to_string_lossy();
        let is_compressed = COMPRESSED.iter().any(|end| name.ends_with(end));
        let is_nested = depth > 0 && name.ends_with(".rdb");
        return (is_compressed || is_nested).then(|| path.to_owned());
    }
    // The subdirectories of a node hold the same data as its RDB file, not other backups.
    let is_nodes_own = ["raft", "before-durable"]
        .iter()
        .any(|it| path.ends_with(it));
    if depth == DEPTH_MAX || depth == 0 && (is_nodes_own || is_append_only_directory(path)) {
        return None;
    }
    let children = entries(path).ok()?;
    children.iter().find_map(|it| skipped_data(it, depth + 1))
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

    #[test]
    fn directory_with_skipped_backups_is_rejected() {
        for skipped in [
            "b.rdb.gz",
            "shard2/dump.rdb",
            "shard2/appendonlydir/a.base.rdb",
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let path = dir.path().join(skipped);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(&path, b"").expect("written");
            fs::write(dir.path().join("a.rdb"), b"").expect("written");
            let error = select(&[dir.path().to_owned()]).expect_err("rejected");
            assert!(
                error.contains(&format!("{skipped} would not be restored")),
                "{error}"
            );
        }
    }
}
