//! The Raft server, which handles RPCs for all groups of this process.
//!
//! The owner of the inter-node port passes connections to [`RaftServer::accept`]. Nothing after the
//! handshake is read until both sides have proven that they belong to the shard. Each message is
//! then also checked against what this node knows of its sender ([`Service::member`]).

#[cfg(not(madsim))]
mod authenticated;
mod calls;
mod entries;
#[cfg(not(madsim))]
mod gate;
mod sender;
mod snapshot;

use std::collections::BTreeMap;
#[cfg(not(madsim))]
use std::net::IpAddr;
#[cfg(madsim)]
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use holdfast_ids::{NodeId, ShardId};
use holdfast_proto::raft::raft_service_server::RaftServiceServer;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

use crate::error::ChangeError;
use crate::frames;
use crate::group::{Core, Group};
#[cfg(not(madsim))]
use crate::handshake::{self, Failure, Hello, Known, Refusal};
use crate::links::{ConnectionKind, Credentials, Links, Transport, password_hash};
use crate::net::{MESSAGE_MAX, WINDOW};
#[cfg(not(madsim))]
use crate::node_channel::IncomingCall;
use crate::node_channel::Key;
use crate::raft::Malformed;
use crate::rt::lock;
use crate::secret::Secret;
#[cfg(not(madsim))]
use crate::secret::Secrets;
#[cfg(not(madsim))]
use authenticated::Proven;
pub use sender::is_superseded;
pub(crate) use snapshot::ROOM_LEFT;

/// How long [`RaftServer::stop`] waits for connections to end.
const STOP_GRACE: Duration = Duration::from_millis(100);
/// Maximum number of authenticated connections waiting to be served.
const PROVEN_MAX: usize = 64;
/// Minimum interval between log messages about rejected joins, which anyone can trigger.
#[cfg(not(madsim))]
const REFUSED_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of entry connections, and of heartbeat connections, per shard. Beyond that, the
/// oldest is closed.
///
/// A leader has one of each, and replaces a connection that stops responding. On a full disk,
/// responses are blocked until there is space, which may take days. Without a limit, abandoned
/// connections would accumulate, since each stays open here until its responses are ready.
const CONNECTIONS_MAX: usize = 4;

/// A handle to the Raft server that serves all groups of this process. Clones refer to the same
/// server.
#[derive(Clone)]
pub struct RaftServer {
    shared: Arc<Shared>,
}

struct Shared {
    groups: Mutex<BTreeMap<ShardId, Arc<Core>>>,
    stop: Mutex<Option<(oneshot::Sender<()>, tokio::task::JoinHandle<()>)>>,
    links: Arc<dyn Links>,
    #[cfg(not(madsim))]
    proven: mpsc::Sender<Proven>,
    /// When a rejected join was last logged.
    #[cfg(not(madsim))]
    refused: Mutex<Option<std::time::Instant>>,
    /// Set on shutdown, to close the entry and heartbeat connections.
    over: watch::Sender<bool>,
    /// The open entry and heartbeat connections, oldest first. Dropping a sender closes its
    /// connection.
    lines: Mutex<Vec<(ShardId, ConnectionKind, oneshot::Sender<()>)>>,
    /// The channel for connections that carry forwarded client commands. See
    /// [`RaftServer::clients`].
    clients: OnceLock<mpsc::Sender<Transport>>,
    takes_clients: AtomicBool,
    /// See [`RaftServer::open_gate`].
    #[cfg(not(madsim))]
    gate: OnceLock<gate::Gate>,
    /// See [`RaftServer::settings`].
    settings: OnceLock<mpsc::Sender<Transport>>,
    scrub: crate::scrub::Counters,
    /// The secret that authenticates connections to this node that are not tied to any shard
    /// ([`RaftServer::CLUSTER`]).
    #[cfg(not(madsim))]
    cluster_secret: OnceLock<Secret>,
}

impl Shared {
    /// Registers a connection. The returned receiver resolves when newer connections have displaced
    /// it.
    fn register_connection(&self, shard: ShardId, kind: ConnectionKind) -> oneshot::Receiver<()> {
        let (kept, replaced) = oneshot::channel();
        let mut lines = lock(&self.lines);
        lines.retain(|(.., line)| !line.is_closed());
        lines.push((shard, kind, kept));
        let places = lines.iter().enumerate();
        let alike = places.filter(|(_, line)| (line.0, line.1) == (shard, kind));
        let alike: Vec<usize> = alike.map(|(at, _)| at).collect();
        if alike.len() > CONNECTIONS_MAX {
            lines.remove(alike[0]);
        }
        replaced
    }

    /// Serves a connection that carries entries or heartbeats.
    fn take(self: Arc<Self>, stream: Transport, kind: ConnectionKind, proven: Option<ShardId>) {
        let replaced = proven.map(|shard| self.register_connection(shard, kind));
        let replaced = async move {
            match replaced {
                Some(replaced) => replaced.await.unwrap_or_default(),
                // The simulator's connections carry any shard's messages.
                None => std::future::pending().await,
            }
        };
        tokio::task::spawn(async move {
            let mut over = self.over.subscribe();
            let service = Service { shared: self };
            let served = frames::serve(stream, |requests| match kind {
                ConnectionKind::Heartbeats => service.take_heartbeats(proven, requests),
                _ => service.take_entries(proven, requests),
            });
            let ended = tokio::select! {
                ended = served => ended,
                _ = over.wait_for(|over| *over) => return,
                () = replaced => return,
            };
            if let Err(error) = ended {
                tracing::debug!("a member connection closed: {error}");
            }
            let groups = service.shared.groups();
            let of_it = groups
                .values()
                .filter(|core| proven.is_none_or(|shard| shard == core.config.shard));
            for core in of_it {
                core.candidacy.promise.on_disconnected();
                core.candidacy.left.notify_one();
            }
        });
    }

    async fn take_clients(&self, stream: Transport) {
        if let Some(clients) = self.clients.get() {
            // The receiver is gone if the process is shutting down.
            let _ = clients.send(stream).await;
        }
    }

    async fn take_settings(&self, stream: Transport) {
        if let Some(settings) = self.settings.get() {
            // The receiver is gone if the process is shutting down.
            let _ = settings.send(stream).await;
        }
    }

    /// Logs a rate-limited warning about a node that was not allowed to join.
    #[cfg(not(madsim))]
    fn log_refused(&self, from: IpAddr, refusal: Refusal) {
        let why = match refusal {
            Refusal::WrongPassword => {
                "it did not present the password of a user with '+psync' on this node"
            }
            Refusal::Protected => {
                "protected mode is enabled, and its user needs no password on this node"
            }
            _ => return,
        };
        let mut last = lock(&self.refused);
        if last.is_none_or(|at| at.elapsed() >= REFUSED_LOG_INTERVAL) {
            *last = Some(std::time::Instant::now());
            tracing::warn!("The node at {} may not join: {why}", from.to_canonical());
        }
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<ShardId, Arc<Core>>> {
        lock(&self.groups)
    }
}

fn router(shared: &Arc<Shared>) -> tonic::transport::server::Router {
    let service = RaftServiceServer::new(Service {
        shared: shared.clone(),
    })
    .max_decoding_message_size(MESSAGE_MAX)
    .max_encoding_message_size(MESSAGE_MAX);
    tonic::transport::Server::builder()
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .add_service(service)
}

impl RaftServer {
    /// A pseudo shard id for [`RaftServer::connect`], for reaching a node that may have no log.
    pub const CLUSTER: ShardId = ShardId([0xff; 20]);

    pub(crate) fn scrub_counters(&self) -> &crate::scrub::Counters {
        &self.shared.scrub
    }

    /// Creates a server. Connections are passed to it with [`RaftServer::accept`]. `links` is used
    /// to reach other nodes.
    #[cfg(not(madsim))]
    pub fn new(links: Arc<dyn Links>) -> RaftServer {
        let (proven, waiting) = mpsc::channel(PROVEN_MAX);
        let shared = Arc::new(Shared {
            groups: Mutex::default(),
            stop: Mutex::default(),
            links,
            proven,
            refused: Mutex::default(),
            cluster_secret: OnceLock::new(),
            gate: OnceLock::new(),
            over: watch::channel(false).0,
            lines: Mutex::default(),
            clients: OnceLock::new(),
            takes_clients: AtomicBool::new(false),
            settings: OnceLock::new(),
            scrub: Default::default(),
        });
        let incoming = futures_util::stream::unfold(waiting, |mut waiting| async move {
            let next: Proven = waiting.recv().await?;
            Some((Ok::<_, std::io::Error>(next), waiting))
        });
        let router = router(&shared);
        RaftServer::run(shared, |stopped| {
            router.serve_with_incoming_shutdown(incoming, stopped)
        })
    }

    /// Creates a server for the simulator, which uses its own listeners. It serves gRPC at `addr`,
    /// and entries, heartbeats and forwarded commands on the following ports.
    #[cfg(madsim)]
    pub fn simulated(addr: SocketAddr, links: Arc<dyn Links>) -> RaftServer {
        let shared = Arc::new(Shared {
            groups: Mutex::default(),
            stop: Mutex::default(),
            links,
            over: watch::channel(false).0,
            lines: Mutex::default(),
            clients: OnceLock::new(),
            takes_clients: AtomicBool::new(false),
            settings: OnceLock::new(),
            scrub: Default::default(),
        });
        for kind in [
            ConnectionKind::Entries,
            ConnectionKind::Heartbeats,
            ConnectionKind::Clients,
            ConnectionKind::Settings,
        ] {
            let port = addr.port() + kind.simulated_offset();
            let addr = (addr.ip(), port).into();
            tokio::task::spawn(accept(shared.clone(), kind, addr));
        }
        let router = router(&shared);
        RaftServer::run(shared, |stopped| router.serve_with_shutdown(addr, stopped))
    }

    fn run<F>(
        shared: Arc<Shared>,
        serve: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>) -> F,
    ) -> RaftServer
    where
        F: Future<Output = Result<(), tonic::transport::Error>> + Send + 'static,
    {
        let (stop, stopped) = oneshot::channel::<()>();
        // Use graceful shutdown to close the connections. Dropping the server would leave them
        // running.
        let serve = serve(Box::pin(async move {
            let _ = stopped.await;
        }));
        let serving = tokio::task::spawn(async move {
            if let Err(e) = serve.await {
                tracing::error!("the Raft server stopped: {e}");
            }
        });
        *lock(&shared.stop) = Some((stop, serving));
        RaftServer { shared }
    }

    /// Authenticates a connection to the inter-node port, whose [`crate::MAGIC`] prefix has already
    /// been read. Returns once the connection is being served or has been rejected. The caller must
    /// apply a timeout and limit concurrency. A [call between nodes](crate::node_channel) is
    /// returned for the caller to answer.
    ///
    /// # Errors
    /// Returns the reason for the rejection.
    #[cfg(not(madsim))]
    pub async fn accept(
        &self,
        mut stream: Transport,
        from: IpAddr,
    ) -> Result<Option<IncomingCall>, String> {
        let hello = Hello::read(&mut stream).await;
        let hello = hello.map_err(|error| error.to_string())?;
        if IncomingCall::begins_with(&hello) {
            return Ok(Some(IncomingCall { stream, hello }));
        }
        self.serve(stream, hello, from).await.map(|()| None)
    }

    #[cfg(not(madsim))]
    async fn serve(&self, stream: Transport, hello: Hello, from: IpAddr) -> Result<(), String> {
        let (gate, called) = (self.shared.gate.get(), OnceLock::new());
        let known = |shard: &ShardId| {
            if gate::is_proxy(called.get_or_init(|| *shard)) {
                return Some(gate?.known(shard));
            }
            if *shard == RaftServer::CLUSTER {
                return Some(Known {
                    me: Default::default(),
                    secrets: Secrets::first(self.shared.cluster_secret.get()?.clone()),
                    takes_clients: true,
                });
            }
            let core = self.shared.groups().get(shard).cloned()?;
            Some(Known {
                me: core.config.me,
                secrets: core.context.secrets.get()?.clone(),
                takes_clients: self.shared.takes_clients.load(Ordering::Relaxed),
            })
        };
        let links = &self.shared.links;
        let admission = |user: &str, from| {
            let special = || gate?.admission(called.get()?, user, from);
            special().unwrap_or_else(|| links.admission(user, from))
        };
        match handshake::accept(stream, hello, from, known, admission).await {
            Ok((proven, stream)) if called.get().is_some_and(gate::is_proxy) => {
                gate.ok_or("proxies are not accepted")?
                    .take(proven, stream)
                    .await
            }
            Ok((
                handshake::Proven::Member(RaftServer::CLUSTER)
                | handshake::Proven::Entries(RaftServer::CLUSTER)
                | handshake::Proven::Heartbeats(RaftServer::CLUSTER),
                _,
            )) => Err("it did not specify a shard".into()),
            Ok((handshake::Proven::Member(shard), stream)) => {
                // If the server has stopped, the connection is simply dropped.
                let _ = self.shared.proven.send(Proven { stream, shard }).await;
                Ok(())
            }
            Ok((handshake::Proven::Entries(shard), stream)) => {
                let shared = self.shared.clone();
                shared.take(stream, ConnectionKind::Entries, Some(shard));
                Ok(())
            }
            Ok((handshake::Proven::Heartbeats(shard), stream)) => {
                let shared = self.shared.clone();
                shared.take(stream, ConnectionKind::Heartbeats, Some(shard));
                Ok(())
            }
            // The peer knows only a secret from before a rebuild, so it is no longer a member. Drop
            // the connection. The peer learns of its exclusion through its other connections.
            Ok((handshake::Proven::Clients(shard) | handshake::Proven::Settings(shard), _))
                if shard == ShardId::default() =>
            {
                Ok(())
            }
            Ok((handshake::Proven::Settings(_), stream)) => {
                self.shared.take_settings(stream).await;
                Ok(())
            }
            Ok((handshake::Proven::Clients(_), stream)) => {
                self.shared.take_clients(stream).await;
                Ok(())
            }
            Ok((handshake::Proven::Answered, _)) => Ok(()),
            Err(Failure::Refused(refusal)) => {
                self.shared.log_refused(from, refusal);
                Err(format!("refused: {refusal}"))
            }
            Err(Failure::Io(error)) => Err(error.to_string()),
        }
    }

    /// Returns the receiver for incoming connections that carry forwarded client commands
    /// ([`Group::connect`]). They are accepted only after [`RaftServer::take_clients`] has enabled
    /// them. Must be called at most once per server.
    pub fn clients(&self) -> mpsc::Receiver<Transport> {
        let (clients, waiting) = mpsc::channel(PROVEN_MAX);
        let is_first = self.shared.clients.set(clients).is_ok();
        debug_assert!(is_first);
        waiting
    }

    /// Sets whether connections for forwarded client commands are accepted. Initially they are not.
    pub fn take_clients(&self, takes: bool) {
        self.shared.takes_clients.store(takes, Ordering::Relaxed);
    }

    /// Starts accepting connections for forwarded commands that are not tied to any shard
    /// ([`RaftServer::CLUSTER`]). The caller needs the same credentials as for joining a shard
    /// here. The connections are delivered through [`RaftServer::clients`].
    pub fn take_cluster(&self) {
        #[cfg(not(madsim))]
        self.shared.cluster_secret.get_or_init(Secret::draw);
    }

    /// Like [`Group::connect`], for a node of any shard. If this process is not a member of that
    /// shard, it authenticates with the credentials of a joining node.
    ///
    /// # Errors
    /// Same as [`Group::connect`]. Also returns [`std::io::ErrorKind::Unsupported`] if the node
    /// denies access.
    pub async fn connect(&self, shard: ShardId, node: NodeId) -> std::io::Result<Transport> {
        if let Some(group) = self.group(&shard) {
            return group.connect(node).await;
        }
        let logins = self.shared.links.logins();
        self.visit(shard, node, ConnectionKind::Clients, &logins)
            .await
    }

    /// Returns the receiver for authenticated connections over which nodes exchange users and
    /// settings. Their traffic is opaque to the log. Must be called at most once per server.
    pub fn settings(&self) -> mpsc::Receiver<Transport> {
        let (settings, waiting) = mpsc::channel(PROVEN_MAX);
        let is_first = self.shared.settings.set(settings).is_ok();
        debug_assert!(is_first);
        waiting
    }

    /// Like [`Group::connect_for_settings`], for a node that shares no shard with this one.
    ///
    /// # Errors
    /// Same as [`RaftServer::connect`].
    pub async fn visit_for_settings(
        &self,
        shard: ShardId,
        node: NodeId,
        logins: &[Credentials],
    ) -> std::io::Result<Transport> {
        self.visit(shard, node, ConnectionKind::Settings, logins)
            .await
    }

    #[cfg(not(madsim))]
    async fn visit(
        &self,
        shard: ShardId,
        node: NodeId,
        kind: ConnectionKind,
        logins: &[Credentials],
    ) -> std::io::Result<Transport> {
        crate::connector::visit(&*self.shared.links, shard, &node, kind, logins).await
    }

    #[cfg(madsim)]
    async fn visit(
        &self,
        _shard: ShardId,
        node: NodeId,
        kind: ConnectionKind,
        _logins: &[Credentials],
    ) -> std::io::Result<Transport> {
        let dialed = crate::net::dial(&*self.shared.links, &node, kind);
        let dialed = tokio::time::timeout(crate::net::CONNECT_TIMEOUT_PER_ADDRESS, dialed);
        dialed.await.map_err(std::io::Error::other)?
    }

    /// Asks node `via` whether this node may join a shard, without changing anything.
    ///
    /// # Errors
    /// Returns [`ChangeError::Refused`] if it may not, and [`ChangeError::Busy`] if there is no
    /// response.
    #[cfg(not(madsim))]
    pub async fn may_join(&self, shard: ShardId, via: &NodeId) -> Result<(), ChangeError> {
        let usual = crate::net::CONNECT_TIMEOUT_PER_ADDRESS;
        // Derive the timeout from the groups that this node currently belongs to.
        let limit = |core: &Arc<Core>| core.context.time_limit(usual);
        let limit = self.shared.groups().values().map(limit).max();
        let (links, limit) = (&*self.shared.links, limit.unwrap_or(usual));
        match crate::connector::enroll(links, shard, via, limit).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(refusal)) => Err(ChangeError::Refused(refusal.to_string())),
            Err(silent) => Err(ChangeError::Busy(silent)),
        }
    }

    /// Always succeeds in the simulator.
    #[cfg(madsim)]
    pub async fn may_join(&self, _shard: ShardId, _via: &NodeId) -> Result<(), ChangeError> {
        Ok(())
    }

    /// Like [`Group::verify_link`], but with the login that a node outside `shard` needs.
    ///
    /// # Errors
    /// Returns the cause, as a message for the operator.
    #[cfg(not(madsim))]
    pub async fn verify_login(&self, shard: ShardId, node: NodeId) -> Result<(), String> {
        let limit = crate::net::CONNECT_TIMEOUT_PER_ADDRESS;
        let answer = crate::connector::enroll(&*self.shared.links, shard, &node, limit).await?;
        answer.map(drop).map_err(|refusal| refusal.to_string())
    }

    /// Returns whether this node would admit the user as which it logs in elsewhere, given the
    /// right password.
    #[cfg(not(madsim))]
    pub fn admits_own_user(&self) -> bool {
        let (links, from) = (&self.shared.links, std::net::Ipv4Addr::LOCALHOST);
        let admission = links.admission(&links.credentials().user, from.into());
        admission != crate::Admission::Passwords(Vec::new())
    }

    /// Returns the group of a shard, if this process is a member of it.
    pub fn group(&self, shard: &ShardId) -> Option<Group> {
        self.shared
            .groups()
            .get(shard)
            .cloned()
            .map(Group::from_core)
    }

    /// Returns the key with which the members of `shard` authenticate
    /// [calls between nodes](crate::node_channel), if this process is one of them.
    pub fn shard_key(&self, shard: &ShardId) -> Option<Key> {
        let core = self.shared.groups().get(shard).cloned()?;
        let secret = &core.context.secrets.get()?.present;
        // Anyone can derive this secret from the shard's ID.
        let is_public = *secret == Secret::of_old_shard(*shard);
        let labeled = [b"holdfast node channel", &secret.0[..]].concat();
        (!is_public).then(|| password_hash(&labeled))
    }

    /// Returns all groups of this process, ordered by shard id.
    pub fn groups(&self) -> Vec<Group> {
        self.shared
            .groups()
            .values()
            .cloned()
            .map(Group::from_core)
            .collect()
    }

    /// Stops serving. Groups should be stopped first.
    pub async fn stop(&self) {
        self.shared.over.send_replace(true);
        let stop = lock(&self.shared.stop).take();
        if let Some((stop, serving)) = stop {
            let _ = stop.send(());
            // The server now accepts no new requests, but runs until its last connection closes.
            let _ = tokio::time::timeout(STOP_GRACE, serving).await;
        }
    }

    pub(crate) fn links(&self) -> Arc<dyn Links> {
        self.shared.links.clone()
    }

    pub(crate) fn register(&self, core: Arc<Core>) {
        self.shared.groups().insert(core.config.shard, core);
    }

    pub(crate) fn unregister(&self, shard: &ShardId) {
        self.shared.groups().remove(shard);
    }

    pub(crate) fn has(&self, shard: &ShardId) -> bool {
        self.shared.groups().contains_key(shard)
    }
}

/// Accepts simulated connections of one kind at `addr`.
#[cfg(madsim)]
async fn accept(shared: Arc<Shared>, kind: ConnectionKind, addr: SocketAddr) {
    let listener = match tokio::net::TcpListener::bind(addr).await {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!("cannot listen at {addr}: {error}");
            return;
        }
    };
    let mut over = shared.over.subscribe();
    loop {
        let stream = tokio::select! {
            accepted = listener.accept() => accepted.map(|(stream, _)| stream),
            _ = over.wait_for(|over| *over) => return,
        };
        if let Ok(stream) = stream {
            let stream = Transport::Other(Box::new(crate::connection_faults::FaultyStream::from(
                stream,
            )));
            match kind {
                ConnectionKind::Clients => shared.take_clients(stream).await,
                ConnectionKind::Settings => shared.take_settings(stream).await,
                _ => shared.clone().take(stream, kind, None),
            }
        }
    }
}

#[derive(Clone)]
struct Service {
    shared: Arc<Shared>,
}

fn bad(e: Malformed) -> Status {
    Status::invalid_argument(e.to_string())
}

fn stopped(e: impl ToString) -> Status {
    Status::unavailable(e.to_string())
}

#[cfg(all(test, not(madsim)))]
mod tests;
