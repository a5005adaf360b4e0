//! `sentinel-port`: serves the Sentinel protocol.
//!
//! Sentinel-aware clients use this port to find the primary of a durable server. The nodes elect
//! the primary themselves, so the only change that a client can request is a [`failover`]. The
//! executor is not involved, so the port also works on a witness (a voter that stores no keys) and
//! during a long script.

mod commands;
mod failover;
mod view;

use crate::bus::guard::Guard;
use commands::{Client, Next};
use holdfast_cluster_bus::{Bus, Reach};
use holdfast_executor::config::Config;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::{Account, Charge, ExecutorHandle, ToExecutor};
use holdfast_executor::requests::NoteAnnounced;
use holdfast_ids::NodeId;
#[cfg(not(madsim))]
use holdfast_net::listen::{KEEPALIVE, listen_all};
use holdfast_net::tls::Tls;
#[cfg(not(madsim))]
use holdfast_os::file_limit::{Budget, Port};
use holdfast_raft_log::Group;
use holdfast_resp::{Limits, Parse, RequestParser, write};
use std::io;
#[cfg(not(madsim))]
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use view::{ClientRoute, Node, View};

/// Maximum number of concurrent connections. Clients may keep theirs open indefinitely.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum size of a command in bytes.
const COMMAND_MAX: usize = 64 << 10;
/// Replies are written when they reach this size, and idle buffers shrink to it.
const BUFFER_BYTES: usize = 1024;
/// Approximate memory of a connection's task, and of its TLS session.
const TASK_BYTES: usize = 8 << 10;
const TLS_BYTES: usize = 8 << 10;
/// Every connection may hold this much in buffers and names.
const OWN_BYTES: usize = 8 << 10;
/// The memory that all connections share beyond that.
const SHARED_BYTES: u64 = 2 << 20;
/// Connections beyond this number are refused while the host has less than [`SHARED_BYTES`] left.
const CONNECTIONS_MIN: usize = 128;
/// Timeout for a TLS handshake and for writing each reply.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `SENTINEL FAILOVER` waits for this node to learn of a primary.
const PRIMARY_WAIT: Duration = Duration::from_secs(2);
/// First byte of a TLS connection. No command starts with it.
#[cfg(not(madsim))]
const TLS_HANDSHAKE: u8 = 0x16;

pub struct Sentinel {
    view: watch::Sender<Arc<View>>,
    /// Whether clients are given host names instead of IP addresses.
    by_name: bool,
    /// The primary that was last reported to the executor.
    reported: Option<NodeId>,
    guard: Arc<OnceLock<Arc<Guard>>>,
}

/// State shared by all connections.
#[derive(Clone)]
struct Shared {
    names: Arc<[String]>,
    view: watch::Receiver<Arc<View>>,
    tls: Tls,
    guard: Arc<OnceLock<Arc<Guard>>>,
    clients: Arc<AtomicU64>,
    /// The use of [`SHARED_BYTES`].
    excess: Account,
    /// The node's memory that is not data.
    buffers: Account,
}

impl Sentinel {
    /// Starts listening. Returns `None` if `sentinel-port` is not set.
    ///
    /// # Errors
    /// Fails if an address cannot be bound.
    pub async fn start(
        config: &Config,
        tls: &Tls,
        executor: &ExecutorHandle,
    ) -> io::Result<Option<Sentinel>> {
        let port = u16::try_from(config.int("sentinel-port")).unwrap_or(0);
        if port == 0 {
            return Ok(None);
        }
        let (view, shown) = watch::channel(Arc::default());
        let shared = Shared {
            names: config
                .get("sentinel-names")
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
            view: shown,
            tls: tls.clone(),
            guard: Arc::default(),
            clients: Arc::default(),
            excess: Account::default(),
            buffers: Account::default(),
        };
        let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        for listener in listen(config.get("bind"), port).await? {
            let (shared, room, executor) = (shared.clone(), room.clone(), executor.clone());
            tokio::spawn(async move {
                // The executor starts only after this function has returned.
                if let Ok(buffers) = executor.read_now(Executor::buffer_account).await {
                    accept(listener, Shared { buffers, ..shared }, room).await;
                }
            });
        }
        let by_name = config.get("cluster-preferred-endpoint-type") == "hostname";
        Ok(Some(Sentinel {
            view,
            by_name,
            reported: None,
            guard: shared.guard,
        }))
    }

    /// Lets `SENTINEL FAILOVER` reach the primary through its cluster port.
    pub(crate) fn set_guard(&self, guard: Arc<Guard>) {
        // There is only one guard per process.
        let _ = self.guard.set(guard);
    }

    /// Updates the published view from the state of the cluster bus and the shard's log.
    /// `has_conflict` means that the node refuses clients because listed nodes belong to another
    /// server, which is reported like a lost quorum.
    pub fn show(&self, bus: &Bus, group: Option<&Group>, has_conflict: bool) {
        let mut next = View::of(bus, group, self.by_name);
        next.is_cut_off |= has_conflict;
        self.view.send_if_modified(|view| {
            let next = next.after(view);
            let is_news = next != **view;
            if is_news {
                *view = Arc::new(next);
            }
            is_news
        });
    }

    /// Tells the executor which primary has been announced. A former primary delays writes until
    /// no node announces it any longer. If the executor's queue is full, the next call retries.
    pub fn report(&mut self, executor: &ExecutorHandle) {
        let view = self.view.borrow().clone();
        let primary = view
            .primary
            .as_ref()
            .and_then(|it| NodeId::parse(it.id.as_bytes()));
        if let Some(node) = primary.filter(|_| primary != self.reported)
            && executor
                .try_send(ToExecutor::request(NoteAnnounced(node)))
                .is_ok()
        {
            self.reported = primary;
        }
    }
}

#[cfg(not(madsim))]
async fn listen(hosts: &str, port: u16) -> io::Result<Vec<TcpListener>> {
    let listeners = listen_all(hosts, port, "'sentinel-port'")?.into_iter();
    listeners.map(TcpListener::from_std).collect()
}

#[cfg(madsim)]
async fn listen(hosts: &str, port: u16) -> io::Result<Vec<TcpListener>> {
    let host = hosts.split_whitespace().next().unwrap_or_default();
    Ok(vec![TcpListener::bind((host, port)).await?])
}

async fn accept(listener: TcpListener, shared: Shared, room: Arc<Semaphore>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                #[cfg(not(madsim))]
                if !Budget::current().admits(Port::Sentinel, stream.as_raw_fd()) {
                    // Best effort: the connection is closed either way.
                    let _ = socket2::SockRef::from(&stream)
                        .send(b"-ERR max number of clients reached\r\n");
                    continue;
                }
                let open = CONNECTIONS_MAX - room.available_permits();
                if open >= CONNECTIONS_MIN && crate::host_memory::room() < SHARED_BYTES {
                    continue;
                }
                let Ok(permit) = room.clone().try_acquire_owned() else {
                    continue;
                };
                let shared = shared.clone();
                tokio::spawn(async move {
                    let _charge = shared.buffers.charge(TASK_BYTES);
                    if let Err(error) = shared.serve(stream).await {
                        tracing::debug!("'sentinel-port' client connection closed: {error}");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!("Error accepting a connection on 'sentinel-port': {error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

impl Shared {
    async fn serve(self, stream: TcpStream) -> io::Result<()> {
        let _ = stream.set_nodelay(true);
        #[cfg(not(madsim))]
        let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
        let local = stream.local_addr()?.ip().to_canonical();
        #[cfg_attr(madsim, allow(unused_mut, reason = "the simulator has no TLS"))]
        let mut way = ClientRoute {
            reach: Reach {
                tls: false,
                ipv6: local.is_ipv6(),
            },
            local: local.to_string(),
            is_loopback: stream.peer_addr()?.ip().to_canonical().is_loopback(),
        };
        #[cfg(not(madsim))]
        if let Some(tls) = self.tls.for_clients() {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first[0] == TLS_HANDSHAKE {
                way.reach.tls = true;
                let handshake = tokio_rustls::TlsAcceptor::from(tls).accept(stream);
                return self.talk(timeout(IO_TIMEOUT, handshake).await??, way).await;
            }
        }
        self.talk(stream, way).await
    }

    /// Serves a client until it disconnects or stops reading its replies.
    async fn talk(
        mut self,
        stream: impl AsyncRead + AsyncWrite,
        way: ClientRoute,
    ) -> io::Result<()> {
        let (mut from, mut to) = tokio::io::split(stream);
        let id = self.clients.fetch_add(1, Ordering::Relaxed) + 1;
        let view = self.view.borrow_and_update().clone();
        let mut client = Client::new(id, way, self.names.clone(), view);
        let (mut input, mut out, mut charges) = (Vec::new(), Vec::new(), Default::default());
        loop {
            let mut next = tokio::select! {
                read = from.read_buf(&mut input) => match read? {
                    0 => Next::Close,
                    _ => answer(&mut client, &mut input, &mut out),
                },
                // The sender lives as long as the process, so `changed` does not fail.
                Ok(()) = self.view.changed() => {
                    let view = self.view.borrow_and_update().clone();
                    client.on_view(view, &mut out);
                    Next::Continue
                }
            };
            loop {
                self.charge(&mut charges, &client, input.capacity() + out.capacity())?;
                if next == Next::FailOver {
                    match self.fail_over(&client).await {
                        Ok(()) => write::ok(&mut out),
                        Err(text) => write::error(&mut out, text.as_bytes()),
                    }
                }
                if !out.is_empty() {
                    timeout(IO_TIMEOUT, to.write_all(&out)).await??;
                    timeout(IO_TIMEOUT, to.flush()).await??;
                    out.clear();
                }
                next = match next {
                    Next::Continue => break,
                    Next::Close => return to.shutdown().await,
                    Next::Flush | Next::FailOver => answer(&mut client, &mut input, &mut out),
                };
            }
            out.shrink_to(BUFFER_BYTES);
            input.shrink_to(BUFFER_BYTES.max(2 * input.len()));
            self.charge(&mut charges, &client, input.capacity() + out.capacity())?;
        }
    }

    /// Charges what a connection holds. Fails if it has grown beyond [`OWN_BYTES`] and does not fit.
    fn charge(
        &self,
        charges: &mut [Charge; 2],
        client: &Client,
        buffered: usize,
    ) -> io::Result<()> {
        let bytes = client.memory_bytes() + buffered;
        let excess = bytes.saturating_sub(OWN_BYTES);
        let has_grown = excess > charges[0].bytes();
        charges[0].set(&self.excess, excess);
        charges[1].set(
            &self.buffers,
            bytes + TLS_BYTES * usize::from(client.way().reach.tls),
        );
        match has_grown && self.excess.get() > SHARED_BYTES {
            true => Err(io::ErrorKind::OutOfMemory.into()),
            false => Ok(()),
        }
    }

    async fn fail_over(&self, client: &Client) -> Result<(), String> {
        let mut view = self.view.clone();
        let until_known = async {
            loop {
                let primary = view.borrow_and_update().primary.clone();
                if let Some(primary) = primary.filter(|primary| !primary.is_down()) {
                    return Some(primary);
                }
                view.changed().await.ok()?;
            }
        };
        let Ok(Some(primary)) = timeout(PRIMARY_WAIT, until_known).await else {
            let text = "NOGOODSLAVE FAILOVER needs a primary, and this node cannot reach one. A \
                 quorum of the nodes elects a primary automatically";
            return Err(text.to_owned());
        };
        let replaced = async {
            let is_new = |it: &Node| it.id != primary.id;
            while !view
                .borrow_and_update()
                .primary
                .as_ref()
                .is_some_and(is_new)
            {
                if view.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let mut replaced = std::pin::pin!(replaced);
        let guard = self.guard.get().map(|guard| &**guard);
        tokio::select! {
            biased;
            result = failover::request(&primary, client.way(), client.login(), (&self.tls, guard)) => result?,
            // Another node has become the primary in the meantime, for example by an election
            // because the old one did not answer. That counts as success.
            () = &mut replaced => return Ok(()),
        }
        // Wait for the new primary, because the client will ask for its address next.
        let _ = timeout(PRIMARY_WAIT, replaced).await;
        Ok(())
    }
}

/// Executes the commands in `input`, until one closes the connection, has to wait or fills `out`.
fn answer(client: &mut Client, input: &mut Vec<u8>, out: &mut Vec<u8>) -> Next {
    let limits = Limits {
        bulk_bytes_max: COMMAND_MAX,
        authenticated: true,
    };
    // A parser that outlived the call would keep the memory of its longest command.
    let (mut parser, mut used) = (RequestParser::new(), 0);
    loop {
        if out.len() >= BUFFER_BYTES {
            input.drain(..used);
            return Next::Flush;
        }
        let rest = &input[used..];
        used += match parser.parse(rest, &limits) {
            Ok(Parse::Incomplete { .. }) if rest.len() <= COMMAND_MAX => {
                input.drain(..used);
                return Next::Continue;
            }
            Ok(Parse::Incomplete { .. }) => {
                write::error(out, b"ERR command too long");
                return Next::Close;
            }
            Ok(Parse::Empty { consumed }) => consumed,
            Ok(Parse::Command { consumed }) => {
                let argv: Vec<&[u8]> = parser.args(rest).collect();
                let next = client.on_command(&argv, out);
                if next != Next::Continue {
                    input.drain(..used + consumed);
                    return next;
                }
                consumed
            }
            Err(error) => {
                write::error(out, format!("ERR {error}").as_bytes());
                return Next::Close;
            }
        };
    }
}

#[cfg(all(test, not(madsim)))]
mod tests;
