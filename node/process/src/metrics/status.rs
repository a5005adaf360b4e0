//! Gathers the nodes' reports for the status page.
//!
//! Nothing is queried unless the page is being viewed, and all viewers share one result. The page
//! needs no login, so it gets only the [`Status`], never a report or the text of an error reply.

use holdfast_control::peers::connect;
use holdfast_control::peers::resp::{read_reply, send};
use holdfast_executor::health::reporting::{OwnReport, PeerLogin};
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::SendReport;
use holdfast_net::tls::{Link, Tls};
use holdfast_planner::report::{Peer, split_address};
use holdfast_planner::shared_view::SharedView;
use holdfast_planner::status::Status;
use holdfast_planner::{Cluster, NodeReport, Observation, Probe};
use holdfast_resp::reply::Reply;
use holdfast_resp::write;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a result is reused.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// Timeout for one node's report.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the reports of all other nodes.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent connections to other nodes.
const PROBES_MAX: usize = 64;
/// Maximum number of requests that wait for a result, so that they cannot crowd out `/livez`.
const WAITING_MAX: usize = 16;

const TIMED_OUT: &str = "timed out";
const DENIED: &str = "NOAUTH";

pub(super) struct Gatherer {
    executor: ExecutorHandle,
    tls: Tls,
    waiting: Semaphore,
    /// Locked while a new result is gathered.
    latest: Mutex<Option<Gathered>>,
}

struct Gathered {
    began: Instant,
    ended: Instant,
    /// The members of a JSON object, or `None` if this node did not report in time.
    fields: Option<String>,
}

impl Gatherer {
    pub fn new(executor: ExecutorHandle, tls: Tls) -> Gatherer {
        Gatherer {
            executor,
            tls,
            waiting: Semaphore::new(WAITING_MAX),
            latest: Mutex::default(),
        }
    }

    /// Returns the body of `/status.json`, or `None` if this node is busy.
    pub async fn json(&self) -> Option<String> {
        let _permit = self.waiting.try_acquire().ok()?;
        let mut latest = self.latest.lock().await;
        if latest
            .as_ref()
            .is_none_or(|it| it.ended.elapsed() > CACHE_TIME)
        {
            let (began, fields) = (Instant::now(), self.gather().await);
            *latest = Some(Gathered {
                began,
                ended: Instant::now(),
                fields,
            });
        }
        let Gathered { began, fields, .. } = latest.as_ref()?;
        let (age_ms, fields) = (began.elapsed().as_millis(), fields.as_ref()?);
        Some(format!(r#"{{"age_ms":{age_ms},{fields}}}"#))
    }

    async fn gather(&self) -> Option<String> {
        let (sender, receiver) = oneshot::channel();
        let own = async {
            self.executor.run_now(SendReport(sender)).await.ok()?;
            receiver.await.ok()
        };
        let OwnReport { report, auth } = timeout(NODE_TIMEOUT, own).await.ok()??;
        let (id, is_tls) = (report.me.id.clone(), self.tls.is_for(Link::Replication));
        let address = own_address(&report.me, is_tls);
        let mut observation = Observation::new(vec![address.clone()], is_tls);
        let own = Probe {
            ip: report.me.ip.clone(),
            report: Ok(report),
        };
        observation.probes.insert(address, own);
        self.probe_all(&mut observation, auth.into()).await;
        let mut cluster = Cluster::new(&observation);
        // This node has not connected to its own address, and may be behind a NAT.
        cluster.announced = Default::default();
        let incomplete = if cluster.errors.values().any(|error| error == DENIED) {
            r#""denied""#
        } else if cluster.nodes.values().any(|node| !node.answers()) {
            r#""unanswered""#
        } else {
            "null"
        };
        let mut status = Status::of(&cluster);
        for usage in status.nodes.iter_mut().filter_map(|it| it.usage.as_mut()) {
            // This is the value of a setting. The page needs only the percentage.
            usage.maxmemory_bytes = 0;
        }
        let status = status.to_json();
        // The ID is hexadecimal, and needs no escaping.
        Some(format!(
            r#""node":"{id}","incomplete":{incomplete},"status":{status}"#
        ))
    }

    /// Queries the nodes that the observation leads to.
    async fn probe_all(&self, observation: &mut Observation, auth: Arc<PeerLogin>) {
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        let own = observation.report_at(&observation.seeds[0]);
        let view = own.and_then(SharedView::of).map(Arc::new);
        let room = Arc::new(Semaphore::new(PROBES_MAX));
        while Instant::now() < deadline {
            let mut probes = JoinSet::new();
            for address in observation.pending() {
                let (tls, auth, room) = (self.tls.clone(), auth.clone(), room.clone());
                let view = view.clone();
                probes.spawn(async move {
                    let _permit = room.acquire().await;
                    let (mut ip, limit) =
                        (String::new(), deadline.min(Instant::now() + NODE_TIMEOUT));
                    let probing = probe(&address, &mut ip, &tls, &auth, view.as_deref());
                    let report = timeout_at(limit, probing).await;
                    let report = report.unwrap_or_else(|_| Err(TIMED_OUT.into()));
                    (address, Probe { ip, report })
                });
            }
            if probes.is_empty() {
                return;
            }
            observation.probes.extend(probes.join_all().await);
        }
    }
}

/// Returns the name under which the page lists this node. It learns its address from other nodes.
fn own_address(me: &Peer, is_tls: bool) -> String {
    let known = me.addresses(is_tls).into_iter().next();
    known.unwrap_or_else(|| match (me.port, me.tls_port) {
        (0, 0) => "localhost".to_owned(),
        (0, port) | (port, _) => format!("localhost:{port}"),
    })
}

/// Queries one node, and sets `ip` to the address that its name resolves to.
async fn probe(
    address: &str,
    ip: &mut String,
    tls: &Tls,
    auth: &PeerLogin,
    view: Option<&SharedView>,
) -> Result<NodeReport, String> {
    let (host, port) = split_address(address).ok_or("invalid address")?;
    let resolved = holdfast_net::names::lookup_host((host, port)).await;
    let resolved = resolved.ok().and_then(|mut it| it.next());
    *ip = resolved.ok_or("unknown host")?.ip().to_string();
    let tunnel = match &auth.tunnel {
        Some(open) => open(host, port).await.map_err(without_code)?,
        None => None,
    };
    let mut stream = match tunnel {
        Some(stream) => stream,
        None => {
            let connected = connect(host, port, (tls, Link::Replication), NODE_TIMEOUT).await;
            connected.map_err(without_code)?.into()
        }
    };
    let mut request = auth.command.clone();
    match view {
        Some(view) => write::command(&mut request, &view.request()),
        None => write::command(&mut request, &["HOLDFAST", "REPORT"]),
    }
    send(&mut stream, &request).await.map_err(without_code)?;
    let mut buf = Vec::new();
    if !auth.command.is_empty() {
        // If the login has failed and was needed, the next reply says so.
        read_reply(&mut stream, &mut buf)
            .await
            .map_err(without_code)?;
    }
    match read_reply(&mut stream, &mut buf)
        .await
        .map_err(without_code)?
    {
        Reply::Error(error) if view.is_some() && error.starts_with(b"ERR wrong number") => {
            Box::pin(probe(address, ip, tls, auth, None)).await
        }
        Reply::Error(error) => Err(public_error(&error).into()),
        reply => {
            let report = NodeReport::decode(reply.as_bytes().unwrap_or_default());
            let mut report = report.map_err(|_| "malformed report")?;
            if let Some(view) = view {
                view.complete(&mut report);
            }
            Ok(report)
        }
    }
}

/// Removes the number from the text of an operating system error.
fn without_code(error: impl ToString) -> String {
    let mut error = error.to_string();
    error.truncate(error.find(" (os error").unwrap_or(error.len()));
    error
}

/// Replaces an error reply, which can name a user, with a fixed text.
fn public_error(reply: &[u8]) -> &'static str {
    match reply.split(|byte| *byte == b' ').next() {
        Some(b"NOAUTH" | b"NOPERM" | b"DENIED") => DENIED,
        Some(b"BUSY") => "BUSY",
        Some(b"LOADING") => "LOADING",
        _ if reply.starts_with(b"ERR unknown command") => "it has no HOLDFAST command",
        _ => "it replies with an error",
    }
}
