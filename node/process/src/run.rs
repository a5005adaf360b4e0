//! Runs the server: from its arguments to a running executor, and through shutdown.

use crate::data_dir::{check_data_matches_durability, lock_cluster_file};
use crate::driver::mio::{MioDriver, prepare};
use crate::host::{StdHost, make_dir};
use crate::signals::watch_signals;
use crate::{background, control_thread, logging};
use holdfast_control::clock::Clock;
use holdfast_executor::config::{self, Config};
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::ControlOut;
use holdfast_net::tls::Tls;
use holdfast_os::affinity::{self, Part};
use holdfast_os::locks::{lock_dir, mark_in_use};
use holdfast_os::oom_score::OomScore;
use holdfast_os::proc_title::ProcTitle;
use holdfast_os::resources::{refuse_huge_pages, share_malloc_arena};
use holdfast_os::supervised::Manager;
use holdfast_os::{collation, file_limit, runtime_files, umask};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

/// Build information and hooks that the executable supplies to the server.
#[derive(Debug, Clone, Copy, Default)]
pub struct Build {
    /// The name and date of the commit that the executable was built from, if known.
    pub commit: Option<(&'static str, &'static str)>,
    /// Returns a diagnosis of an RDB file that could not be loaded.
    pub report_rdb: Option<fn(&Path) -> String>,
}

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

/// The environment variable that sets `protected-mode` if neither the configuration file nor an
/// argument does.
const PROTECTED_MODE: &str = "HOLDFAST_PROTECTED_MODE";
/// The environment variable that has the effect of `DEBUG EXT-STORAGE EAGER 1`.
const EAGER_TIERING: &str = "HOLDFAST_EXT_STORAGE_EAGER";

/// Returns the output of `--version`. The test tools of client libraries parse ` v=`, or the third
/// word, to determine which commands exist, so that field holds the compatible Valkey version.
pub fn version(build: Build) -> String {
    let (own, valkey) = (
        holdfast_executor::VERSION,
        holdfast_executor::COMPATIBLE_VALKEY_VERSION,
    );
    let bits = usize::BITS;
    let commit = build.commit.map_or(String::new(), |(name, date)| {
        format!(" sha={name} date={date}")
    });
    format!(
        "Holdfast/{own} server v={valkey}{commit} bits={bits} (takes the place of Valkey {valkey})"
    )
}

/// Runs the server until it is shut down. `program` is the name under which it was started, and
/// `args` are the remaining arguments.
pub fn run(program: &str, args: impl Iterator<Item = OsString>, build: Build) -> ExitCode {
    let args: Vec<String> = args.map(|a| a.to_string_lossy().into_owned()).collect();
    match args.first().map(String::as_str) {
        Some("-v" | "--version") => {
            println!("{}", version(build));
            return ExitCode::SUCCESS;
        }
        Some("-h" | "--help") => {
            print!("{USAGE}");
            return ExitCode::SUCCESS;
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
    // The container image sets this variable, because its users typically start the server without
    // a configuration file.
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
    umask::restrict_new_files();
    // The log file may be in this directory. A failure to create it is reported later.
    let is_new_dir = !config.dir().exists() && make_dir(&config.dir()).is_ok();
    if let Err(e) = logging::init(&config) {
        eprintln!("Can't open the log file '{}': {e}", config.get("logfile"));
        return ExitCode::FAILURE;
    }
    logging::abort_on_panic();
    if is_new_dir {
        tracing::warn!(
            "Created the data directory {}. If this node had data, stop it and correct 'dir'",
            config.dir().display()
        );
    }
    // Copy the arguments before the process title overwrites them.
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let code = match start(config, program, arguments.clone(), build) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(delay)) => {
            std::thread::sleep(delay);
            let error = re_exec(&arguments);
            tracing::error!("Failed to restart the server: {error}");
            ExitCode::FAILURE
        }
        Err(e) => {
            // Remove the files silently, so that the error is the last log line.
            runtime_files::remove_all();
            tracing::error!("{e}");
            logging::print_error(format!("{e}\n"));
            ExitCode::FAILURE
        }
    };
    logging::flush();
    code
}

/// Re-executes the program with `arguments`, which start with the program's name. Returns only on
/// failure.
pub(crate) fn re_exec(arguments: &[OsString]) -> io::Error {
    let Some((name, arguments)) = arguments.split_first() else {
        return io::ErrorKind::Unsupported.into();
    };
    logging::flush();
    umask::give_back();
    match holdfast_executor::commands::executable() {
        // `exec` closes all descriptors except the standard streams.
        Ok(program) => Command::new(program).arg0(name).args(arguments).exec(),
        Err(error) => error,
    }
}

/// Logs the version, and the warnings about the configuration.
fn log_startup(config: &Config) {
    tracing::info!(
        "Holdfast version={}, bits={}, PID: {}, just started",
        holdfast_executor::VERSION,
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
}

/// Evaluates the directives that depend on the machine, and logs the results.
fn adapt_to_machine(config: &mut Config) {
    let machine = holdfast_os::machine::describe();
    config.adapt_to(&machine);
    if config.get("maxmemory").ends_with('%') {
        tracing::info!(
            "maxmemory is {} bytes: {} of the {} bytes available to this process",
            config.maxmemory_bytes(),
            config.get("maxmemory"),
            machine.memory_bytes
        );
    }
    match (config.get("witness-nodes"), config.yes("witness")) {
        ("", _) => {}
        (_, true) => tracing::info!("This node is a witness"),
        (_, false) => tracing::info!("This node is a data node: 'witness-nodes' does not name it"),
    }
}

/// Runs the server. Returns the delay before re-executing, if a restart was requested.
fn start(
    mut config: Config,
    program: &str,
    arguments: Vec<OsString>,
    build: Build,
) -> io::Result<Option<Duration>> {
    // Must run before any other thread is spawned.
    let title = proc_title(&config, program);
    log_startup(&config);
    adapt_to_machine(&mut config);
    affinity::prepare(&config);
    affinity::join(Part::Beside);
    share_malloc_arena();
    logging::start()?;
    let has_peers = config.has_bus();
    file_limit::raise(&mut config, has_peers);
    if config.yes("disable-thp") {
        refuse_huge_pages();
    }
    make_dir(&config.dir()).map_err(|e| {
        io::Error::new(
            e.kind(),
            format!("Can't create dir '{}': {e}", config.dir().display()),
        )
    })?;
    // The locks are held until the process exits for any reason.
    let _locks = (lock_dir(&config)?, lock_cluster_file(&config)?);
    let _in_use = mark_in_use(&config)?;
    umask::restrict_secrets(&config.raft_dir());
    crate::leftovers::remove(&config);
    crate::tier_dir::remove_leftovers(&config);
    check_data_matches_durability(&config)?;
    let factors = config.hash_numbers().map(|[_, _, factors @ ..]| factors);
    holdfast_engine::hash_with_secret(factors.unwrap_or_else(rand::random));
    select_locale(config.get("locale-collate"));
    let tls = Tls::default();
    let prepared = Tls::prepare(&config).map_err(|reason| {
        tracing::warn!("{reason}");
        io::Error::other("Failed to configure TLS. Check logs for more info.")
    })?;
    tls.put(prepared);
    tls.connect_from(crate::source_address::source_address(&config));
    let clock = Clock::default();
    let (handle, parts, links) = prepare()?;
    let (spare, spare_tls) = (handle.clone(), tls.clone());
    // Start the control thread lazily, since a standalone server needs it only for `MIGRATE`.
    let mut control = ControlOut::to_be_started(Box::new(move |config, inbox| {
        control_thread::start(config, spare, inbox, clock, spare_tls, None)
    }));
    let mut control_inbox = None;
    if holdfast_control::is_needed(&config) {
        let (out, inbox) = holdfast_executor::mailbox::control_queue();
        control = out;
        control_inbox = Some(inbox);
    }
    let host = StdHost {
        clock,
        tls: tls.clone(),
        executor: Some(handle.clone()),
        arguments,
        oom_score: OomScore::default(),
        build,
    };
    let mut executor = executor(config.clone(), control, host)?;
    executor.core.engine.config_mut().collate = collation::current();
    if std::env::var_os(EAGER_TIERING).is_some_and(|it| it == "1") {
        executor.set_eager_tiering(true);
    }
    let directory = crate::ldap::open(&config, &handle).map_err(io::Error::other)?;
    executor.access.set_directory(directory);
    let mut began = Ok(());
    if config.get("durability") != "quorum" && !config.yes("witness") {
        began = executor.begin_persistence();
        executor.follow_as_configured();
    }
    // A node of a durable shard is declared ready by the control thread, once it has caught up with
    // its log.
    let is_ready = config.get("durability") != "quorum" && !executor.is_loading();
    let mut driver = MioDriver::new(parts, executor, clock, tls.clone())?;
    file_limit::check_room()?;
    driver.set_title(title);
    crate::metrics::start(&config, handle.clone(), tls.clone())?;
    if let Some(inbox) = control_inbox {
        let links = Some(links);
        control_thread::start(&config, handle.clone(), inbox, clock, tls, links)?;
    }
    watch_signals(handle.clone())?;
    if holdfast_control::is_needed(&config) {
        // Wait for the control thread, so that a node that cannot start never serves clients or
        // reports readiness. If the control thread fails, it exits the process.
        control_thread::wait_until_listening();
    }
    // Write the PID file only now, so that a second server that fails on a busy port does not
    // overwrite the first one's.
    write_pid_file(&config);
    tracing::info!("Server initialized");
    began.map_err(io::Error::other)?;
    background::on_listening(handle)?;
    affinity::join(Part::Server);
    if is_ready {
        Manager::of(&config).on_ready();
    }
    let executor = driver.run()?;
    Manager::of(&config).on_stopping();
    crate::files::jobs::finish();
    // Remove temporary files here. The thread that writes a cancelled save may not notice the
    // cancellation and clean up before the process exits.
    let _unfinished = crate::files::file::remove_unfinished();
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

/// Selects the locale at startup. A missing locale is not an error: the environment often names one
/// that is not installed, for example over SSH, and configuration files that earlier releases
/// accepted must still load.
fn select_locale(configured: &str) {
    if let Err(reason) = collation::select(&collation::name(configured)) {
        tracing::warn!("SORT and scripts fall back to bytewise string comparison: {reason}");
    }
}

/// Prepares for setting the process title, if `set-proc-title` is enabled.
fn proc_title(config: &Config, program: &str) -> Option<ProcTitle> {
    if !config.yes("set-proc-title") {
        return None;
    }
    ProcTitle::new(program)
        .inspect_err(|e| tracing::debug!("Failed to set the process title: {e}"))
        .ok()
}

/// Creates an executor with the production host.
///
/// # Errors
/// Fails if the configuration names unknown commands.
pub fn executor(config: Config, control: ControlOut, host: StdHost) -> io::Result<Executor> {
    let now = host.clock.now();
    let settings = holdfast_executor::config::Settings::of(&config);
    let limits = holdfast_executor::executor::engine_config(&config, &settings, [0; 2]).limits;
    let codec = Box::new(holdfast_executor::persistence::dump_codec(&config, limits));
    Executor::new(config, codec, control, Box::new(host), now).map_err(io::Error::other)
}

fn write_pid_file(config: &Config) {
    let name = config.get("pidfile");
    if name.is_empty() {
        return;
    }
    let path = config.path(name);
    match std::fs::write(&path, format!("{}\n", std::process::id())) {
        Ok(()) => {
            // Make the PID file accessible to other users, whose tools may monitor the process.
            umask::open_to_others(&path, 0o666);
            runtime_files::register(&path, runtime_files::Kind::Pid);
        }
        Err(e) => tracing::warn!("Failed to write PID file '{}': {e}", path.display()),
    }
}
