//! The production implementation of the executor's [`Host`]: files, limits and process facts.

use crate::logging;
use crate::run::{Build, re_exec};
use holdfast_engine::derived::{CacheLoader, MemoryGauge};
use holdfast_engine::{Collate, Reaper, Value};
use holdfast_executor::config::Config;
use holdfast_executor::core::directory::Directory;
use holdfast_executor::core::host::{FileJob, InstallTls};
use holdfast_executor::core::ticks::Ticks;
use holdfast_executor::executor::{Host, TierIo, TlsInfo};
use holdfast_executor::mailbox::{Account, ExecutorHandle, ToExecutor};
use holdfast_executor::persistence::{
    GraphsIn, GraphsOut, LoadRequest, LogIn, LogOut, RdbIn, RdbOut, SaveRequest, SyncPolicy,
};
use holdfast_net::tls::Tls;
use holdfast_os::errors::os_error_message;
use holdfast_os::oom_score::OomScore;
use holdfast_os::resources::{cpu_seconds, thread_cpu_us};
use holdfast_os::supervised::Manager;
use holdfast_os::{collation, file_limit, memory};
use holdfast_raft_log::disk;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// The production implementation of the executor's [`Host`].
#[derive(Debug, Clone, Default)]
pub struct StdHost {
    /// The clock of the driver.
    pub clock: holdfast_control::clock::Clock,
    /// The current TLS configuration.
    pub tls: Tls,
    /// The executor's queue, through which background threads wake it.
    pub executor: Option<ExecutorHandle>,
    /// The original command line, starting with the program's name.
    pub arguments: Vec<OsString>,
    pub oom_score: OomScore,
    pub build: Build,
}

impl Host for StdHost {
    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn now(&self) -> Option<holdfast_executor::executor::Now> {
        Some(self.clock.now())
    }

    fn memory(&self) -> (u64, u64) {
        (
            self.used_memory(),
            memory::sizes().map_or(0, |it| it.resident),
        )
    }

    fn reaper(&self, account: &Account) -> Option<Box<dyn Reaper>> {
        let account = account.clone();
        // Measuring a huge collection would stall the executor, so it stays data until it is freed.
        let charge = move |value: &Value| {
            matches!(value, Value::Str(_)).then(|| account.charge(value.as_ref().full_bytes()))
        };
        Some(Box::new(holdfast_os::reaper::ReaperThread::start(charge)?))
    }

    fn used_memory(&self) -> u64 {
        holdfast_heap::used_bytes() as u64
    }

    fn owns_heap(&self) -> bool {
        true
    }

    fn thread_cpu_us(&self) -> u64 {
        thread_cpu_us()
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        cpu_seconds(libc::RUSAGE_SELF)
    }

    fn thread_cpu_seconds(&self) -> (f64, f64) {
        cpu_seconds(libc::RUSAGE_THREAD)
    }

    fn commit(&self) -> Option<(&'static str, &'static str)> {
        self.build.commit
    }

    fn memory_limit(&self) -> u64 {
        memory::limit()
    }

    fn resident_limit(&self) -> u64 {
        memory::resident_limit()
    }

    fn measure_memory(&self, used: u64) {
        memory::measure(used);
    }

    fn memory_room(&self) -> u64 {
        memory::room()
    }

    fn memory_margin(&self) -> u64 {
        memory::margin()
    }

    fn snapshot_reserve(&self) -> Option<MemoryGauge> {
        Some(MemoryGauge(Some(memory::snapshot_room)))
    }

    fn memory_gauge(&self) -> MemoryGauge {
        MemoryGauge(Some(memory::room))
    }

    fn memory_pools(&self) -> std::collections::BTreeMap<String, u64> {
        holdfast_os::memory_pools::describe()
    }

    fn machine(&self) -> (String, u64) {
        static MACHINE: LazyLock<(String, u64)> = LazyLock::new(|| {
            let name = rustix::system::uname();
            let words = [name.sysname(), name.release(), name.machine()];
            let words = words.map(|w| w.to_string_lossy().into_owned());
            let pages = rustix::system::sysinfo();
            let bytes = pages.totalram as u64 * u64::from(pages.mem_unit);
            (words.join(" "), bytes)
        });
        MACHINE.clone()
    }

    fn ticks(&self) -> Ticks {
        Ticks::new()
    }

    fn resolve_bind(&self, names: &[String]) -> Box<dyn FnOnce() + Send> {
        let resolved = holdfast_net::listen::Resolved::new(names);
        Box::new(move || resolved.install())
    }

    fn can_listen(&self, old: &Config, new: &Config) -> Result<(), (&'static str, &'static str)> {
        crate::driver::listeners::can_listen(old, new)
    }

    fn allow_clients(&self, clients: u64) -> u64 {
        file_limit::allow_clients(clients)
    }

    fn has_spare_fds(&self, fd: i32) -> bool {
        file_limit::Budget::current().admits(file_limit::Port::Client, fd)
    }

    fn can_use_dir(&self, path: &std::path::Path) -> Result<(), String> {
        // Append `.`, so that the path must be a directory with search permission.
        match std::fs::metadata(path.join(".")) {
            Ok(_) => Ok(()),
            Err(e) => Err(os_error_message(&e)),
        }
    }

    fn tier_io(&self) -> Option<TierIo> {
        let executor = self.executor.clone()?;
        Some(TierIo {
            disk: Arc::new(disk::StdDisk::for_plain_nodes()),
            // A full queue causes a turn anyway.
            wake: Arc::new(move || drop(executor.try_send(ToExecutor::Wake))),
        })
    }

    fn claim_tier_dir(&self, parent: &Path) -> io::Result<PathBuf> {
        crate::tier_dir::claim(parent)
    }

    fn create_rdb(&self, request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
        crate::files::file::create(request)
    }

    fn open_rdb(&self, request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        crate::files::file::open(request)
    }

    fn read_graphs(&self, path: PathBuf, loader: Box<dyn CacheLoader>) -> Option<GraphsIn> {
        crate::files::graphs::open(path, loader)
    }

    fn write_graphs(&self, path: PathBuf) -> Option<GraphsOut> {
        crate::files::graphs::create(path)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        make_dir(path)
    }

    fn file_head(&self, path: &Path) -> io::Result<(u64, Vec<u8>)> {
        let mut file = File::open(path)?;
        let mut head = Vec::new();
        Read::by_ref(&mut file).take(8).read_to_end(&mut head)?;
        Ok((file.metadata()?.len(), head))
    }

    fn truncate_file(&self, path: &Path, len: u64) -> io::Result<()> {
        let file = File::options().write(true).open(path)?;
        file.set_len(len)?;
        file.sync_all()
    }

    fn write_back(&self, path: &Path, from: u64) -> io::Result<()> {
        crate::files::log_file::write_back(path, from)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        disk::sync_names(path)
    }

    fn rename_file(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)?;
        sync_dir_of(to)
    }

    fn link_file(&self, from: &Path, to: &Path) -> io::Result<()> {
        match std::fs::remove_file(to) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        // Resolve symlinks first, since a hard link to a symlink would not preserve the data.
        let from = std::fs::canonicalize(from)?;
        if std::fs::hard_link(&from, to).is_err() {
            std::fs::copy(&from, to)?;
        }
        // The file's creator may not have synced it.
        File::open(to)?.sync_all()?;
        sync_dir_of(to)
    }

    fn copy_permissions(&self, path: &Path, other: &Path) {
        let given = File::open(path)
            .and_then(|file| disk::copy_access_rights(&file, &std::fs::metadata(other)?));
        match given {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(
                    "{} remains accessible only to this user: {e}",
                    path.display()
                );
            }
            _ => {}
        }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        crate::files::file::remove(path)
    }

    fn open_log_out(&self, path: &Path, policy: SyncPolicy) -> io::Result<Box<dyn LogOut>> {
        crate::files::log_file::create(path, policy, self.executor.clone())
    }

    fn open_log_in(&self, path: &Path, from: u64) -> io::Result<Box<dyn LogIn>> {
        crate::files::log_file::open(path, from)
    }

    fn report_rdb(&self, path: &std::path::Path) {
        if let Some(report) = self.build.report_rdb {
            logging::print(report(path));
        }
    }

    fn read_file(&self, path: &std::path::Path) -> io::Result<Vec<u8>> {
        std::fs::read(path)
    }

    fn replace_file(&self, path: &std::path::Path, content: &[u8]) -> io::Result<()> {
        disk::replace_now(path, content)
    }

    fn has_locale(&self, name: &str) -> bool {
        name.is_empty() || collation::exists(name)
    }

    fn use_locale(&self, name: &str) {
        if let Err(reason) = collation::select(&collation::name(name)) {
            tracing::warn!("SORT and scripts fall back to bytewise string comparison: {reason}");
            collation::reset();
        }
    }

    fn collation(&self) -> Option<Collate> {
        collation::current()
    }

    fn has_file_threads(&self) -> bool {
        self.executor.is_some()
    }

    fn spawn_file_job(&self, job: FileJob) {
        crate::files::jobs::spawn(self, job);
    }

    fn spawn_decoding(&self, job: FileJob) {
        crate::files::jobs::spawn_detached(self, "key-decoding", job);
    }

    fn prepare_tls(&self, config: &Config) -> Result<InstallTls, String> {
        let (tls, prepared) = (self.tls.clone(), Tls::prepare(config)?);
        Ok(Box::new(move || tls.put(prepared)))
    }

    fn open_directory(&self, config: &Config) -> Result<Option<Box<dyn Directory>>, String> {
        (self.executor.as_ref()).map_or(Ok(None), |executor| crate::ldap::open(config, executor))
    }

    fn reload_tls(&self, config: &Config, now_ms: u64) {
        self.tls.reload_if_due(config, now_ms);
    }

    fn restart_process(&self) -> io::Error {
        re_exec(&self.arguments)
    }

    fn pause_process(&self) {
        logging::flush();
        // SAFETY: `raise` does not access memory.
        unsafe { libc::raise(libc::SIGSTOP) };
    }

    fn hold_tls_writes(&self, on: bool) {
        self.tls.hold_writes(on);
    }

    fn tls_info(&self) -> TlsInfo {
        self.tls.info()
    }

    fn tls_files_error(&self) -> Option<String> {
        self.tls.files_error()
    }

    fn configure_log(&self, config: &Config) {
        logging::configure(config);
    }

    fn dropped_log_lines(&self) -> u64 {
        logging::dropped_lines()
    }

    fn print(&self, text: String) {
        logging::print(text);
    }

    fn show_as_replica(&self, replica: bool) {
        logging::show_replica(replica);
    }

    fn set_oom_score(&self, config: &Config, is_replica: bool) -> io::Result<()> {
        let set = self.oom_score.set(config, is_replica);
        set.inspect_err(|e| tracing::warn!("Unable to change oom_score_adj: {e}"))
    }

    fn supervised_by(&self, config: &Config) -> &'static str {
        Manager::of(config).name()
    }

    fn on_ready(&self, config: &Config) {
        Manager::of(config).on_ready();
    }

    fn seed(&self) -> u64 {
        rand::random()
    }
}

fn sync_dir_of(path: &Path) -> io::Result<()> {
    disk::sync_names(path.parent().unwrap_or(Path::new(".")))
}

/// Creates a directory if it does not exist, and syncs its parent. Without that sync, a crash could
/// lose the directory's entry, and with it every file that was synced inside.
///
/// If the directory is new, its ancestors may be new too, so the remaining ones are also synced, up
/// to the first that cannot be.
pub fn make_dir(path: &Path) -> io::Result<()> {
    let is_new = !path.is_dir();
    std::fs::create_dir_all(path)?;
    let mut parents = path.ancestors().skip(1);
    match parents.next().map_or(Ok(()), disk::sync_names) {
        // The parent cannot be opened for syncing. This process cannot have created a directory
        // that it may not read, so the error is ignored.
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
        synced => synced?,
    }
    if is_new {
        parents.find(|dir| disk::sync_names(dir).is_err());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory that does not support syncing, such as one shared with a VM or container host,
    /// must not cause an error. Otherwise a node would not start there with an AOF, and would
    /// reject writes after a supposedly failed save.
    #[cfg(target_os = "linux")]
    #[test]
    fn unsyncable_directories_are_accepted() {
        // procfs does not support syncing directories.
        let dir = Path::new("/proc");
        StdHost::default().sync_dir(dir).expect("nothing to do");
        sync_dir_of(&dir.join("file")).expect("nothing to do");
        let made = StdHost::default().make_dir(&dir.join("self"));
        made.expect("it is there");
    }
}
