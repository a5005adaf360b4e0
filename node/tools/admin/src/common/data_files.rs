//! Accounts for every entry of a directory that a command loads data from.
//!
//! The command lists the files that it loads, and [`others`] classifies all the rest by content. A
//! file counts as free of data only if it is recognized as something else.

use holdfast_executor::persistence::aof::Manifest;
use holdfast_rdb::{Event, RdbReader, ReadOptions};
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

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
/// The first bytes of the `._NAME` file in which macOS stores the attributes of `NAME`.
const APPLE_DOUBLE: [u8; 4] = *b"\0\x05\x16\x07";
/// The first bytes of executables, of cached search graphs, and of the metadata files of macOS.
const UNRELATED_SIGNATURES: [&[u8]; 4] = [b"\x7fELF", b"HFGRAPH", b"\0\0\0\x01Bud1", &APPLE_DOUBLE];
/// The extensions of backups and of archives that may contain one.
const BACKUP_EXTENSIONS: [&str; 16] = [
    "rdb", "gpg", "age", "enc", "zstd", "gzip", "gz", "bz2", "xz", "zst", "lz4", "zip", "tar",
    "tgz", "b64", "base64",
];
/// The suffixes of files that scripts create empty on purpose.
const MARKER_SUFFIXES: [&str; 3] = [".done", ".lock", ".ok"];
/// How many levels of subdirectories are searched.
const DEPTH_MAX: usize = 16;
/// How much of a file is examined.
const PROBE_BYTES: u64 = 512;

/// What a file may contain. Later variants are more likely to be data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Content {
    /// Nothing that can be loaded, such as text or a rotated server log.
    Unrelated,
    /// An archive or an unknown format. It may be a backup, but no server runs from it.
    Opaque,
    /// An RDB or append-only file, or something that cannot be inspected.
    Data,
}

/// A directory entry that is not loaded.
#[derive(Debug)]
pub struct Other {
    /// The entry or, if it is a directory that may hold data, the file in it that shows this.
    pub path: PathBuf,
    pub content: Content,
}

impl Other {
    /// Returns the message that tells the user that the entry is skipped.
    pub fn note(&self) -> String {
        format!(
            "Skipping {}: not an RDB or append-only file.",
            self.path.display()
        )
    }
}

/// Classifies the entries of `dir` that are not in `accounted`. Omits empty directories.
///
/// # Errors
/// Fails if `dir` cannot be read.
pub fn others(dir: &Path, accounted: &[PathBuf]) -> Result<Vec<Other>, String> {
    let mut found = Vec::new();
    for path in entries(dir)?.iter().filter(|it| !accounted.contains(it)) {
        match accounted.iter().any(|it| it.starts_with(path)) {
            true => found.extend(others(path, accounted)?),
            false => found.extend(classify(path, DEPTH_MAX)),
        }
    }
    Ok(found)
}

fn classify(path: &Path, depth: usize) -> Option<Other> {
    let other = |content| Other {
        path: path.to_owned(),
        content,
    };
    if !path.is_dir() {
        return content_of(path).unwrap_or(Some(Content::Data)).map(other);
    }
    let (Some(depth), Ok(children)) = (depth.checked_sub(1), entries(path)) else {
        // Only root can read this directory, which many file systems have.
        return Some(other(match path.ends_with("lost+found") {
            true => Content::Unrelated,
            false => Content::Data,
        }));
    };
    let mut worst = None;
    for child in children.iter().filter_map(|it| classify(it, depth)) {
        match child.content {
            Content::Data => return Some(child),
            Content::Opaque => worst = Some(child),
            Content::Unrelated => worst = worst.or_else(|| Some(other(Content::Unrelated))),
        }
    }
    worst
}

/// Returns `None` for a socket.
fn content_of(path: &Path) -> io::Result<Option<Content>> {
    let kind = fs::metadata(path)?.file_type();
    // Opening a FIFO would block.
    if !kind.is_file() {
        return Ok((!kind.is_socket()).then_some(Content::Opaque));
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut start = Vec::new();
    match fs::File::open(path) {
        Err(_) if is_log_name(&name) => return Ok(Some(Content::Unrelated)),
        file => file?.take(PROBE_BYTES).read_to_end(&mut start)?,
    };
    let starts_with = |signatures: &[&[u8]]| signatures.iter().any(|it| start.starts_with(it));
    // Other lines that start with `#` are comments, as in a configuration file.
    let has_commands = starts_with(&[b"*", b"#TS:"]) && starts_with_commands(&start);
    let has_data_name = [".rdb", ".aof", ".manifest"]
        .iter()
        .any(|it| name.ends_with(it));
    let is_text = start
        .iter()
        .all(|b| !b.is_ascii_control() || b.is_ascii_whitespace());
    let is_encrypted = starts_with(&[b"-----BEGIN PGP MESSAGE", b"-----BEGIN AGE"]);
    // A failed download can leave an error message under the backup's name.
    let lower = name.to_lowercase();
    let stem = lower.trim_end_matches(|c: char| !c.is_alphabetic());
    let has_backup_name = [&*lower, stem].iter().any(|name| {
        name.rsplit_once('.')
            .is_some_and(|(_, it)| BACKUP_EXTENSIONS.contains(&it))
    });
    Ok(if start.is_empty() {
        // A failed backup leaves an empty file.
        let mut parts = lower.split(|c: char| !c.is_alphanumeric());
        let is_backup = parts.any(|it| BACKUP_EXTENSIONS.contains(&it));
        let is_marker = MARKER_SUFFIXES.iter().any(|it| lower.ends_with(it));
        Some(match is_backup && !is_marker && !is_log_name(&name) {
            true => Content::Opaque,
            false => Content::Unrelated,
        })
    } else if starts_with(&RDB_SIGNATURES) || has_commands || has_data_name {
        Some(Content::Data)
    } else if is_text && !is_encrypted && !has_backup_name
        || starts_with(&UNRELATED_SIGNATURES)
        || is_archive(&start) && is_log_name(&name)
    {
        Some(Content::Unrelated)
    } else {
        Some(Content::Opaque)
    })
}

/// Recognizes names such as `a.log`, `a.log.1.gz` and `a.log-20260101.xz`.
fn is_log_name(name: &str) -> bool {
    let mut compressions = [".gz", ".bz2", ".xz", ".zst"].iter();
    let name = compressions
        .find_map(|it| name.strip_suffix(it))
        .unwrap_or(name);
    name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.' || c == '-')
        .ends_with(".log")
}

/// Returns whether `start` is the start of a compressed file or a tar archive.
pub fn is_archive(start: &[u8]) -> bool {
    let starts_with = |signatures: &[&[u8]]| signatures.iter().any(|it| start.starts_with(it));
    let is_tar = start.get(257..262) == Some(b"ustar") && !starts_with(&RDB_SIGNATURES);
    is_tar || starts_with(&ARCHIVE_SIGNATURES)
}

/// Returns whether `bytes` look like the start of an append-only file's commands or annotations.
pub fn starts_with_commands(bytes: &[u8]) -> bool {
    let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else {
        return false;
    };
    match &bytes[..end] {
        [b'*', count @ ..] => !count.is_empty() && count.iter().all(u8::is_ascii_digit),
        [b'#', text @ ..] => text.len() > 1 && text.iter().all(|b| (b' '..=b'~').contains(b)),
        _ => false,
    }
}

/// Returns the manifest at `path` and the files that it accounts for: those that it lists, and
/// their earlier versions. Returns `None` if the manifest cannot be read.
pub fn manifest_files(path: &Path) -> Option<Vec<PathBuf>> {
    let manifest = Manifest::parse(&fs::read(path).ok()?).ok()?;
    let dir = path.parent()?;
    let path_of = |name: &[u8]| dir.join(OsStr::from_bytes(name));
    let oldest = manifest.base.iter().chain(manifest.incr.first());
    let oldest: Vec<PathBuf> = oldest.map(|part| path_of(&part.name)).collect();
    let mut files = entries(dir).ok()?;
    files.retain(|file| {
        let mut pairs = oldest
            .iter()
            .filter_map(|it| version_of(file).zip(version_of(it)));
        pairs.any(|(file, listed)| file.0 == listed.0 && file.1 < listed.1)
    });
    let parts = manifest
        .base
        .iter()
        .chain(&manifest.incr)
        .chain(&manifest.history);
    files.extend(parts.map(|part| path_of(&part.name)));
    files.push(path.to_owned());
    Some(files)
}

/// Splits a name such as `a.aof.7.base.rdb` into `(["a.aof", "base"], 7)`.
fn version_of(path: &Path) -> Option<([&str; 2], u64)> {
    let (rest, kind) = path.file_stem()?.to_str()?.rsplit_once('.')?;
    let (prefix, number) = rest.rsplit_once('.')?;
    Some(([prefix, kind], number.parse().ok()?))
}

/// Returns the Unix time in seconds at which an RDB file was created, according to its header.
pub fn rdb_created_s(path: &Path) -> Option<u64> {
    let mut start = Vec::new();
    fs::File::open(path)
        .ok()?
        .take(PROBE_BYTES)
        .read_to_end(&mut start)
        .ok()?;
    let mut reader = RdbReader::with_options(ReadOptions {
        relaxed: true,
        ..ReadOptions::default()
    });
    reader.feed(&start);
    loop {
        if let Event::Aux { name, value } = reader.poll().ok()??
            && name == b"ctime"
        {
            return String::from_utf8(value).ok()?.parse().ok();
        }
    }
}

/// Returns whether a file only holds the attributes of another, whose extension it shares.
fn is_apple_double(path: &Path) -> bool {
    let mut start = [0; APPLE_DOUBLE.len()];
    path.file_name()
        .is_some_and(|it| it.as_bytes().starts_with(b"._"))
        && path.is_file()
        && fs::File::open(path).is_ok_and(|mut it| it.read_exact(&mut start).is_ok())
        && start == APPLE_DOUBLE
}

/// Returns the entries of a directory, sorted by name, without the `._*` files of macOS.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn entries(dir: &Path) -> Result<Vec<PathBuf>, String> {
    let paths = fs::read_dir(dir).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = paths.map_err(|e| format!("{}: {e}", dir.display()))?;
    paths.retain(|it| !is_apple_double(it));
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
    fn metadata_of_macos_is_recognized_by_name_and_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        fs::create_dir(path("__MACOSX")).unwrap();
        for name in ["._a.rdb", "._a.aof.manifest", "__MACOSX/._a.rdb", "b.rdb"] {
            fs::write(path(name), APPLE_DOUBLE).unwrap();
        }
        fs::write(path("._c.rdb"), "REDIS0011").unwrap();
        let found = others(dir.path(), &[]).unwrap().into_iter();
        assert_eq!(
            Vec::from_iter(found.map(|it| it.path)),
            ["._c.rdb", "b.rdb"].map(path)
        );
    }
}
