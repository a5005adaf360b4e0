//! The RDB and append-only files of the server being converted.

use crate::common::age::{span, unix_s, write_s_max};
use crate::common::data_files::{self, Content};
use holdfast_executor::config::Config;
use holdfast_os::locks::MAKING;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The path, length and modification time of each file.
type Stamps = Vec<(PathBuf, u64, SystemTime)>;

pub struct OldFiles {
    dir: PathBuf,
    /// The entries of `dir` that hold data.
    names: Vec<String>,
    rdb: PathBuf,
    /// `appenddirname`
    log_dir: String,
    /// Whether the data must be loaded with `appendonly yes`.
    pub has_log: bool,
    stamps: Stamps,
}

impl OldFiles {
    /// Locates the data files.
    ///
    /// # Errors
    /// Fails if there is no data, or if it is ambiguous which files are current.
    pub fn find(config: &Config) -> Result<OldFiles, String> {
        // Before Redis 7, the AOF was a single file next to the RDB file.
        let all = ["dbfilename", "appenddirname", "appendfilename"].map(|name| config.get(name));
        let [rdb, log_dir, log_file] = all;
        let exists = |name: &str| config.path(name).exists();
        let log = [log_dir, log_file].into_iter().find(|name| exists(name));
        let dir = config.dir();
        account_for_rest(&dir, all)?;
        match log {
            None if !exists(rdb) => {
                return Err(format!(
                    "there is no data in {}. Start the server with 'durability quorum'",
                    dir.display()
                ));
            }
            None if config.yes("appendonly") => {
                return Err(format!(
                    "'appendonly' is on, but {} is missing, so {} may lack writes. To convert that \
                     file anyway, add --appendonly no",
                    config.path(log_dir).display(),
                    config.path(rdb).display()
                ));
            }
            Some(log) if exists(rdb) && !config.yes("appendonly") => {
                return Err(format!(
                    "{} and {} both exist. If the server ran with 'appendonly yes', add \
                     --appendonly yes. Otherwise move the second one away",
                    config.path(rdb).display(),
                    config.path(log).display()
                ));
            }
            _ => {}
        }
        let names = all.into_iter().filter(|name| exists(name));
        let names: Vec<String> = names.map(str::to_owned).collect();
        let stamps = stamps(&dir, &names)?;
        // Without its manifest a server ignores the append-only directory, and starts empty.
        let log_path = config.path(log_dir);
        let manifest = log_path.join(format!("{log_file}.manifest"));
        if !manifest.exists() && stamps.iter().any(|(path, ..)| path.starts_with(&log_path)) {
            return Err(format!(
                "{} is missing, so the files next to it cannot be loaded. Check 'appendfilename'",
                manifest.display()
            ));
        }
        Ok(OldFiles {
            rdb: dir.join(rdb),
            dir,
            names,
            log_dir: log_dir.to_owned(),
            has_log: log.is_some(),
            stamps,
        })
    }

    /// Returns the latest modification time of the files that a server would load: the AOF files if
    /// there are any, and otherwise the RDB file.
    fn loaded_at(&self) -> Option<SystemTime> {
        // Ignore the manifest, which can be rewritten without any change to the data.
        let is_log =
            |path: &Path| *path != self.rdb && path.extension() != Some("manifest".as_ref());
        let loaded = self
            .stamps
            .iter()
            .filter(|(path, ..)| !self.has_log || is_log(path));
        loaded.map(|(.., modified)| *modified).max()
    }

    /// Returns the Unix time in seconds at which the data to be converted was last written.
    pub fn written_s(&self) -> Option<u64> {
        let created_s = data_files::rdb_created_s(&self.rdb).filter(|_| !self.has_log);
        created_s.or(self.loaded_at().map(unix_s))
    }

    /// If both kinds of files exist, returns why the RDB file may have data that the append-only
    /// file lacks. `log_keys` is the number of keys in the append-only file.
    pub fn doubt_about_log(&self, log_keys: u64) -> Option<String> {
        let rdb = self.stamps.iter().find(|(path, ..)| *path == self.rdb);
        let (path, bytes, modified) = rdb.filter(|_| self.has_log)?;
        let is_copy = data_files::rdb_created_s(path)
            .is_some_and(|at_s| unix_s(*modified).saturating_sub(at_s) > write_s_max(*bytes));
        let reason = match self.loaded_at().map(|at| modified.duration_since(at)) {
            _ if log_keys == 0 => "is next to an append-only file without keys".to_owned(),
            _ if is_copy => "was copied, so it may be newer than the append-only file".to_owned(),
            Some(Ok(lead)) if !lead.is_zero() => {
                format!(
                    "was written {} after the append-only file",
                    span(lead.as_secs())
                )
            }
            _ => return None,
        };
        Some(format!("{} {reason}", path.display()))
    }

    /// Copies the files into `to`, because a server may modify the files that it loads.
    pub fn copy_to(&self, to: &Path) -> Result<(), String> {
        for (path, ..) in &self.stamps {
            let copy = to.join(path.strip_prefix(&self.dir).unwrap_or(path));
            let made = fs::create_dir_all(copy.parent().unwrap_or(to));
            let copied = made.and_then(|()| fs::copy(path, &copy));
            copied.map_err(|e| format!("copying {} to {}: {e}", path.display(), copy.display()))?;
        }
        Ok(())
    }

    /// Checks whether the server that loaded the copies in `to` cut off an incomplete end of an
    /// AOF. If so, returns the original file's path and the number of bytes that were removed from
    /// its copy.
    pub fn truncated_in(&self, to: &Path) -> Option<(&Path, u64)> {
        self.stamps.iter().find_map(|(path, bytes, _)| {
            // Look for every copy in `log_dir`. A single-file AOF from before Redis 7 starts
            // outside that directory, but the server moves it there when loading it.
            let copy = fs::metadata(to.join(&self.log_dir).join(path.file_name()?)).ok()?;
            let is_log = path.extension().is_some_and(|it| it == "aof");
            (is_log && copy.len() < *bytes).then(|| (path.as_path(), bytes - copy.len()))
        })
    }

    /// Checks that the files have not been modified.
    ///
    /// # Errors
    /// Fails if a file has changed since [`OldFiles::find`].
    pub fn check_unchanged(&self) -> Result<(), String> {
        match stamps(&self.dir, &self.names)? == self.stamps {
            true => Ok(()),
            false => Err(format!(
                "the files in {} have changed during the conversion. Stop the server first",
                self.dir.display()
            )),
        }
    }

    pub fn move_to(&self, to: &Path) -> io::Result<()> {
        fs::create_dir_all(to)?;
        let mut names = self.names.iter();
        names.try_for_each(|name| fs::rename(self.dir.join(name), to.join(name)))
    }
}

/// Fails if `dir` has data files that a server with these file names would not load. Prints the
/// other entries that are not converted.
fn account_for_rest(dir: &Path, [rdb, log_dir, log_file]: [&str; 3]) -> Result<(), String> {
    let manifest = dir.join(log_dir).join(format!("{log_file}.manifest"));
    // A missing or damaged manifest gets a more specific error later.
    let mut loaded = data_files::manifest_files(&manifest)
        .unwrap_or_else(|| vec![dir.join(log_dir), dir.join(log_file)]);
    loaded.extend([rdb, MAKING, super::BEFORE].map(|name| dir.join(name)));
    // A dangling link is not loaded.
    loaded.retain(|path| path.exists());
    for other in data_files::others(dir, &loaded)? {
        if other.content == Content::Data {
            return Err(format!(
                "{} may hold data, but would not be converted. Pass the 'dir', 'dbfilename', \
                 'appenddirname' and 'appendfilename' that the server ran with, or move it out of {}",
                other.path.display(),
                dir.display()
            ));
        }
        println!("{}", other.note());
    }
    Ok(())
}

fn stamps(dir: &Path, names: &[String]) -> Result<Stamps, String> {
    let read = || {
        let mut paths = Vec::new();
        for path in names.iter().map(|name| dir.join(name)) {
            if !path.is_dir() {
                paths.push(path);
                continue;
            }
            for entry in fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        }
        paths.sort();
        let stamp = |path: PathBuf| {
            let metadata = fs::metadata(&path)?;
            Ok((path, metadata.len(), metadata.modified()?))
        };
        paths.into_iter().map(stamp).collect::<io::Result<Stamps>>()
    };
    read().map_err(|e| format!("{}: {e}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn the_append_only_file_is_trusted_only_if_it_is_known_to_be_newer() {
        let dir = tempfile::tempdir().expect("a directory");
        let rdb = dir.path().join("dump.rdb");
        fs::write(&rdb, b"REDIS0011\xfa\x05ctime\x041000\xff\0\0\0\0\0\0\0\0").expect("written");
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        for (rdb_s, log_s, log_keys, is_trusted) in [
            (1001, 2000, 1, true),
            (1001, 2000, 0, false),
            (1001, 900, 1, false),
            (90_000, 90_001, 1, false),
        ] {
            let files = OldFiles {
                dir: dir.path().to_owned(),
                names: Vec::new(),
                rdb: rdb.clone(),
                log_dir: String::new(),
                has_log: true,
                stamps: vec![(rdb.clone(), 1, at(rdb_s)), ("a.aof".into(), 1, at(log_s))],
            };
            assert_eq!(files.doubt_about_log(log_keys).is_none(), is_trusted);
        }
    }
}
