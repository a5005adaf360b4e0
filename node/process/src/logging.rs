//! The server log: writes `tracing` events using Valkey's format and levels.
//!
//! | `tracing` | Valkey | mark |
//! |---|---|---|
//! | `TRACE` | debug | `.` |
//! | `DEBUG` | verbose | `-` |
//! | `INFO` | notice | `*` |
//! | `WARN`, `ERROR` | warning | `#` |
//!
//! Lines go through a [`Queue`], so that no thread waits for the log's reader. Every way to end the
//! process, except for a fatal signal, must call [`flush`].

mod catch_up;
mod crash;
mod exit;
mod line;
mod queue;
mod syslog;
mod zone;

pub use catch_up::CatchUp;

use holdfast_executor::config::Config;
use line::{Line, Style};
use queue::Queue;
use rustix::fs::FileType;
use std::fmt::Write as _;
use std::fs::{File, Metadata as FileMetadata};
use std::io::{self, Write as _};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};
use syslog::Syslog;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber, span};

/// The minimum level that is logged, as a [`rank`].
static LEVEL: AtomicU8 = AtomicU8::new(2);

/// Whether log lines show the replica role.
static IS_REPLICA: AtomicBool = AtomicBool::new(false);

/// The time in which the process ends after a panic. Printing a backtrace can take seconds.
const PANIC_DEADLINE_S: u32 = 20;

static LOG_FILE: OnceLock<Mutex<LogFile>> = OnceLock::new();

static TO_STDOUT: Queue = Queue::new(|text| io::stdout().write_all(text.as_bytes()));
static TO_STDERR: Queue = Queue::new(|text| io::stderr().write_all(text.as_bytes()));
static TO_FILE: Queue = Queue::new(|text| {
    let file = LOG_FILE.get().ok_or(io::ErrorKind::NotFound)?;
    (file.lock().unwrap_or_else(PoisonError::into_inner)).write(text)
});

/// Returns the queue of the log.
fn queue() -> &'static Queue {
    LOG_FILE.get().map_or(&TO_STDOUT, |_| &TO_FILE)
}

fn is_regular_file() -> bool {
    // SAFETY: the descriptor stays open for the lifetime of the process.
    let log = unsafe { BorrowedFd::borrow_raw(crash::log_fd()) };
    rustix::fs::fstat(log).is_ok_and(|it| FileType::from_raw_mode(it.st_mode).is_file())
}

/// Starts the thread that writes the log. Until then, lines are only queued.
///
/// # Errors
/// Fails if the system refuses the thread.
pub fn start() -> io::Result<()> {
    queue().start()
}

/// Returns the number of lines that were not written, including those for syslog.
pub fn dropped_lines() -> u64 {
    queue::DROPPED.load(Ordering::Relaxed)
}

/// Queues text for standard output.
pub fn print(text: String) {
    TO_STDOUT.push(text);
    // After a failure, the next call or `flush` tries again.
    let _ = TO_STDOUT.start();
}

/// Queues a fatal error for standard error. [`flush`] writes it after the log.
pub fn print_error(text: String) {
    TO_STDERR.push(text);
}

/// Returns whether a last message to standard error would not wait for a reader.
pub fn can_print_error() -> bool {
    exit::make_room(libc::STDERR_FILENO)
}

/// Waits until the queued lines have been written, but gives up on a stalled destination.
pub fn flush() {
    for (queue, fd) in [
        (&TO_FILE, crash::log_fd()),
        (&TO_STDOUT, libc::STDOUT_FILENO),
        (&TO_STDERR, libc::STDERR_FILENO),
    ] {
        if queue.has_written(queue.queued()) {
            continue;
        }
        match queue.start() {
            Ok(()) => exit::await_lines(queue, fd),
            Err(_) if exit::make_room(fd) => queue.drain(),
            Err(_) => {}
        }
    }
}

/// Sets the role shown after the pid in each line: `S` for a replica, otherwise `M`.
pub fn show_replica(replica: bool) {
    IS_REPLICA.store(replica, Ordering::Relaxed);
}

fn rank(level: &Level) -> u8 {
    match *level {
        Level::TRACE => 0,
        Level::DEBUG => 1,
        Level::INFO => 2,
        Level::WARN | Level::ERROR => 3,
    }
}

/// Applies the logging directives, except for the log's destination.
pub fn configure(config: &Config) {
    set_level(config.get("loglevel"));
    Style::named(config.get("log-format"), config.get("log-timestamp-format")).take_effect();
    crash::set_wanted(config.yes("crash-log-enabled"));
}

/// Sets the level from a `loglevel` value.
fn set_level(name: &str) {
    let n = match name {
        "debug" => 0,
        "verbose" => 1,
        "warning" => 3,
        "nothing" => 4,
        _ => 2,
    };
    if LEVEL.swap(n, Ordering::Relaxed) != n {
        // Every call site caches whether it is enabled.
        tracing::callsite::rebuild_interest_cache();
    }
}

/// Returns whether lines of this [`rank`] are logged.
fn writes(rank: u8) -> bool {
    rank >= LEVEL.load(Ordering::Relaxed)
}

/// Returns whether an event is logged when the minimum [`rank`] is `lowest`.
fn is_written(metadata: &Metadata<'_>, lowest: u8) -> bool {
    let level = rank(metadata.level());
    if level < lowest {
        return false;
    }
    // Dependencies warn on every attempt to reach a node that is down, and we log the relevant
    // failures ourselves. Show their warnings only at `verbose` or `debug`.
    metadata.target().starts_with("holdfast") || (level >= 3 && lowest < 2)
}

/// Installs the process-wide logger, which writes to `logfile`, or to standard output if that is
/// unset.
///
/// # Errors
/// Fails if the file cannot be opened.
pub fn init(config: &Config) -> io::Result<()> {
    configure(config);
    let path = Some(config.get("logfile")).filter(|name| !name.is_empty());
    let file = path.map(|name| LogFile::open(&config.path(name)));
    let file = file.transpose()?;
    if let Some(file) = file {
        LOG_FILE.get_or_init(|| {
            crash::log_to(&file.spare);
            Mutex::new(file)
        });
    }
    crash::watch();
    // A test may have installed a subscriber already, which is then kept.
    let _ = tracing::subscriber::set_global_default(Log {
        syslog: Syslog::named(config),
    });
    Ok(())
}

struct Log {
    syslog: Option<Syslog>,
}

/// The log file. It is recreated if another program, such as logrotate, moves it away.
struct LogFile {
    path: PathBuf,
    file: File,
    /// A duplicate descriptor for the crash handler. Its number stays the same when the file is
    /// reopened.
    spare: OwnedFd,
}

fn open(path: &Path) -> io::Result<File> {
    // Opening a FIFO only for writing would wait for a reader.
    if std::fs::metadata(path).is_ok_and(|it| it.file_type().is_fifo())
        && let Ok(fifo) = File::options().read(true).append(true).open(path)
    {
        return Ok(fifo);
    }
    File::options().append(true).create(true).open(path)
}

impl LogFile {
    fn open(path: &Path) -> io::Result<LogFile> {
        let file = open(path)?;
        Ok(LogFile {
            path: path.to_path_buf(),
            spare: file.try_clone()?.into(),
            file,
        })
    }

    /// Copies the old file's access rights to a newly created log file, so that log readers keep
    /// their access.
    fn share(&self, new: &File) {
        if new.metadata().is_ok_and(|meta| meta.len() == 0)
            && let Ok(old) = self.file.metadata()
        {
            // Best effort: logging continues either way.
            let _ = holdfast_raft_log::disk::copy_access_rights(new, &old);
        }
    }

    fn write(&mut self, line: &str) -> io::Result<()> {
        let place = |m: FileMetadata| (m.dev(), m.ino());
        let is_there =
            std::fs::metadata(&self.path).map(place).ok() == self.file.metadata().map(place).ok();
        // If a new file cannot be opened, keep writing to the old one.
        if !is_there && let Ok(new) = open(&self.path) {
            self.share(&new);
            // `dup3` reuses the descriptor number, so it cannot run out of descriptors.
            let _ = rustix::io::dup3(&new, &mut self.spare, rustix::io::DupFlags::CLOEXEC);
            self.file = new;
        }
        self.file.write_all(line.as_bytes())
    }
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |d| d.as_millis() as u64)
}

/// Builds a line of the given [`rank`] with the current time.
fn line_of(rank: u8, text: &str) -> Line<'_> {
    Line {
        pid: std::process::id(),
        is_replica: IS_REPLICA.load(Ordering::Relaxed),
        rank,
        unix_ms: now_ms(),
        utc_offset_s: zone::utc_offset_s(),
        text,
    }
}

fn format_line(rank: u8, text: &str) -> String {
    let mut line = String::with_capacity(text.len() + 128);
    // Refresh the UTC offset, which changes with daylight saving time.
    zone::look_up(now_ms());
    // Writing to a `String` cannot fail.
    let _ = line_of(rank, text).write(Style::current(), &mut line);
    line
}

fn notice_of_drops(count: u64) -> String {
    let text = format!("Dropped {count} log lines, because the log was slow or not writable");
    format_line(3, &text)
}

/// Collects an event's message and its remaining fields.
#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to a `String` cannot fail.
        let _ = if field.name() == "message" {
            write!(self.message, "{value:?}")
        } else {
            write!(self.fields, " {}={value:?}", field.name())
        };
    }
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_written(metadata, LEVEL.load(Ordering::Relaxed))
    }

    /// Tells `tracing` whether a call site is enabled, so that it can cache the answer. A disabled
    /// call site then costs a single comparison, which matters because dependencies have hundreds
    /// of them on the write path. `tracing` calls this again whenever the level changes.
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.enabled(metadata) {
            Interest::always()
        } else {
            Interest::never()
        }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match LEVEL.load(Ordering::Relaxed) {
            0 => LevelFilter::TRACE,
            1 => LevelFilter::DEBUG,
            2 => LevelFilter::INFO,
            3 => LevelFilter::WARN,
            _ => LevelFilter::OFF,
        })
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = Text::default();
        event.record(&mut text);
        text.message.push_str(&text.fields);
        if let Some(syslog) = &self.syslog {
            syslog.send(rank(event.metadata().level()), &text.message);
        }
        queue().push(format_line(rank(event.metadata().level()), &text.message));
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// Makes any panic log a line and abort the process, so that possibly corrupt state is never
/// served.
pub fn abort_on_panic() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        tracing::error!("=== HOLDFAST BUG: terminating the process: {info}");
        exit::set_deadline(PANIC_DEADLINE_S);
        flush();
        if can_print_error() {
            before(info);
        }
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fifo_opens_without_a_reader() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
        assert!(LogFile::open(&path).is_ok());
    }

    /// Call sites cache whether they are enabled, so a level change in either direction must
    /// invalidate the cache.
    #[test]
    fn the_level_changes_at_any_time() {
        let logs = || tracing::enabled!(Level::DEBUG);
        let foreign = || tracing::enabled!(target: "openraft", Level::INFO);
        tracing::subscriber::with_default(Log { syslog: None }, || {
            set_level("notice");
            assert!(!logs() && !foreign());
            set_level("verbose");
            assert!(logs() && !foreign());
            set_level("notice");
            assert!(!logs());
        });
    }

    #[test]
    fn rotated_log_file_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("log"), dir.path().join("log.1"));
        let mut log = LogFile::open(&path).unwrap();
        log.write("one\n").unwrap();
        std::fs::rename(&path, &old).unwrap();
        log.write("two\n").unwrap();
        rustix::io::write(&log.spare, b"three\n").unwrap();
        let text = |path| std::fs::read_to_string(path).unwrap();
        assert_eq!(text(&old), "one\n");
        assert_eq!(text(&path), "two\nthree\n");
    }
}
