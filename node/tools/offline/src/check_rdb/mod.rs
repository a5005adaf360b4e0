//! `holdfast check-rdb FILE`: validates an RDB file and summarizes its contents.
//!
//! Output and exit status match `valkey-check-rdb`, and the program can also be invoked under that
//! name.

mod key_file;
mod stats;

use holdfast_engine::catalog::Kind;
use holdfast_rdb::{Event, Fault, RdbError, RdbReader, ReadOptions, is_known_version};
use stats::Stats;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

/// Chunk size for reading the file.
const READ_BYTES: usize = 256 << 10;
/// The newest native RDB version. Versions 12 to 79 belong to other servers.
const NEWEST: u32 = 80;
const FOREIGN: std::ops::RangeInclusive<u32> = 12..=79;

/// Display names of the RDB value types, indexed by type code.
const KINDS: [&str; 28] = [
    "string",
    "list-linked",
    "set-hashtable",
    "zset-v1",
    "hash-hashtable",
    "zset-v2",
    "module-pre-release",
    "module-value",
    "",
    "hash-zipmap",
    "list-ziplist",
    "set-intset",
    "zset-ziplist",
    "hash-ziplist",
    "quicklist",
    "stream",
    "hash-listpack",
    "zset-listpack",
    "quicklist-v2",
    "stream-v2",
    "set-listpack",
    "stream-v3",
    "hash-volatile-items",
    "",
    "hash-hashtable-md",
    "hash-listpack-md",
    "stream-v4",
    "stream-v5",
];

/// Output format of the statistics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Format {
    #[default]
    Table,
    Info,
    Csv,
}

/// Returns whether `program` is one of the names that invoke this command.
pub fn is_name(program: &std::ffi::OsStr) -> bool {
    crate::is_tool(program, "check-rdb")
}

/// Runs the command. `args` excludes the command name.
pub fn run(args: impl Iterator<Item = std::ffi::OsString>) -> ExitCode {
    let args: Vec<String> = args.map(|a| a.to_string_lossy().into_owned()).collect();
    let mut out = io::stdout().lock();
    let Some(options) = Options::parse(&args) else {
        eprintln!(
            "Usage: valkey-check-rdb <rdb-file-name> [--format table|info|csv] [--stats] [--output <file>]"
        );
        return ExitCode::FAILURE;
    };
    if options.version {
        println!(
            "valkey-check-rdb {}",
            holdfast_executor::COMPATIBLE_VALKEY_VERSION
        );
        return ExitCode::SUCCESS;
    }
    match check(&options, &mut out) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("{e}");
            ExitCode::FAILURE
        }
    }
}

/// Checks a file and writes a report to `out`. Returns whether the file is valid.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn report(path: &Path, out: &mut dyn Write) -> io::Result<bool> {
    let options = Options {
        file: path.to_path_buf(),
        ..Options::default()
    };
    check(&options, out)
}

#[derive(Default)]
struct Options {
    file: PathBuf,
    stats: bool,
    format: Format,
    output: Option<PathBuf>,
    export: Option<PathBuf>,
    version: bool,
}

impl Options {
    fn parse(args: &[String]) -> Option<Options> {
        let (file, rest) = args.split_first()?;
        let mut options = Options {
            file: file.into(),
            version: file == "-v" || file == "--version",
            ..Options::default()
        };
        let mut rest = rest.iter();
        while let Some(word) = rest.next() {
            match word.as_str() {
                "--stats" => options.stats = true,
                "--output" => options.output = Some(rest.next()?.into()),
                "--export" => options.export = Some(rest.next()?.into()),
                "--format" => {
                    options.format = match rest.next()?.as_str() {
                        "table" => Format::Table,
                        "csv" => Format::Csv,
                        "info" => Format::Info,
                        _ => return None,
                    }
                }
                _ => return None,
            }
        }
        Some(options)
    }
}

/// Counters accumulated while reading the file.
#[derive(Default)]
struct Seen {
    keys: u64,
    expires: u64,
    expired: u64,
    functions: u64,
    scripts: u64,
    unsupported: u64,
    db: u32,
    databases: u32,
    stats: Stats,
}

fn check(options: &Options, out: &mut dyn Write) -> io::Result<bool> {
    let omitted = match &options.export {
        Some(to) => key_file::export(&options.file, to)?,
        None => 0,
    };
    let path = options.export.as_ref().unwrap_or(&options.file);
    let name = path.display();
    writeln!(out, "[offset 0] Checking RDB file {name}")?;
    let mut seen = Seen::default();
    let mut reader = RdbReader::with_options(ReadOptions {
        relaxed: true,
        skip_modules: true,
        ..ReadOptions::default()
    });
    let result = match key_file::open(path) {
        Ok(file) => read(options, file, &mut reader, &mut seen, out)?,
        Err(_) => Err(None),
    };
    let at = reader.offset();
    let code = u8::from(result.is_err() || omitted > 0);
    if let Err(Some(error)) = &result {
        describe(error, &reader, out)?;
        seen.show(options, out)?;
    }
    writeln!(
        out,
        "[offset {at}] Check RDB returned error code {code} (0 means success)"
    )?;
    if result.is_ok() {
        let version = reader.version();
        let incomplete = format!("RDB is INCOMPLETE: it lacks {omitted} unreadable keys");
        let verdict = if omitted > 0 {
            incomplete.as_str()
        } else if seen.unsupported > 0 {
            "RDB is intact, but its unsupported data prevents loading"
        } else if !FOREIGN.contains(&version) && version <= NEWEST {
            "\\o/ RDB looks OK! \\o/"
        } else if is_known_version(version) {
            "\\o/ RDB looks OK, but loading requires config 'rdb-version-check relaxed' in Valkey. \
             Holdfast needs no setting."
        } else {
            "\\o/ RDB looks OK, but loading requires config 'rdb-version-check relaxed'"
        };
        writeln!(out, "[offset {at}] {verdict}")?;
        seen.show(options, out)?;
    }
    Ok(code == 0)
}

/// Reads the whole file. The inner error is the RDB error, or `None` if reading the file failed.
fn read(
    options: &Options,
    mut file: impl Read,
    reader: &mut RdbReader,
    seen: &mut Seen,
    out: &mut dyn Write,
) -> io::Result<Result<(), Option<RdbError>>> {
    let now_ms = UNIX_EPOCH.elapsed().map_or(0, |it| it.as_millis() as u64);
    let mut chunk = vec![0; READ_BYTES];
    loop {
        let n = match file.read(&mut chunk) {
            Ok(n) => n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => {
                eprintln!("{e}");
                return Ok(Err(None));
            }
        };
        if n == 0 {
            return Ok(reader.end_of_input().map_err(Some));
        }
        reader.feed(&chunk[..n]);
        loop {
            let event = match reader.poll() {
                Ok(Some(event)) => event,
                Ok(None) => break,
                Err(e) => return Ok(Err(Some(e))),
            };
            let at = reader.offset();
            match event {
                Event::Version { version, .. } if FOREIGN.contains(&version) => {
                    writeln!(out, "[offset {at}] Foreign RDB version {version} detected")?;
                }
                Event::Version { version, .. } if version > NEWEST => {
                    writeln!(out, "[offset {at}] Future RDB version {version} detected")?;
                }
                Event::Aux { name, value } => {
                    seen.scripts += u64::from(name.eq_ignore_ascii_case(b"lua"));
                    let [name, value] = [&name, &value].map(|it| String::from_utf8_lossy(it));
                    writeln!(out, "[offset {at}] AUX FIELD {name} = '{value}'")?;
                }
                Event::SelectDb(db) => {
                    seen.db = db;
                    seen.databases = seen.databases.max(db);
                    writeln!(out, "[offset {at}] Selecting DB ID {db}")?;
                }
                Event::Definition(Kind::Library, _) => seen.functions += 1,
                Event::Unsupported(data) => {
                    seen.unsupported += 1;
                    writeln!(out, "[offset {at}] {data}")?;
                }
                Event::Key {
                    key,
                    expire_at_ms,
                    value,
                    ..
                } => {
                    seen.keys += 1;
                    let expired = expire_at_ms.is_some_and(|at| at < now_ms);
                    seen.expires += u64::from(expire_at_ms.is_some());
                    seen.expired += u64::from(expired);
                    if options.stats {
                        let lives = expire_at_ms.map(|_| !expired);
                        seen.stats.add(seen.db, &key, value.as_ref(), lives);
                    }
                }
                Event::EmptyKey(_) => seen.keys += 1,
                Event::End => {
                    match reader.stored_checksum() {
                        None => {}
                        Some(0) => writeln!(
                            out,
                            "[offset {at}] RDB file was saved with checksum disabled: no check performed."
                        )?,
                        Some(_) => writeln!(out, "[offset {at}] Checksum OK")?,
                    }
                    return Ok(Ok(()));
                }
                _ => {}
            }
        }
    }
}

fn describe(error: &RdbError, reader: &RdbReader, out: &mut dyn Write) -> io::Result<()> {
    let (skip, text) = match error.fault {
        Fault::Signature => (9, "Wrong signature trying to load DB from file".to_string()),
        Fault::Version(_) => (9, error.reason.clone()),
        Fault::UnknownType(kind, version) if FOREIGN.contains(&version) => (
            1,
            format!("Unknown object type {kind} in RDB file with foreign version {version}"),
        ),
        Fault::UnknownType(kind, version) if version > NEWEST => (
            1,
            format!("Unknown object type {kind} in RDB file with future version {version}"),
        ),
        Fault::UnknownType(kind, _) => (1, format!("Invalid object type: {kind}")),
        Fault::Checksum => (8, "RDB CRC error".to_string()),
        Fault::Short => (0, "Unexpected EOF reading RDB file".to_string()),
        Fault::Malformed | Fault::Unsupported => (0, error.reason.clone()),
    };
    writeln!(out, "--- RDB ERROR DETECTED ---")?;
    writeln!(out, "[offset {}] {text}", error.offset + skip)?;
    writeln!(out, "[additional info] While doing: {}", reader.doing())?;
    if let Some((key, kind)) = reader.key() {
        let key = String::from_utf8_lossy(key);
        writeln!(out, "[additional info] Reading key '{key}'")?;
        let name = KINDS.get(usize::from(kind)).unwrap_or(&"unknown");
        writeln!(out, "[additional info] Reading type {kind} ({name})")?;
    }
    Ok(())
}

impl Seen {
    fn show(&self, options: &Options, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "[info] {} keys read", self.keys)?;
        writeln!(out, "[info] {} expires", self.expires)?;
        writeln!(out, "[info] {} already expired", self.expired)?;
        writeln!(out, "[info] {} functions", self.functions)?;
        if self.scripts > 0 {
            writeln!(out, "[info] {} lua scripts read", self.scripts)?;
        }
        if !options.stats {
            return Ok(());
        }
        match &options.output {
            None => self.stats.show(options.format, self.databases, out),
            Some(path) => {
                let mut file = File::create(path).map_err(|e| {
                    let text = format!("Cannot open output file: '{}': {e}", path.display());
                    io::Error::new(e.kind(), text)
                })?;
                self.stats.show(options.format, self.databases, &mut file)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::{StrRef, ValueRef};
    use holdfast_rdb::{RdbVersion, RdbWriter};

    fn checked(bytes: &[u8], stats: bool) -> (bool, String) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x.rdb");
        std::fs::write(&file, bytes).unwrap();
        let options = Options {
            file,
            stats,
            format: Format::Info,
            ..Options::default()
        };
        let mut out = Vec::new();
        let sound = check(&options, &mut out).unwrap();
        (sound, String::from_utf8(out).unwrap())
    }

    #[test]
    fn reports_contents_and_errors() {
        let mut w = RdbWriter::new(RdbVersion::V80);
        w.aux("redis-bits", b"64");
        w.key(3, b"key", Some(5), ValueRef::Str(StrRef::Bytes(b"value")));
        w.finish();
        let good = w.take();
        let (sound, text) = checked(&good, true);
        assert!(sound, "{text}");
        for line in [
            "AUX FIELD redis-bits = '64'",
            "Selecting DB ID 3",
            "Checksum OK",
            "\\o/ RDB looks OK! \\o/",
            "[info] 1 already expired",
            "[info] db.3.type.string.keys.value_size:5",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
        let mut bad = good.clone();
        let end = bad.len() - 1;
        bad[end] ^= 1;
        let (sound, text) = checked(&bad, false);
        assert!(!sound && text.contains("RDB CRC error"), "{text}");
        let (sound, text) = checked(&good[..end - 12], false);
        assert!(!sound && text.contains("Reading key 'key'"), "{text}");
        assert!(text.contains("Reading type 0 (string)"), "{text}");
    }

    #[test]
    fn reports_invalid_slot_import() {
        let mut w = RdbWriter::new(RdbVersion::V80);
        w.slot_import("A", &[(0, 0)]);
        w.finish();
        let (sound, text) = checked(&w.take(), false);
        let reason = "Invalid slot import job name length: 1";
        assert!(!sound && text.contains(reason), "{text}");
    }

    #[test]
    fn recognizes_program_names() {
        assert!(is_name("/usr/bin/redis-check-rdb".as_ref()));
        assert!(!is_name("/x/valkey-check-rdb/holdfast".as_ref()));
    }
}
