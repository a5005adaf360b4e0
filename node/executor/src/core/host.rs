//! The executor's interface to its environment: files, memory, time and other threads.

use super::files::{
    GraphsIn, GraphsOut, LoadRequest, LogIn, LogOut, RdbIn, RdbOut, SaveRequest, SyncPolicy,
};
use crate::account::Account;
use crate::connection::directory::Directory;
use crate::core::ticks::Ticks;
use crate::core::tier::TierIo;
pub use holdfast_certificate_info::{CertificateInfo, TlsInfo};
use holdfast_config::Config;
use holdfast_engine::derived::{CacheLoader, MemoryGauge};
use holdfast_engine::{Collate, Reaper};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// A reading of both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// Wall-clock time since the Unix epoch. May jump.
    pub unix_us: u64,
    /// Monotonic time since an arbitrary origin.
    pub mono_us: u64,
}

impl Now {
    /// Returns the wall-clock time in milliseconds.
    pub fn unix_ms(self) -> u64 {
        self.unix_us / 1000
    }

    /// Returns the monotonic time in milliseconds.
    pub fn mono_ms(self) -> u64 {
        self.mono_us / 1000
    }
}

/// Puts a TLS configuration into effect for new connections.
pub type InstallTls = Box<dyn FnOnce() + Send>;

/// Work on files that may stall. See [`Host::spawn_file_job`].
pub type FileJob = Box<dyn FnOnce(&dyn Host) + Send>;

/// Operating system services that the driver provides to the executor. The simulator has its own
/// implementation.
pub trait Host: Send {
    /// Blocks the executor for `time` (`DEBUG SLEEP`).
    fn sleep(&self, time: Duration);

    /// Reads the clocks that the driver uses. Returns `None` if no time passes within a turn.
    fn now(&self) -> Option<Now> {
        None
    }

    /// Returns the used and resident memory of the process, in bytes.
    fn memory(&self) -> (u64, u64);

    /// Returns the used memory of the process in bytes, or 0 if unknown. Called before every
    /// command when `maxmemory` is set.
    fn used_memory(&self) -> u64 {
        0
    }

    /// Returns whether this executor is the one that compacts the process's heap. The heap's state
    /// depends on other threads, so a deterministic host must return `false`.
    fn owns_heap(&self) -> bool {
        false
    }

    /// Returns the system and user CPU time of the process, in seconds.
    fn cpu_seconds(&self) -> (f64, f64);

    /// Returns the CPU time of the calling thread in microseconds, or 0 if the host does not
    /// account for CPU time.
    fn thread_cpu_us(&self) -> u64 {
        0
    }

    /// Like [`Host::cpu_seconds`], for the executor thread only.
    fn thread_cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    /// Returns the clock used to time commands.
    fn ticks(&self) -> Ticks {
        Ticks::Still
    }

    /// Returns the hash and date of the commit that the program was built from, if known.
    fn commit(&self) -> Option<(&'static str, &'static str)> {
        None
    }

    /// Returns the memory limit in bytes above which the system kills the process, or 0 if unknown.
    fn memory_limit(&self) -> u64 {
        0
    }

    /// Returns the limit on resident memory, without what the operating system needs.
    fn resident_limit(&self) -> u64 {
        u64::MAX
    }

    /// Compares the process with its memory limits, given its `used_memory`.
    fn measure_memory(&self, _used: u64) {}

    /// Returns how many bytes a command may allocate within those limits. Cheap enough for every
    /// command.
    fn memory_room(&self) -> u64 {
        u64::MAX
    }

    /// Returns how many bytes remain until the data must stop growing, even in the middle of a
    /// transaction. Cheap enough for every command.
    fn memory_margin(&self) -> u64 {
        u64::MAX
    }

    /// Returns a gauge that includes the part of the reserve that snapshots may briefly use.
    fn snapshot_reserve(&self) -> Option<MemoryGauge> {
        None
    }

    /// Returns a gauge that reads [`Host::memory_room`] without access to the host.
    fn memory_gauge(&self) -> MemoryGauge {
        MemoryGauge::default()
    }

    /// Returns the operating system name and the machine's total memory in bytes.
    fn machine(&self) -> (String, u64) {
        (std::env::consts::OS.into(), 0)
    }

    /// See [`holdfast_planner::NodeReport::memory_pools`].
    fn memory_pools(&self) -> std::collections::BTreeMap<String, u64> {
        Default::default()
    }

    /// Resolves host names in `bind`, which may block. Once the executor has called the result, it
    /// can listen on them without blocking.
    fn resolve_bind(&self, _names: &[String]) -> Box<dyn FnOnce() + Send> {
        Box::new(|| ())
    }

    /// Checks that the server can listen on the addresses of the new configuration.
    ///
    /// # Errors
    /// Returns the offending directive and the reason.
    fn can_listen(&self, _old: &Config, _new: &Config) -> Result<(), (&'static str, &'static str)> {
        Ok(())
    }

    /// Raises the system limits to allow `clients` connections. Returns how many of them are
    /// actually allowed.
    fn allow_clients(&self, clients: u64) -> u64 {
        clients
    }

    /// Returns whether a new client may be accepted on this file descriptor. It may not if too few
    /// descriptors would remain for the node's own files.
    fn has_spare_fds(&self, _fd: i32) -> bool {
        true
    }

    /// Checks that a directory is usable.
    ///
    /// # Errors
    /// Returns the operating system's error message.
    fn can_use_dir(&self, _path: &std::path::Path) -> Result<(), String> {
        Ok(())
    }

    /// Returns the helper that frees large values on a background thread, if there is one.
    /// It charges the strings that it has yet to free to the account.
    fn reaper(&self, _account: &Account) -> Option<Box<dyn Reaper>> {
        None
    }

    /// Returns what tiering needs, if the host supports it.
    fn tier_io(&self) -> Option<TierIo> {
        None
    }

    /// Returns a directory for a plain node's cold values, which no other process uses.
    ///
    /// # Errors
    /// Fails if none can be created in `parent`.
    fn claim_tier_dir(&self, parent: &std::path::Path) -> io::Result<PathBuf> {
        Ok(parent.join("ext-storage"))
    }

    /// Starts writing an RDB file.
    ///
    /// # Errors
    /// Fails if the file cannot be created or the host does not support RDB files.
    fn create_rdb(&self, _request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Starts reading an RDB file.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or the host does not support RDB files.
    fn open_rdb(&self, _request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Starts reading the file of search graphs, if the host can.
    fn read_graphs(&self, _path: PathBuf, _loader: Box<dyn CacheLoader>) -> Option<GraphsIn> {
        None
    }

    /// Starts replacing the file of search graphs, if the host can.
    fn write_graphs(&self, _path: PathBuf) -> Option<GraphsOut> {
        None
    }

    /// Prints diagnostics for an RDB file that failed to load.
    fn report_rdb(&self, _path: &std::path::Path) {}

    /// Reads a whole file.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn read_file(&self, _path: &std::path::Path) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Creates a directory if it does not exist, and makes its directory entry durable.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn make_dir(&self, _path: &std::path::Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the length and the first bytes of a file.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn file_head(&self, _path: &std::path::Path) -> io::Result<(u64, Vec<u8>)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Durably truncates a file to `len` bytes.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn truncate_file(&self, _path: &std::path::Path, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Rewrites a file's contents from the given offset and syncs them. This makes them durable
    /// even if an earlier sync failed.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn write_back(&self, _path: &std::path::Path, _from: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Syncs a directory, making its entries durable.
    ///
    /// # Errors
    /// Fails if the directory is missing or cannot be synced, or if the host has no file system.
    fn sync_dir(&self, _path: &std::path::Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Durably renames a file.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn rename_file(&self, _from: &std::path::Path, _to: &std::path::Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Durably creates a hard link `to`, replacing any existing file. Copies the file if hard links
    /// are not supported.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn link_file(&self, from: &std::path::Path, to: &std::path::Path) -> io::Result<()> {
        self.replace_file(to, &self.read_file(from)?)
    }

    /// Gives a file the access permissions of another file. Does nothing if the other file does not
    /// exist.
    fn copy_permissions(&self, _path: &std::path::Path, _other: &std::path::Path) {}

    /// Removes a file.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn remove_file(&self, _path: &std::path::Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Opens an append-only file for writing, creating it if necessary.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn open_log_out(
        &self,
        _path: &std::path::Path,
        _policy: SyncPolicy,
    ) -> io::Result<Box<dyn LogOut>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Starts reading an append-only file at the given offset.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn open_log_in(&self, _path: &std::path::Path, _from: u64) -> io::Result<Box<dyn LogIn>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Atomically and durably replaces the contents of a file, preserving its permissions.
    ///
    /// # Errors
    /// Fails on an I/O error or if the host has no file system.
    fn replace_file(&self, _path: &std::path::Path, _content: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns whether a `locale-collate` value names an installed locale.
    fn has_locale(&self, _name: &str) -> bool {
        true
    }

    /// Switches string collation to the given `locale-collate` value.
    fn use_locale(&self, _name: &str) {}

    /// Returns the current locale's collation, or `None` if it is plain byte order.
    fn collation(&self) -> Option<Collate> {
        None
    }

    /// Returns whether the host implements [`Host::spawn_file_job`]. Otherwise the executor accesses
    /// configuration files itself.
    fn has_file_threads(&self) -> bool {
        false
    }

    /// Runs `job` on another thread, and then sends `CollectFileResults` to the executor.
    fn spawn_file_job(&self, _job: FileJob) {}

    /// Like [`Host::spawn_file_job`], for decoding imported keys. No job waits for another.
    fn spawn_decoding(&self, _job: FileJob) {}

    /// Reads the files of a TLS configuration, and validates it.
    ///
    /// # Errors
    /// Returns a reason for the server log.
    fn prepare_tls(&self, _config: &Config) -> Result<InstallTls, String> {
        Ok(Box::new(|| {}))
    }

    /// Returns the directory that the `ldap.*` directives describe, or `None` if LDAP is disabled.
    /// Does not wait for its servers.
    ///
    /// # Errors
    /// Returns a message that names the invalid directive.
    fn open_directory(&self, _config: &Config) -> Result<Option<Box<dyn Directory>>, String> {
        Ok(None)
    }

    /// When due, checks whether the TLS files have changed and warns about certificates that are
    /// about to expire. Does not block.
    fn reload_tls(&self, _config: &Config, _now_ms: u64) {}

    /// Re-executes the program in place of this process (for tests). Only returns on failure.
    fn restart_process(&self) -> io::Error {
        io::ErrorKind::Unsupported.into()
    }

    /// Stops the whole process with `SIGSTOP` until it is continued (for tests).
    fn pause_process(&self) {}

    /// Sets whether the sockets of all TLS clients are treated as full for writing.
    fn hold_tls_writes(&self, _on: bool) {}

    /// Returns the data for `INFO tls`.
    fn tls_info(&self) -> TlsInfo {
        TlsInfo::default()
    }

    /// Returns why the TLS files, which have changed since they were loaded, would not work.
    fn tls_files_error(&self) -> Option<String> {
        None
    }

    /// Applies the logging configuration (`loglevel`, `log-format` and others).
    fn configure_log(&self, _config: &Config) {}

    /// Returns the number of log lines that could not be written.
    fn dropped_log_lines(&self) -> u64 {
        0
    }

    /// Prints to standard output, without waiting for its reader.
    fn print(&self, _text: String) {}

    /// Sets whether log lines identify this node as a replica.
    fn show_as_replica(&self, _replica: bool) {}

    /// Sets the process's OOM killer score according to `oom-score-adj`.
    ///
    /// # Errors
    /// Fails if the system rejects the score, leaving it unchanged.
    fn set_oom_score(&self, _config: &Config, _is_replica: bool) -> io::Result<()> {
        Ok(())
    }

    /// Returns the service manager that supervises this process, as shown in `INFO`.
    fn supervised_by(&self, _config: &Config) -> &'static str {
        "no"
    }

    /// Called once the data is loaded and clients are being served.
    fn on_ready(&self, _config: &Config) {}

    /// Returns a random number that differs from run to run.
    fn seed(&self) -> u64;
}

/// Cumulative statistics of an I/O thread.
#[derive(Debug, Clone, Copy)]
pub struct IoThreadStats {
    /// Whether connections are assigned to this thread.
    pub used: bool,
    pub active: bool,
    /// CPU time, in microseconds.
    pub cpu_us: u64,
    /// Number of reads that returned data.
    pub reads: u64,
    /// Number of writes that sent data.
    pub writes: u64,
}
