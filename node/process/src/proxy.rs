//! The process of `holdfast proxy`: the server's socket driver and executor, without files.

use crate::driver::mio::{MioDriver, prepare};
use crate::host::StdHost;
use crate::logging;
use crate::run::Build;
use crate::signals::watch_signals;
use holdfast_control::clock::Clock;
use holdfast_control::proxy::{self, Login, Parts};
use holdfast_executor::config::{Config, read_passwords};
use holdfast_executor::mailbox::{ControlInbox, ToExecutor, control_queue};
use holdfast_net::tls::Tls;
use holdfast_os::resources::{refuse_huge_pages, share_malloc_arena};
use holdfast_os::{file_limit, runtime_files};
use holdfast_raft_log::Credentials;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

/// The interval at which the password file is read.
const PASSWORD_INTERVAL: Duration = Duration::from_millis(500);

/// Where the proxy gets its password.
pub enum Password {
    /// Empty if none is needed.
    Text(String),
    /// The first line of a file, which is read again regularly.
    File(String),
}

/// The configuration of a proxy.
pub struct Options {
    /// The hosts and client ports of some nodes.
    pub seeds: Vec<(String, u16)>,
    /// The same for the other site, if there is a standby.
    pub standby_seeds: Vec<(String, u16)>,
    /// Empty for the default user.
    pub user: String,
    pub password: Password,
    pub splits_commands: bool,
    /// Set if reads may go to replicas, to the preferred zone or an empty string.
    pub replica_reads: Option<String>,
    /// Server directives for the listeners, TLS, limits and the log.
    pub directives: Vec<(&'static str, String)>,
}

/// Runs a proxy until it receives SIGINT or SIGTERM.
///
/// # Errors
/// Fails if an option or file is invalid, a port is in use, or the nodes reject the proxy.
pub fn run(options: Options, build: Build) -> io::Result<()> {
    let outcome = serve(options, build);
    runtime_files::remove_all();
    logging::flush();
    // The caller would hang while it prints the error.
    if outcome.is_err() && !logging::can_print_error() {
        std::process::exit(1);
    }
    outcome
}

fn serve(options: Options, build: Build) -> io::Result<()> {
    let mut config = Config::default();
    for (name, value) in &options.directives {
        let invalid = |reason| io::Error::other(format!("invalid {name} '{value}': {reason}"));
        config.force(name, value).map_err(invalid)?;
    }
    let listeners = ["port", "tls-port", "unixsocket"].into_iter();
    let listeners = listeners.filter(|name| !matches!(config.get(name), "" | "0"));
    let listeners: Vec<String> = listeners
        .map(|it| format!("{it} {}", config.get(it)))
        .collect();
    if listeners.is_empty() {
        return Err(io::Error::other(
            "--port 0 needs --tls-port or --unixsocket",
        ));
    }
    check_socket_path(config.get("unixsocket"))?;
    share_malloc_arena();
    let login = login(options.user, options.password)?;
    logging::init(&config)?;
    logging::start()?;
    logging::abort_on_panic();
    let password = login().password;
    if password.trim() != password {
        tracing::warn!("The proxy's password starts or ends with a blank, which is sent with it");
    }
    file_limit::raise(&mut config, true);
    refuse_huge_pages();
    holdfast_engine::hash_with_secret(rand::random());
    let (tls, clock) = (Tls::default(), Clock::default());
    tls.put(Tls::prepare(&config).map_err(io::Error::other)?);
    tracing::info!("Holdfast proxy {} is starting", holdfast_executor::VERSION);

    let (handle, parts, links) = prepare()?;
    let (control, inbox) = control_queue();
    let host = StdHost {
        clock,
        tls: tls.clone(),
        executor: Some(handle.clone()),
        arguments: Vec::new(),
        oom_score: Default::default(),
        build,
    };
    let mut executor = crate::run::executor(config.clone(), control, host)?;
    executor.become_proxy(options.splits_commands, options.replica_reads.clone());
    watch_signals(handle.clone())?;
    let driver = MioDriver::new(parts, executor, clock, tls.clone())?;
    file_limit::check_room()?;
    tracing::info!("Listening on {}", listeners.join(", "));
    crate::metrics::start_for_proxy(&config, handle.clone())?;
    let parts = Parts {
        seeds: options.seeds,
        standby_seeds: options.standby_seeds,
        login,
        executor: handle,
        tls,
        links,
    };
    let failure = start_control(parts, inbox)?;
    driver.run()?;
    (failure.try_recv()).map_or(Ok(()), |text| Err(io::Error::other(text)))
}

fn login(user: String, password: Password) -> io::Result<Login> {
    let read = |path: &str| read_passwords(path).map(|mut lines| lines.swap_remove(0));
    let (initial, path) = match password {
        Password::Text(text) => (text, None),
        Password::File(path) => {
            let unusable = |reason| io::Error::other(format!("cannot use {path}: {reason}"));
            (read(&path).map_err(unusable)?, Some(path))
        }
    };
    let latest = Arc::new(Mutex::new(initial));
    // The file's volume may stall, so the control thread does not read it.
    let reader = path.map(|path| {
        let (latest, thread) = (latest.clone(), std::thread::Builder::new());
        thread.name("password".into()).spawn(move || {
            loop {
                std::thread::park_timeout(PASSWORD_INTERVAL);
                // The file may be missing briefly while it is replaced.
                if let Ok(current) = read(&path) {
                    *latest.lock().unwrap_or_else(PoisonError::into_inner) = current;
                }
            }
        })
    });
    let reader = reader.transpose()?;
    Ok(Arc::new(move || {
        // If this password has just been replaced, the retry gets the new one.
        if let Some(reader) = &reader {
            reader.thread().unpark();
        }
        let password = latest.lock().unwrap_or_else(PoisonError::into_inner);
        Credentials {
            user: user.clone(),
            password: password.clone(),
        }
    }))
}

/// Listening replaces whatever is at the path, which is right only for a dead process's socket.
fn check_socket_path(path: &str) -> io::Result<()> {
    let is_dead = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    let problem = match std::fs::metadata(path) {
        Ok(file) if !file.file_type().is_socket() => "exists, and is not a socket",
        Ok(_) if !UnixStream::connect(path).is_err_and(is_dead) => "is in use by another process",
        _ => return Ok(()),
    };
    Err(io::Error::other(format!("--unixsocket {path} {problem}")))
}

/// Starts the control thread. If it fails, it sends the reason and then stops the executor.
fn start_control(parts: Parts, inbox: ControlInbox) -> io::Result<mpsc::Receiver<String>> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build()?;
    let (report, failure) = mpsc::channel();
    let executor = parts.executor.clone();
    let task = async move {
        if let Err(reason) = proxy::run(parts, inbox).await {
            // Both fail only if the process is already exiting.
            let _ = report.send(reason);
            let _ = executor.send(ToExecutor::Exit).await;
        }
    };
    let thread = std::thread::Builder::new().name("control".into());
    thread.spawn(move || runtime.block_on(task))?;
    Ok(failure)
}
