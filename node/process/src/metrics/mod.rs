//! `metrics-port`: `/metrics` for Prometheus, the health checks `/livez` and `/readyz`, and the
//! status page, whose files are in `page/` and whose data comes from [`status`].
//!
//! A dedicated thread serves a limited number of connections. For each scrape, the executor only
//! gathers raw values, in short steps ([`collect`]). The text is rendered on this thread
//! ([`text`]).

pub mod collect;
mod request;
mod status;
mod text;

use holdfast_executor::config::Config;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_net::listen::listen_all;
use holdfast_net::tls::Tls;
use holdfast_os::file_limit::Budget;
use holdfast_raft_log::Condition;
use status::Gatherer;
use std::collections::VecDeque;
use std::io;
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

/// Maximum number of concurrent connections. Beyond it, the oldest is closed, so that idle or
/// blocked ones do not crowd out `/livez`.
const CONNECTIONS_MAX: usize = 64;
/// Timeout for each phase: reading the request, collecting the metrics and writing the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `/readyz` waits for the executor before it reports the node as busy.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

const OK: &str = "200 OK";
const UNAVAILABLE: &str = "503 Service Unavailable";

const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
/// The path, content type and contents of each file of the status page.
const PAGE: [(&str, &str, &str); 3] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("page/index.html"),
    ),
    (
        "/page.css",
        "text/css; charset=utf-8",
        include_str!("page/page.css"),
    ),
    (
        "/page.js",
        "text/javascript; charset=utf-8",
        include_str!("page/page.js"),
    ),
];
/// Forbids outside resources, inline scripts, and any conversion of a string to markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src data:; base-uri 'none'; require-trusted-types-for 'script'";

/// The tasks of the open connections, oldest first.
type Connections = Arc<Mutex<VecDeque<JoinHandle<()>>>>;

/// The sources of the responses.
struct Sources {
    executor: ExecutorHandle,
    /// `None` in a proxy, which has no status page.
    status: Option<Gatherer>,
}

/// Starts the metrics server if `metrics-port` is set.
///
/// # Errors
/// Fails if an address cannot be bound or the thread cannot be spawned.
pub fn start(config: &Config, executor: ExecutorHandle, tls: Tls) -> io::Result<()> {
    let status = Some(Gatherer::new(executor.clone(), tls));
    listen(config, Sources { executor, status })
}

/// Like [`start`], with the metrics and health checks of a proxy.
pub fn start_for_proxy(config: &Config, executor: ExecutorHandle) -> io::Result<()> {
    let status = None;
    listen(config, Sources { executor, status })
}

fn listen(config: &Config, sources: Sources) -> io::Result<()> {
    let port = u16::try_from(config.int("metrics-port")).unwrap_or(0);
    let hosts = config.get("metrics-bind");
    let hosts = if port == 0 { "" } else { hosts };
    let listeners = listen_all(hosts, port, "metrics")?;
    if listeners.is_empty() {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let sources = Arc::new(sources);
    std::thread::Builder::new()
        .name("metrics".into())
        .spawn(move || runtime.block_on(serve(listeners, sources)))?;
    Ok(())
}

async fn serve(listeners: Vec<TcpListener>, sources: Arc<Sources>) {
    let open = Connections::default();
    let mut tasks = Vec::new();
    for listener in listeners {
        let listener = match tokio::net::TcpListener::from_std(listener) {
            Ok(listener) => listener,
            Err(e) => {
                tracing::warn!("Listening for metrics: {e}");
                continue;
            }
        };
        tasks.push(tokio::spawn(accept(
            listener,
            sources.clone(),
            open.clone(),
        )));
    }
    for task in tasks {
        // The accept loops run until the process exits.
        let _ = task.await;
    }
}

async fn accept(listener: tokio::net::TcpListener, sources: Arc<Sources>, open: Connections) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let max = Budget::current().anonymous_max(stream.as_raw_fd());
                let mut open = open.lock().await;
                open.retain(|task| !task.is_finished());
                while open.len() >= max.min(CONNECTIONS_MAX)
                    && let Some(oldest) = open.pop_front()
                {
                    oldest.abort();
                    // Its descriptor must be free before the next one is taken.
                    let _ = oldest.await;
                }
                if max == 0 {
                    continue;
                }
                let sources = sources.clone();
                open.push_back(tokio::spawn(async move {
                    // A slow or disconnected client is dropped and has to retry.
                    let _ = answer(stream, &sources).await;
                }));
            }
            Err(e) => {
                tracing::warn!("Error accepting a metrics connection: {e}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Returns the status, content type and body for a path.
async fn respond(path: &str, sources: &Sources) -> (&'static str, &'static str, String) {
    let Some(gatherer) = &sources.status else {
        let (status, body) = respond_as_proxy(path, &sources.executor).await;
        return (status, TEXT, body);
    };
    if let Some((_, kind, contents)) = PAGE.into_iter().find(|file| file.0 == path) {
        return (OK, kind, contents.to_string());
    }
    let executor = &sources.executor;
    let (status, body) = match path {
        "/metrics" => {
            match tokio::time::timeout(REQUEST_TIMEOUT, collect::collect(executor)).await {
                Ok(Ok(notes)) => (OK, text::render(&notes)),
                Ok(Err(_)) | Err(_) => (UNAVAILABLE, "busy\n".to_string()),
            }
        }
        "/status.json" => match gatherer.json().await {
            Some(json) => return (OK, "application/json", json),
            None => (UNAVAILABLE, "busy\n".to_string()),
        },
        // Liveness does not depend on the executor: a restart would not help with a long load or a
        // slow command.
        "/livez" => (OK, "ok\n".to_string()),
        "/readyz" => readiness(executor).await,
        _ => (
            "404 Not Found",
            "Available paths: /, /metrics, /livez and /readyz.\n".to_string(),
        ),
    };
    (status, TEXT, body)
}

async fn respond_as_proxy(path: &str, executor: &ExecutorHandle) -> (&'static str, String) {
    let read: fn(&Executor) -> (&'static str, String) = match path {
        "/livez" => return (OK, "ok\n".into()),
        "/metrics" => |ex| (OK, text::render_info(&ex.proxy_info())),
        "/readyz" => |ex| match (ex.condition(), ex.outage_reason()) {
            (Condition::Ready, _) => (OK, "ok\n".into()),
            (Condition::NoQuorum, Some(reason)) => (UNAVAILABLE, reason + "\n"),
            (condition, _) => (UNAVAILABLE, format!("{}\n", condition.name())),
        },
        _ => {
            let paths = "Available paths: /metrics, /livez and /readyz.\n";
            return ("404 Not Found", paths.into());
        }
    };
    match tokio::time::timeout(READY_TIMEOUT, executor.read_now(read)).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) | Err(_) => (UNAVAILABLE, "busy\n".into()),
    }
}

async fn answer(mut stream: TcpStream, sources: &Sources) -> io::Result<()> {
    let request = tokio::time::timeout(REQUEST_TIMEOUT, request::read(&mut stream)).await??;
    let (status, kind, body) = match &request {
        Ok(request) => respond(&request.path, sources).await,
        Err((status, text)) => (*status, TEXT, format!("{text}\n")),
    };
    let wants_body = request.as_ref().map_or(true, |request| request.wants_body);
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Security-Policy: {POLICY}\r\n\
         X-Content-Type-Options: nosniff\r\nCache-Control: no-store\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    let write = async {
        stream.write_all(head.as_bytes()).await?;
        if wants_body {
            stream.write_all(body.as_bytes()).await?;
        }
        stream.shutdown().await?;
        if request.is_err() {
            // Closing with unread input would reset the connection and could discard the response.
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        }
        Ok(())
    };
    tokio::time::timeout(REQUEST_TIMEOUT, write).await?
}

/// Returns the status and body for `/readyz`.
async fn readiness(executor: &ExecutorHandle) -> (&'static str, String) {
    let asked = executor.read_now(Executor::condition);
    let condition = match tokio::time::timeout(READY_TIMEOUT, asked).await {
        Ok(Ok(condition)) => condition,
        Ok(Err(_)) => Condition::Stopping,
        Err(_) => Condition::Busy,
    };
    match condition.is_ready() {
        true => (OK, "ok\n".to_string()),
        false => (
            UNAVAILABLE,
            format!("{}: this node {condition}\n", condition.name()),
        ),
    }
}
