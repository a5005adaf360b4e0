//! What the executor needs of the machine: files, memory, the time, other threads.

use super::files::{LoadRequest, LogIn, LogOut, RdbIn, RdbOut, SaveRequest, SyncPolicy};
use crate::ticks::Ticks;
use holdfast_config::Config;
use holdfast_engine::{Collate, Reaper};
use std::io;
use std::time::Duration;

/// The time of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// By the wall clock, since 1970. May jump.
    pub unix_us: u64,
    /// By the monotonic clock, from any start.
    pub mono_us: u64,
}

impl Now {
    /// Wall clock in milliseconds.
    pub fn unix_ms(self) -> u64 {
        self.unix_us / 1000
    }

    /// Monotonic clock in milliseconds.
    pub fn mono_ms(self) -> u64 {
        self.mono_us / 1000
    }
}

/// What the executor cannot do by itself and asks its driver for. The simulator has its own.
pub trait Host: Send {
    /// Stops the executor for a while (`DEBUG SLEEP`).
    fn sleep(&self, time: Duration);

    /// Bytes of memory that the process uses, and that it has resident.
    fn memory(&self) -> (u64, u64);

    /// Bytes of memory that the process uses, asked for before every command where `maxmemory` is set. 0 where it is not known.
    fn used_memory(&self) -> u64 {
        0
    }

    /// Processor time of the process so far, in the system and in itself, in seconds.
    fn cpu_seconds(&self) -> (f64, f64);

    /// Processor time of the calling thread so far, in microseconds. 0 where work takes no time.
    fn thread_cpu_us(&self) -> u64 {
        0
    }

    /// [`Host::cpu_seconds`] of the executor's own thread.
    fn thread_cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    /// The clock by which commands are measured.
    fn ticks(&self) -> Ticks {
        Ticks::Still
    }

    /// The commit that the program is built from, and its date, where they are known.
    fn commit(&self) -> Option<(&'static str, &'static str)> {
        None
    }

    /// Bytes of memory that the process may have before the system ends it. 0 where it is not known.
    fn memory_limit(&self) -> u64 {
        0
    }

    /// The operating system's name, and how many bytes of memory the machine has.
    fn machine(&self) -> (String, u64) {
        (std::env::consts::OS.into(), 0)
    }

    /// Whether the new configuration's addresses can be listened on; if not, the directive at fault and why.
    ///
    /// # Errors
    /// They cannot.
    fn can_listen(&self, _old: &Config, _new: &Config) -> Result<(), (&'static str, &'static str)> {
        Ok(())
    }

    /// Has the system allow so many clients. Returns how many it does allow of them.
    fn allow_clients(&self, clients: u64) -> u64 {
        clients
    }

    /// Whether the node can still open files of its own if a new client has this file descriptor.
    fn has_files_beside(&self, _fd: i32) -> bool {
        true
    }

    /// Tries whether a directory can be used.
    ///
    /// # Errors
    /// It cannot; the text says why as the system does.
    fn can_use_dir(&self, _path: &std::path::Path) -> Result<(), String> {
        Ok(())
    }

    /// Who frees large values elsewhere than in the executor.
    fn reaper(&self) -> Option<Box<dyn Reaper>> {
        None
    }

    /// Begins an RDB file.
    ///
    /// # Errors
    /// It cannot be begun, or this host keeps none.
    fn create_rdb(&self, _request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Begins to read an RDB file.
    ///
    /// # Errors
    /// It cannot be opened, or this host keeps none.
    fn open_rdb(&self, _request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Prints what is wrong with an RDB file that cannot be loaded.
    fn report_rdb(&self, _path: &std::path::Path) {}

    /// The content of a file.
    ///
    /// # Errors
    /// It cannot be read, or this host has no files.
    fn read_file(&self, _path: &std::path::Path) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Makes a directory, unless it is there. Its name is durable then.
    ///
    /// # Errors
    /// It cannot be made or synced, or this host has no files.
    fn make_dir(&self, _path: &std::path::Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// How long a file is, and its first bytes.
    ///
    /// # Errors
    /// It cannot be read, or this host has no files.
    fn file_head(&self, _path: &std::path::Path) -> io::Result<(u64, Vec<u8>)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Takes what is behind the first `len` bytes off a file, durably.
    ///
    /// # Errors
    /// It cannot be changed, or this host has no files.
    fn cut_file(&self, _path: &std::path::Path, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Writes what a file has from this byte on once more, and syncs it. Then it is on the disk,
    /// also if an earlier sync has failed.
    ///
    /// # Errors
    /// It cannot be written, or this host has no files.
    fn write_back(&self, _path: &std::path::Path, _from: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Makes the names in a directory durable.
    ///
    /// # Errors
    /// It is not there, or cannot be synced, or this host has no files.
    fn sync_dir(&self, _path: &std::path::Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Gives a file another name, durably.
    ///
    /// # Errors
    /// It cannot be changed, or this host has no files.
    fn rename_file(&self, _from: &std::path::Path, _to: &std::path::Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Has a file under another name as well, durably. What is there under that name goes. Where a
    /// file cannot have two names, the other one is a copy.
    ///
    /// # Errors
    /// It cannot be read or written, or this host has no files.
    fn link_file(&self, from: &std::path::Path, to: &std::path::Path) -> io::Result<()> {
        self.replace_file(to, &self.read_file(from)?)
    }

    /// Lets those use a file who may use another one. If there is no other one, it stays as it is.
    fn permit_as(&self, _path: &std::path::Path, _other: &std::path::Path) {}

    /// Removes a file.
    ///
    /// # Errors
    /// It cannot be removed, or this host has no files.
    fn remove_file(&self, _path: &std::path::Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Opens a file that effects are appended to; it may be new.
    ///
    /// # Errors
    /// It cannot be opened, or this host has no files.
    fn open_log_out(
        &self,
        _path: &std::path::Path,
        _policy: SyncPolicy,
    ) -> io::Result<Box<dyn LogOut>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Begins to read a file of commands, from this byte on.
    ///
    /// # Errors
    /// It cannot be opened, or this host has no files.
    fn open_log_in(&self, _path: &std::path::Path, _from: u64) -> io::Result<Box<dyn LogIn>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Puts a file into the place of another, durably, so that one or the other is there at any time. Who may read it stays.
    ///
    /// # Errors
    /// It cannot be written, or this host has no files.
    fn replace_file(&self, _path: &std::path::Path, _content: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether a value of `locale-collate` selects a locale that is installed.
    fn has_locale(&self, _name: &str) -> bool {
        true
    }

    /// Orders strings by this value of `locale-collate` from now on.
    fn use_locale(&self, _name: &str) {}

    /// The order of strings in the current locale, unless it is that of their bytes.
    fn collation(&self) -> Option<Collate> {
        None
    }

    /// Puts TLS in force as a configuration says: at once, and for new connections.
    ///
    /// # Errors
    /// Why that is not possible, for the log. Everything is as before then.
    fn use_tls(&self, _config: &Config) -> Result<(), String> {
        Ok(())
    }

    /// Looks whether the files of TLS have changed, and says which certificates are about to
    /// expire, if it is time to. Does not wait.
    fn reload_tls(&self, _config: &Config, _now_ms: u64) {}

    /// Starts the program anew, in the place of this process (for tests). Returns only if that
    /// fails, and why.
    fn restart_process(&self) -> io::Error {
        io::ErrorKind::Unsupported.into()
    }

    /// Stops the whole process until somebody lets it go on (`SIGSTOP`; for tests).
    fn pause_process(&self) {}

    /// Has the sockets of all TLS clients count as full for what is written, or no more.
    fn hold_tls_writes(&self, _on: bool) {}

    /// What `INFO tls` says.
    fn tls_info(&self) -> TlsInfo {
        TlsInfo::default()
    }

    /// Logs as the configuration says (`loglevel`, `log-format` and others).
    fn configure_log(&self, _config: &Config) {}

    /// Whether the log shows this node as a replica.
    fn show_as_replica(&self, _replica: bool) {}

    /// Has the system know how soon to end this process when memory is short (`oom-score-adj`).
    ///
    /// # Errors
    /// It refuses that. Everything is as before then.
    fn set_oom_score(&self, _config: &Config, _is_replica: bool) -> io::Result<()> {
        Ok(())
    }

    /// The service manager that watches this process, as `INFO` shows it.
    fn supervised_by(&self, _config: &Config) -> &'static str {
        "no"
    }

    /// The data are loaded, and clients are served.
    fn on_ready(&self, _config: &Config) {}

    /// Random numbers that differ from run to run.
    fn seed(&self) -> u64;
}

/// What `INFO tls` says of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateInfo {
    /// Unix time in seconds at which it expires.
    pub expires_s: i64,
    /// Its serial number, in hexadecimal.
    pub serial: String,
}

/// What `INFO tls` says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsInfo {
    /// `tls-cert-file`.
    pub server: Option<CertificateInfo>,
    /// `tls-client-cert-file`.
    pub client: Option<CertificateInfo>,
    /// Of the certificates of `tls-ca-cert-file` and `tls-ca-cert-dir`, the one that expires first.
    pub ca: Option<CertificateInfo>,
}

/// What an I/O thread has done so far.
#[derive(Debug, Clone, Copy)]
pub struct IoThreadStats {
    /// It is given connections.
    pub used: bool,
    pub active: bool,
    /// Its processor time, in microseconds.
    pub cpu_us: u64,
    /// How often it read something.
    pub reads: u64,
    /// How often it wrote something.
    pub writes: u64,
}
