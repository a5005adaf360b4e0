//! `holdfast-server`: from the command line to a running executor, and back. Signals.

mod collation;
pub(crate) mod runtime_files;

use crate::affinity::{self, Part};
use crate::background;
use crate::config;
use crate::config::Config;
use crate::driver::Clock;
use crate::driver::mio::{MioDriver, prepare};
use crate::executor::{Executor, Host, TlsInfo};
use crate::file_limit;
use crate::logging;
use crate::oom_score::OomScore;
use crate::passing::Ends;
use crate::persist::{LoadRequest, LogIn, LogOut, RdbIn, RdbOut, SaveRequest, SyncPolicy};
use crate::proc_title::ProcTitle;
use crate::seam::{ControlInbox, ControlOut, ExecutorHandle, ToExecutor};
use crate::supervised::Manager;
use crate::ticks::Ticks;
use crate::tls::Tls;
use crate::umask;
use holdfast_engine::{Collate, Reaper};
use holdfast_raft_log::disk::{self, StdDisk};
use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const USAGE: &str = "\
Usage: holdfast-server [/path/to/valkey.conf] [--directive value ...]
       holdfast-server - (read config from stdin)
       holdfast-server -v or --version
       holdfast-server -h or --help
       holdfast-server rebuild-shard --help (when a majority of a shard is gone for good)
       holdfast-server log-entry --help (when a node cannot apply an entry of its shard's log)

Examples:
       holdfast-server (run the server with default conf)
       holdfast-server /etc/holdfast/6379.conf
       holdfast-server --port 7777
       holdfast-server /etc/holdfast.conf --loglevel verbose --durability quorum
";

/// A variable of the environment: `protected-mode` where neither a file nor an argument says it.
const PROTECTED_MODE: &str = "HOLDFAST_PROTECTED_MODE";

/// What `--version` prints. Test tools of client libraries look for ` v=`, or take the third word, to
/// learn which commands there are. So the version there is Valkey's.
pub fn version() -> String {
    let (own, valkey) = (crate::VERSION, crate::COMPATIBLE_VALKEY_VERSION);
    let bits = usize::BITS;
    let commit = commit().map_or(String::new(), |(name, date)| {
        format!(" sha={name} date={date}")
    });
    format!(
        "Holdfast/{own} server v={valkey}{commit} bits={bits} (takes the place of Valkey {valkey})"
    )
}

/// The commit that this program is built from, and its date, where they are known.
fn commit() -> Option<(&'static str, &'static str)> {
    env!("HOLDFAST_COMMIT").split_once(' ')
}

/// Runs the server with the arguments behind the program's name, until it is told to stop. `program` is how it was started.
pub fn run(program: &str, args: impl Iterator<Item = OsString>) -> ExitCode {
    let args: Vec<String> = args.map(|a| a.to_string_lossy().into_owned()).collect();
    match args.first().map(String::as_str) {
        Some("-v" | "--version") => {
            println!("{}", version());
            return ExitCode::SUCCESS;
        }
        Some("-h" | "--help") => {
            print!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Some("rebuild-shard") => {
            umask::keep_files_private();
            return crate::rebuild::run(&args[1..]);
        }
        Some("log-entry") => {
            umask::keep_files_private();
            return crate::log_entry::run(&args[1..]);
        }
        _ => {}
    }
    let mut config = match config::from_args(&args) {
        Ok(c) => c,
        Err(e) => {
            eprintln!("{e}");
            return ExitCode::FAILURE;
        }
    };
    // Set by the container image, whose users have no configuration file at first.
    if let Ok(value) = std::env::var(PROTECTED_MODE)
        && !config.is_given("protected-mode")
        && let Err(reason) = config.force("protected-mode", &value)
    {
        eprintln!("{PROTECTED_MODE}={value}: {reason}");
        return ExitCode::FAILURE;
    }
    if background::is_wanted(&config) {
        return background::start(&args).unwrap_or_else(|e| {
            eprintln!("Can't start the server in the background: {e}");
            ExitCode::FAILURE
        });
    }
    background::leave_session();
    umask::keep_files_private();
    // The log's file may be in it. If it cannot be made, that is told below.
    let _ = std::fs::create_dir_all(config.dir());
    if let Err(e) = logging::init(&config) {
        eprintln!("Can't open the log file '{}': {e}", config.get("logfile"));
        return ExitCode::FAILURE;
    }
    logging::abort_on_panic();
    // Before the process's title takes their place.
    let arguments: Vec<OsString> = std::env::args_os().collect();
    match start(config, program, arguments.clone()) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(delay)) => {
            std::thread::sleep(delay);
            let error = begin_anew(&arguments);
            tracing::error!("The program cannot begin anew: {error}");
            ExitCode::FAILURE
        }
        Err(e) => {
            // Without a log line: the error has to be the last one.
            runtime_files::remove_all();
            tracing::error!("{e}");
            eprintln!("{e}");
            ExitCode::FAILURE
        }
    }
}

/// Puts the program in this process's place, with the same arguments, the program's name first.
/// Returns only if that fails.
fn begin_anew(arguments: &[OsString]) -> io::Error {
    let Some((name, arguments)) = arguments.split_first() else {
        return io::ErrorKind::Unsupported.into();
    };
    umask::give_back();
    match crate::commands::executable() {
        // Files and sockets are closed by that, but for the standard ones.
        Ok(program) => Command::new(program).arg0(name).args(arguments).exec(),
        Err(error) => error,
    }
}

/// Has the calling thread, and those that it starts, run before others of the machine, where the process may ask for that
/// (`CAP_SYS_NICE`, or systemd's `LimitNICE`).
///
/// A shorter slice (`sched_setattr`), which anybody may ask for, was tried on two cores under a load of 10: no difference.
pub fn run_first() {
    // Only on Linux is this a thread's own.
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{getpriority_process, setpriority_process};
        const EARLIER: i32 = 5;
        if let Ok(nice) = getpriority_process(None) {
            // Most processes may not.
            let _ = setpriority_process(None, nice - EARLIER);
        }
    }
}

/// Has the allocator give large blocks back to the system as soon as they are free, from the first thread on.
///
/// A witness holds little at any moment, but every entry passes through it. glibc keeps what it has freed, in a pool a
/// thread, and takes ever larger blocks from there: 41 MiB for three shards
/// under bulk writes, where it now uses 24. (mimalloc, once tried here, kept 95.)
fn return_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        const BYTES: libc::c_int = 128 << 10;
        // SAFETY: no pointers are involved; an option that glibc does not take leaves things as they were.
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, 1);
            libc::mallopt(libc::M_MMAP_THRESHOLD, BYTES);
            libc::mallopt(libc::M_TRIM_THRESHOLD, BYTES);
        }
    }
}

/// Has the kernel give us no huge pages (`disable-thp`): with them, memory comes and goes in pieces of 2 MiB, most of which may not be used.
fn refuse_huge_pages() {
    #[cfg(target_os = "linux")]
    // SAFETY: no pointers are involved; a kernel that does not know it leaves things as they were.
    unsafe {
        libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0);
    }
}

/// Processor time of the calling thread so far, in microseconds.
pub(crate) fn thread_cpu_us() -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is to a place for the time. A clock that is not there leaves zeros.
    unsafe {
        libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time);
    }
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

/// Processor time of the process or of the calling thread, in the system and in itself, in seconds.
fn cpu_seconds(whose: libc::c_int) -> (f64, f64) {
    // SAFETY: zeros are a value of this plain structure, and the pointer is to it. Failing leaves them.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(whose, &raw mut usage);
        usage
    };
    let seconds = |t: libc::timeval| t.tv_sec as f64 + t.tv_usec as f64 / 1e6;
    (seconds(usage.ru_stime), seconds(usage.ru_utime))
}

/// Runs the server. Returns whether it is to begin anew, and how long after its end.
fn start(
    mut config: Config,
    program: &str,
    arguments: Vec<OsString>,
) -> io::Result<Option<Duration>> {
    // Before the first thread is started.
    let title = proc_title(&config, program);
    tracing::info!(
        "Holdfast version={}, bits={}, PID: {}, just started",
        crate::VERSION,
        usize::BITS,
        std::process::id()
    );
    match config.file() {
        Some(_) => tracing::info!("Configuration loaded"),
        None => tracing::warn!("Warning: no config file specified, using the default config."),
    }
    for warning in config.warnings() {
        tracing::warn!("{warning}");
    }
    affinity::prepare(&config);
    affinity::join(Part::Beside);
    file_limit::raise(&mut config);
    if config.yes("disable-thp") {
        refuse_huge_pages();
    }
    if config.yes("witness") {
        return_memory();
    }
    make_dir(&config.dir()).map_err(|e| {
        io::Error::new(
            e.kind(),
            format!("Can't create dir '{}': {e}", config.dir().display()),
        )
    })?;
    // Held until the process ends, however it ends.
    let _locks = (lock_dir(&config)?, lock_cluster_file(&config)?);
    let _in_use = crate::make_durable::mark_in_use(&config)?;
    umask::close_secrets(&crate::control::raft_dir(&config));
    crate::leftovers::remove(&config);
    reads_what_is_kept(&config)?;
    let factors = config.hash_numbers().map(|[_, _, factors @ ..]| factors);
    holdfast_engine::hash_with_secret(factors.unwrap_or_else(rand::random));
    select_locale(config.get("locale-collate"));
    let tls = Tls::default();
    let prepared = Tls::prepare(&config).map_err(|reason| {
        tracing::warn!("{reason}");
        io::Error::other("Failed to configure TLS. Check logs for more info.")
    })?;
    tls.put(prepared);
    tls.connect_from(config.get("bind-source-addr"));
    let clock = Clock::default();
    let (handle, parts, links) = prepare()?;
    let (spare, spare_tls) = (handle.clone(), tls.clone());
    // A server by itself needs one for `MIGRATE` only.
    let mut control = ControlOut::to_be_started(Box::new(move |config, inbox| {
        start_control(config, spare, inbox, clock, spare_tls, None)
    }));
    let mut control_inbox = None;
    if crate::control::is_needed(&config) {
        let (out, inbox) = crate::seam::control_queue();
        control = out;
        control_inbox = Some(inbox);
    }
    let host = StdHost {
        tls: tls.clone(),
        executor: Some(handle.clone()),
        arguments,
        oom_score: OomScore::default(),
    };
    let mut executor = executor(config.clone(), control, clock, host)?;
    executor.core.engine.config_mut().collate = collation::current();
    let mut began = Ok(());
    if config.get("durability") != "quorum" && !config.yes("witness") {
        began = executor.begin_persistence();
        executor.follow_as_configured();
    }
    // A node of a durable shard is ready once it has its log: `control::run` says so.
    let is_ready = config.get("durability") != "quorum" && !executor.is_loading();
    let mut driver = MioDriver::new(parts, executor, clock, tls.clone())?;
    driver.set_title(title);
    crate::metrics::start(&config, handle.clone())?;
    if let Some(inbox) = control_inbox {
        let links = Some(links);
        start_control(&config, handle.clone(), inbox, clock, tls, links)?;
    }
    watch_signals(handle)?;
    if crate::control::is_needed(&config) {
        // A node that cannot start must not answer clients or report that it is ready. If the
        // control thread fails, it ends the process.
        CONTROL_LISTENS.wait();
    }
    // Only now: a second server that fails on a busy port must not replace the first one's file.
    write_pid_file(&config);
    tracing::info!("Server initialized");
    began.map_err(io::Error::other)?;
    background::on_listening();
    affinity::join(Part::Server);
    if is_ready {
        Manager::of(&config).on_ready();
    }
    let executor = driver.run()?;
    Manager::of(&config).on_stopping();
    // Whoever writes a file that was given up may hear of it too late to remove it.
    let _unfinished = crate::persist::file::remove_unfinished();
    if let Some(reason) = executor.fatal() {
        return Err(io::Error::other(reason));
    }
    for removed in runtime_files::remove_all() {
        match removed {
            runtime_files::Kind::Pid => tracing::info!("Removing the pid file."),
            runtime_files::Kind::Socket => tracing::info!("Removing the unix socket file."),
        }
    }
    tracing::warn!("Holdfast is now ready to exit, bye bye...");
    Ok(executor.core.restart_after())
}

static CONTROL_LISTENS: OnceLock<()> = OnceLock::new();

/// Lets the server accept clients. The control thread calls this once it has read `nodes.conf` and
/// bound its ports. Until then it must not wait for the executor, which does not run yet.
pub(crate) fn on_control_listening() {
    CONTROL_LISTENS.get_or_init(|| ());
}

/// Selects the locale at startup. A missing one is no error: environments often name one, for
/// example over SSH, and configuration files that earlier releases accepted must still load.
fn select_locale(configured: &str) {
    if let Err(reason) = collation::select(&collation::name(configured)) {
        tracing::warn!("SORT and scripts compare strings byte by byte: {reason}");
    }
}

/// Where the process's title can be shown, if `set-proc-title` wants that.
fn proc_title(config: &Config, program: &str) -> Option<ProcTitle> {
    if !config.yes("set-proc-title") {
        return None;
    }
    ProcTitle::new(program)
        .inspect_err(|e| tracing::debug!("The title of the process stays: {e}"))
        .ok()
}

fn start_control(
    config: &Config,
    executor: ExecutorHandle,
    inbox: ControlInbox,
    clock: Clock,
    tls: Tls,
    links: Option<Ends>,
) -> io::Result<()> {
    let keeps_log = config.get("durability") == "quorum" || config.yes("witness");
    let disk = match keeps_log {
        true => StdDisk::new(),
        false => StdDisk::for_plain_nodes(),
    };
    let parts = crate::control::Parts {
        config: config.clone(),
        executor,
        disk: Arc::new(disk),
        files: Arc::new(crate::persist::file::StdFiles),
        now_ms: Arc::new(move || clock.now().unix_ms()),
        tls,
        links,
    };
    crate::control::start(parts, inbox)
}

/// An executor for production.
///
/// # Errors
/// The configuration names commands that do not exist.
pub fn executor(
    config: Config,
    control: ControlOut,
    clock: Clock,
    host: StdHost,
) -> io::Result<Executor> {
    let settings = crate::config::Settings::of(&config);
    let limits = crate::executor::engine_config(&config, &settings, [0; 2]).limits;
    let codec = Box::new(crate::persist::dump_codec(&config, limits));
    Executor::new(config, codec, control, Box::new(host), clock.now()).map_err(io::Error::other)
}

/// What the system says of an error, without its number.
pub(crate) fn system_words(e: &io::Error) -> String {
    let text = e.to_string();
    let words = text.split(" (os error ").next();
    words.unwrap_or(&text).to_string()
}

/// An error with the path that it is about: the system's words name none.
fn at(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Only a shard's log has a place of its own there. All other files are named by the configuration,
/// and several nodes may keep theirs side by side, as Valkey's `create-cluster` has them do.
pub(crate) fn lock_dir(config: &Config) -> io::Result<Option<File>> {
    if config.get("durability") != "quorum" {
        return Ok(None);
    }
    let path = config.path("holdfast.lock");
    let locked = lock(&path)?;
    locked.map(Some).ok_or_else(|| {
        io::Error::other(format!(
            "The directory '{}' is in use by another server process ('{}' is locked).",
            config.dir().display(),
            path.display()
        ))
    })
}

/// Two nodes with one `nodes.conf` would be one node for all others. It may be outside of their
/// directories, and somebody may have copied the configuration of one for the other.
fn lock_cluster_file(config: &Config) -> io::Result<Option<File>> {
    if !config.yes("cluster-enabled") {
        return Ok(None);
    }
    let path = config.path(config.get("cluster-config-file"));
    // The file itself is replaced whenever it changes. But where no other file can be made, it is
    // written in place.
    let locked = match lock(&disk::with_suffix(&path, ".lock")) {
        Err(e) if path.exists() && disk::cannot_replace(&e) => lock(&path)?,
        locked => locked?,
    };
    locked.map(Some).ok_or_else(|| {
        io::Error::other(format!(
            "The cluster configuration file '{}' is in use by another server process. Each node \
             needs a 'cluster-config-file' of its own",
            path.display()
        ))
    })
}

/// Locks a file, which is made if need be. `None`: another process has it.
fn lock(path: &Path) -> io::Result<Option<File>> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(|e| at(path, e))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        // Some file systems have no locks.
        Err(TryLockError::Error(error)) => Err(at(path, error)),
    }
}

/// Whether this node reads the data that its directory holds. Under another `durability` it would start without them,
/// and serve its slots as if they were empty.
fn reads_what_is_kept(config: &Config) -> io::Result<()> {
    let logs = crate::control::raft_dir(config);
    let has_logs = match std::fs::read_dir(&logs) {
        Ok(mut entries) => entries.next().is_some(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => false,
        Err(e) => return Err(at(&logs, e)),
    };
    let quorum = config.get("durability") == "quorum";
    if !quorum && has_logs {
        return Err(io::Error::other(format!(
            "{} holds the data of a node under 'durability quorum', which 'durability async' does not read. Set \
             'durability quorum' again, or start with an empty directory",
            logs.display()
        )));
    }
    if !quorum || has_logs || config.yes("witness") {
        return Ok(());
    }
    for directive in ["dbfilename", "appenddirname"] {
        let path = config.path(config.get(directive));
        let has_keys = match std::fs::read_dir(&path) {
            Ok(mut files) => files.next().is_some(),
            Err(_) => path.try_exists().map_err(|e| at(&path, e))?,
        };
        if has_keys {
            // The file may also be a backup that this node has made under 'durability quorum'.
            return Err(io::Error::other(format!(
                "{} holds keys, and there is no log in {}. 'durability quorum' reads nothing else. \
                 If this node has lost its log, start with an empty directory, join the node with \
                 CLUSTER MEET and CLUSTER REPLICATE, and CLUSTER FORGET the old one. If the keys \
                 were saved under 'durability async', 'holdfast make-durable' takes them over for a \
                 server without a cluster. Or move them away to begin without them",
                path.display(),
                logs.display()
            )));
        }
    }
    Ok(())
}

fn write_pid_file(config: &Config) {
    let name = config.get("pidfile");
    if name.is_empty() {
        return;
    }
    let path = config.path(name);
    match std::fs::write(&path, format!("{}\n", std::process::id())) {
        Ok(()) => {
            // Others may watch the process.
            umask::open_to_others(&path, 0o666);
            runtime_files::register(&path, runtime_files::Kind::Pid);
        }
        Err(e) => tracing::warn!("Failed to write PID file '{}': {e}", path.display()),
    }
}

/// Who asks twice within this time to end the process at once is believed.
const INSISTS_WITHIN: Duration = Duration::from_secs(10);

/// SIGINT and SIGTERM end the process in order, a second SIGINT soon after the first at once.
/// SIGHUP comes when a terminal is closed, and ends nothing. Nor does SIGALRM, which asks a Valkey
/// for stack traces.
fn watch_signals(handle: ExecutorHandle) -> io::Result<()> {
    use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGTERM};
    let mut signals = signal_hook::iterator::Signals::new([SIGALRM, SIGHUP, SIGINT, SIGTERM])?;
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            let mut interrupted: Option<Instant> = None;
            for signal in signals.forever() {
                let name = match signal {
                    SIGINT => "SIGINT",
                    SIGTERM => "SIGTERM",
                    SIGALRM => {
                        tracing::warn!(
                            "Received SIGALRM. A debugger shows stack traces: none are made here"
                        );
                        continue;
                    }
                    _ => continue,
                };
                if signal == SIGINT {
                    let before = interrupted.replace(Instant::now());
                    if before.is_some_and(|at| at.elapsed() < INSISTS_WITHIN) {
                        tracing::warn!("You insist... exiting now.");
                        crate::persist::file::end_process();
                    }
                }
                tracing::warn!("Received {name} scheduling shutdown...");
                let mut message = ToExecutor::Shutdown {
                    interrupted: signal == SIGINT,
                };
                while let Err(back) = handle.try_send(message) {
                    message = back;
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
        })?;
    Ok(())
}

fn sync_dir_of(path: &Path) -> io::Result<()> {
    disk::sync_names(path.parent().unwrap_or(Path::new(".")))
}

/// Makes a directory, unless it is there. Its name is durable then: with it all would be lost that is
/// synced in there. If it is new, so are the names on the way to it, as far as this node may sync
/// them. It may have made them as well.
fn make_dir(path: &Path) -> io::Result<()> {
    let is_new = !path.is_dir();
    std::fs::create_dir_all(path)?;
    let mut parents = path.ancestors().skip(1);
    match parents.next().map_or(Ok(()), disk::sync_names) {
        // One that it may not even read was not made by it.
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
        synced => synced?,
    }
    if is_new {
        parents.find(|dir| disk::sync_names(dir).is_err());
    }
    Ok(())
}

/// What the control group of this process, such as that of a container or a service, may use at most.
fn memory_limit_of_group() -> Option<u64> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let file = Path::new("/sys/fs/cgroup").join(group).join("memory.max");
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// What production does for the executor.
#[derive(Debug, Clone, Default)]
pub struct StdHost {
    /// TLS as it is in force.
    pub tls: Tls,
    /// The executor's own queue, for those who have done something for it.
    pub executor: Option<ExecutorHandle>,
    /// How the process was started: the program's name first.
    pub arguments: Vec<OsString>,
    oom_score: OomScore,
}

impl Host for StdHost {
    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn memory(&self) -> (u64, u64) {
        let text = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let mut pages = text.split(' ').filter_map(|w| w.parse::<u64>().ok());
        let page = rustix::param::page_size() as u64;
        let resident = pages.nth(1).unwrap_or(0) * page;
        (self.used_memory(), resident)
    }

    fn reaper(&self) -> Option<Box<dyn Reaper>> {
        Some(Box::new(crate::reaper::ReaperThread::start()?))
    }

    fn used_memory(&self) -> u64 {
        crate::memory::used() as u64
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
        commit()
    }

    fn memory_limit(&self) -> u64 {
        let (_, machine) = self.machine();
        memory_limit_of_group().map_or(machine, |limit| limit.min(machine))
    }

    fn machine(&self) -> (String, u64) {
        let name = rustix::system::uname();
        let words = [name.sysname(), name.release(), name.machine()];
        let words = words.map(|w| w.to_string_lossy().into_owned());
        // Where it fails, the figure is a wrong one in a report.
        let pages = rustix::system::sysinfo();
        let bytes = pages.totalram as u64 * u64::from(pages.mem_unit);
        (words.join(" "), bytes)
    }

    fn ticks(&self) -> Ticks {
        Ticks::new()
    }

    fn can_listen(&self, old: &Config, new: &Config) -> Result<(), (&'static str, &'static str)> {
        crate::driver::listeners::can_listen(old, new)
    }

    fn allow_clients(&self, clients: u64) -> u64 {
        file_limit::allow_clients(clients)
    }

    fn has_files_beside(&self, fd: i32) -> bool {
        file_limit::has_room_beside(fd)
    }

    fn can_use_dir(&self, path: &std::path::Path) -> Result<(), String> {
        // With what is behind it, so that it has to be a directory that may be entered.
        match std::fs::metadata(path.join(".")) {
            Ok(_) => Ok(()),
            Err(e) => Err(system_words(&e)),
        }
    }

    fn create_rdb(&self, request: SaveRequest) -> io::Result<Box<dyn RdbOut>> {
        crate::persist::file::create(request)
    }

    fn open_rdb(&self, request: LoadRequest) -> io::Result<Box<dyn RdbIn>> {
        crate::persist::file::open(request)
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

    fn cut_file(&self, path: &Path, len: u64) -> io::Result<()> {
        let file = File::options().write(true).open(path)?;
        file.set_len(len)?;
        file.sync_all()
    }

    #[cfg(not(madsim))]
    fn write_back(&self, path: &Path, from: u64) -> io::Result<()> {
        crate::persist::log_file::write_back(path, from)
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
        // Another name for a symbolic link would be of no use.
        let from = std::fs::canonicalize(from)?;
        if std::fs::hard_link(&from, to).is_err() {
            std::fs::copy(&from, to)?;
        }
        // Whoever has put it there may not have synced it.
        File::open(to)?.sync_all()?;
        sync_dir_of(to)
    }

    fn permit_as(&self, path: &Path, other: &Path) {
        let given =
            File::open(path).and_then(|file| disk::give_access(&file, &std::fs::metadata(other)?));
        match given {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                tracing::warn!("{} is for this user alone: {e}", path.display());
            }
            _ => {}
        }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        crate::persist::file::remove(path)
    }

    #[cfg(not(madsim))]
    fn open_log_out(&self, path: &Path, policy: SyncPolicy) -> io::Result<Box<dyn LogOut>> {
        crate::persist::log_file::create(path, policy, self.executor.clone())
    }

    #[cfg(not(madsim))]
    fn open_log_in(&self, path: &Path, from: u64) -> io::Result<Box<dyn LogIn>> {
        crate::persist::log_file::open(path, from)
    }

    fn report_rdb(&self, path: &std::path::Path) {
        // Where nothing can be printed, the log has said enough.
        let _ = crate::check_rdb::report(path, &mut io::stdout().lock());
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
            tracing::warn!("SORT and scripts compare strings byte by byte: {reason}");
            collation::reset();
        }
    }

    fn collation(&self) -> Option<Collate> {
        collation::current()
    }

    fn use_tls(&self, config: &Config) -> Result<(), String> {
        self.tls.put(Tls::prepare(config)?);
        Ok(())
    }

    fn reload_tls(&self, config: &Config, now_ms: u64) {
        self.tls.reload_if_due(config, now_ms);
    }

    fn restart_process(&self) -> io::Error {
        begin_anew(&self.arguments)
    }

    fn pause_process(&self) {
        // SAFETY: no memory is involved.
        unsafe { libc::raise(libc::SIGSTOP) };
    }

    fn hold_tls_writes(&self, on: bool) {
        self.tls.hold_writes(on);
    }

    fn tls_info(&self) -> TlsInfo {
        self.tls.info()
    }

    fn configure_log(&self, config: &Config) {
        logging::configure(config);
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Folders that are shared with a host are such. A node would not start there with an
    /// append-only file, and after a save that counts as failed it takes no writes.
    #[cfg(target_os = "linux")]
    #[test]
    fn directories_that_cannot_be_synced_are_taken_as_they_are() {
        // The kernel's own.
        let dir = Path::new("/proc");
        StdHost::default().sync_dir(dir).expect("nothing to do");
        sync_dir_of(&dir.join("file")).expect("nothing to do");
        let made = StdHost::default().make_dir(&dir.join("self"));
        made.expect("it is there");
    }

    /// Both would be one node for all others. The one without a log of that name would advise to
    /// remove the file.
    #[test]
    fn two_nodes_do_not_share_a_nodes_conf() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("nodes.conf").display().to_string();
        let mut config = Config::default();
        let set = config.force("cluster-enabled", "yes");
        set.and_then(|()| config.force("cluster-config-file", &file))
            .expect("values");
        let first = lock_cluster_file(&config).expect("it is free");
        let refused = lock_cluster_file(&config).expect_err("it is in use");
        assert!(refused.to_string().contains(&file), "{refused}");
        drop(first);
        lock_cluster_file(&config).expect("it is free again");
    }
}
