//! Resolves the paths on the command line to RDB files.
//!
//! Naming a directory asks for all data in it, and naming a file only for that file. The same
//! checks apply to both: a sign of missing or stale data rejects a directory, and is a warning for
//! a file (see [`Selection::raise`]).

use super::source::Source;
use super::{append_only, cluster_backup};
use crate::common::data_files::{self, Content, entries, has_suffix};
use std::fs;
use std::path::{Path, PathBuf};

/// Hint appended to the error for a rejected directory.
const NAME_THE_FILES: &str =
    "To restore individual RDB files anyway, specify them instead of the directory";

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
    /// Descriptions of data that the files are known to lack.
    pub missing: Vec<String>,
}

/// Resolves `paths` and opens the files.
///
/// # Errors
/// Fails if a path cannot be read, or if its RDB files do not contain all of its data.
pub fn select(paths: &[PathBuf]) -> Result<Selection, String> {
    let mut selection = Selection::default();
    for path in paths {
        let (first, is_directory) = (selection.sources.len(), path.is_dir());
        selection.has_directory |= is_directory;
        match is_directory {
            true => selection.add_directory(path)?,
            false => selection.add_file(path)?,
        }
        let doubts: Vec<String> = selection.sources[first..]
            .iter()
            .filter_map(staleness)
            .collect();
        for doubt in doubts {
            selection.raise(&doubt, is_directory)?;
        }
    }
    let mut sources = selection.sources.iter();
    selection.has_open_slots |= sources.len() > 1 && sources.any(|it| it.header.has_open_slots);
    Ok(selection)
}

impl Selection {
    /// Reports a sign that data is missing or stale.
    ///
    /// # Errors
    /// Fails if it concerns a directory. For files that the user named, it adds a warning.
    pub fn raise(&mut self, doubt: &str, is_directory: bool) -> Result<(), String> {
        if is_directory {
            return Err(format!("{doubt}. {NAME_THE_FILES}"));
        }
        self.notes.push(format!("Warning: {doubt}."));
        Ok(())
    }

    fn add_directory(&mut self, dir: &Path) -> Result<(), String> {
        let all = entries(dir)?;
        let mut files = all.clone();
        files.retain(|path| has_suffix(path, ".rdb"));
        if all.iter().any(|path| append_only::is_part(path)) {
            let base = append_only::complete_base(dir)?;
            self.account_for_rest(dir, &append_only::files_in(dir))?;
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
                None if dir.join("raft").is_dir() => {
                    ", only the log of a durable node. Back up a running node, or see \
                     'holdfast rebuild-shard --help' if its shard is lost"
                        .into()
                }
                None => String::new(),
            };
            return Err(format!("{} has no *.rdb file{hint}", dir.display()));
        }
        let nodes = dir.join(cluster_backup::NODES_FILE);
        if nodes.exists() {
            self.account_for_rest(dir, &[&files[..], std::slice::from_ref(&nodes)].concat())?;
            let selected = cluster_backup::select(&nodes, &files, self);
            return selected.map_err(|reason| format!("{reason}. {NAME_THE_FILES}"));
        }
        for file in &files {
            let source = Source::open(file)?;
            if let Some(reason) = outdated(&source, &all) {
                return Err(format!("{reason}. {NAME_THE_FILES}"));
            }
            self.sources.push(source);
        }
        // The files do not say which server wrote them. An append-only file is therefore attributed
        // to the RDB file only if both are laid out as in one server's directory.
        let log = dir.join("appendonlydir");
        if files.len() == 1 && is_append_only_directory(&log) {
            self.notes.push(format!(
                "Skipping the append-only file in {}: the RDB file was saved after it.",
                log.display()
            ));
            files.extend(append_only::files_in(&log));
        }
        self.account_for_rest(dir, &files)
    }

    /// Fails if an entry of `dir` that is not in `accounted` may hold data. Adds a note for each of
    /// the remaining entries.
    fn account_for_rest(&mut self, dir: &Path, accounted: &[PathBuf]) -> Result<(), String> {
        for other in data_files::others(dir, accounted)? {
            if other.content != Content::Unrelated {
                return Err(format!(
                    "{} may hold data, but would not be restored from {}. {NAME_THE_FILES}",
                    other.path.display(),
                    dir.display()
                ));
            }
            self.notes.push(other.note());
        }
        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> Result<(), String> {
        // Newer data lies next to the file itself, not next to a link to it.
        let target = fs::canonicalize(path).ok().filter(|_| path.is_symlink());
        let path = target.as_deref().unwrap_or(path);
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
        } else if has_suffix(path, ".aof")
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

/// Returns a message if the header, name or real location of a file shows that later writes may be
/// stored elsewhere.
fn staleness(source: &Source) -> Option<String> {
    let real = fs::canonicalize(&source.path).ok()?;
    let (dir, name) = (real.parent()?, real.file_name()?.to_string_lossy());
    let reason = if name.contains(".snapshot") && !name.ends_with(".rdb") {
        "it is the snapshot of a durable node. Later writes are only in that node's log segments, \
         and are not restored"
    } else if real.ancestors().any(|dir| dir.ends_with("before-durable")) {
        "it was written before the server became durable"
    } else if append_only::complete_base(dir).is_ok_and(|base| base == real) {
        return None;
    } else if name.ends_with(".base.rdb") || source.header.is_log_base {
        "it is only the base of an append-only file"
    } else {
        let mut siblings = entries(dir).ok()?;
        siblings.retain(|path| *path != real);
        return outdated(source, &siblings);
    };
    Some(format!(
        "{} may lack writes: {reason}",
        source.path.display()
    ))
}

fn is_append_only_directory(path: &Path) -> bool {
    path.is_dir() && entries(path).is_ok_and(|all| all.iter().any(|it| append_only::is_part(it)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_executor::persistence::aof::{Manifest, Saved};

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
        let cases: [(&[_], &str, &[u8]); 26] = [
            (&plain, "b.rdb.gz", b"Access denied"),
            (&plain, "b.rdb.1", b"Access denied"),
            (&plain, "b.rdb.b64", b"UkVESVMw"),
            (&plain, "b.rdb-20260101", b""),
            (&plain, "b.gpg", b""),
            (&plain, "b.RDB.gpg", b""),
            (&plain, "b.rdb.gz", b""),
            (&append_only, "shard2/b.1.base.rdb", rdb),
            (&append_only, "b.1.base.rdb", rdb),
            (&append_only, "a.2.base.rdb", rdb),
            (&append_only, "b.aof", b"*1\r\n"),
            (&append_only, "raft/1/0001.log", b"\x01\x02"),
            (&plain, "audit-log.tar.gz", b"\x1f\x8b\x08"),
            (&plain, "b.enc", b"Salted__\x01"),
            (&plain, "b.aof.bak", b"*1\r\n"),
            (&plain, "before-durable/dump.rdb", rdb),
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
            assert!(error.contains(&format!("{name} may hold data")), "{error}");
        }
    }

    #[test]
    fn logs_and_checksums_are_not_backups() {
        let selection = select_among(&[
            ("a.rdb", b""),
            ("a.rdb.sha256", b"12ab"),
            ("empty", b""),
            ("a.rdb.graphs", b"HFGRAPH1\0\x01"),
            ("server.log.1.gz", b"\x1f\x8b"),
        ]);
        let selection = selection.expect("accepted");
        assert_eq!((selection.sources.len(), selection.notes.len()), (1, 4));
    }

    #[test]
    fn a_manifest_does_not_vouch_for_an_rdb_file() {
        let mut manifest = Manifest::parse(b"file a.1.base.rdb seq 1 type b\n").expect("valid");
        manifest.saved = Saved::Since;
        for log in ["appendonlydir", "shard2"] {
            let selection = select_among(&[
                ("dump.rdb", b""),
                (&format!("{log}/a.manifest"), &manifest.text()),
                (&format!("{log}/a.1.base.rdb"), b"REDIS0011"),
            ]);
            assert!(selection.expect_err("rejected").contains("may lack writes"));
        }
    }

    #[test]
    fn only_a_servers_own_append_only_directory_is_skipped() {
        let manifest = b"file a.1.base.rdb seq 1 type b\nfile a.1.incr.aof seq 1 type i\n";
        let dump = b"REDIS0011\xfa\x07aof-end\x0ea.1.incr.aof 0\xff\0\0\0\0\0\0\0\0";
        for (log, is_skipped) in [("appendonlydir", true), ("shard2", false)] {
            let selection = select_among(&[
                ("dump.rdb", dump),
                ("dump.rdb.done", b""),
                ("holdfast.target", b""),
                (&format!("{log}/a.manifest"), manifest),
                (&format!("{log}/a.1.base.rdb"), b"REDIS0011"),
                (&format!("{log}/a.1.incr.aof"), b""),
            ]);
            assert_eq!(selection.is_ok(), is_skipped, "{selection:?}");
        }
    }

    #[test]
    fn dangling_link_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("a.rdb"), "").expect("written");
        std::os::unix::fs::symlink("gone", dir.path().join("shard2")).expect("linked");
        let error = select(&[dir.path().to_owned()]).expect_err("rejected");
        assert!(error.contains("shard2 may hold data"), "{error}");
    }

    #[test]
    fn named_file_that_is_partial_or_packed_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("before-durable")).expect("created");
        for (name, content, expected) in [
            ("00000000.snapshot", "REDIS0011", "log segments"),
            ("a.1.base.rdb", "REDIS0011", "only the base"),
            ("before-durable/dump.rdb", "REDIS0011", "became durable"),
            ("a.rdb.bz2", "BZh9", "unpack it"),
            ("a.rdb.age", "age-encryption.org/v1\n", "is encrypted"),
        ] {
            let path = dir.path().join(name);
            fs::write(&path, content).expect("written");
            let output = select(&[path]).map_or_else(|error| error, |it| it.notes.concat());
            assert!(output.contains(expected), "{name}: {output}");
        }
    }

    #[test]
    fn a_link_in_a_directory_is_checked_where_it_points() {
        let [node, backup] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let dump = node.path().join("dump.rdb");
        fs::write(&dump, "").expect("written");
        fs::create_dir(node.path().join("raft")).expect("created");
        std::os::unix::fs::symlink(dump, backup.path().join("a.rdb")).expect("linked");
        let error = select(&[backup.path().to_owned()]).expect_err("rejected");
        assert!(error.contains("may lack writes"), "{error}");
    }

    #[test]
    fn a_file_that_is_overwritten_after_its_selection_is_noticed() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let selection = select(&[file.path().to_owned()]).expect("accepted");
        assert!(selection.sources[0].check_unchanged().is_ok());
        file.as_file()
            .set_modified(std::time::UNIX_EPOCH)
            .expect("set");
        assert!(selection.sources[0].check_unchanged().is_err());
    }

    #[test]
    fn only_older_files_of_a_cluster_backup_are_skipped() {
        let rdb = |time: u8| [b"REDIS0011\xfa\x05ctime\x01", &[time, 0xff][..], &[0; 8]].concat();
        for (time, is_skipped) in [(b'4', true), (b'6', false)] {
            let selection = select_among(&[
                ("valkey-node-a.rdb", &rdb(b'5')),
                ("valkey-node-b.rdb", &rdb(time)),
                (
                    "nodes.json",
                    br#"[{"name":"a","replicate":null,"slots":[[0,16383]]}]"#,
                ),
            ]);
            assert_eq!(selection.is_ok(), is_skipped, "{selection:?}");
        }
    }
}
