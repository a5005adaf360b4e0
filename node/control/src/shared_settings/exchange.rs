//! Both sides of a connection over which two nodes merge their settings.

use super::Replicator;
use super::wire::{Channel, Content, Kind};
use holdfast_executor::requests::MergeSettings;
use holdfast_executor::settings::{Digest, Received, Snapshot};
use holdfast_ids::{NodeId, ShardId};
use holdfast_raft_log::{Links, RaftServer, Transport, spawn};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// How long an accepted connection may stay open.
const CONNECTION_LIMIT: Duration = Duration::from_secs(60);
const CONNECTIONS_MAX: usize = 128;
/// The length of a SHA-256 hash in hexadecimal.
const KEY_HASH_DIGITS: usize = 64;
/// The time limit for an exchange that nothing depends on.
pub const EXCHANGE_LIMIT: Duration = Duration::from_secs(2);
/// How long the first response waits for this node's disk. The caller sends its changes only after
/// that response, and they must apply even if the disk hangs.
const FIRST_SAVE_LIMIT: Duration = Duration::from_millis(250);

/// The calling side of a connection.
pub struct Session {
    pub node: NodeId,
    /// `None` if the node does not take part, because of its version or its configuration.
    stream: Option<Channel>,
    /// The digest of the node's map in its last response.
    digest: Option<Digest>,
    is_saved: bool,
}

impl Session {
    fn has(&self, snapshot: &Snapshot) -> bool {
        self.digest.is_some_and(|it| snapshot.matches(&it))
    }

    pub fn abstains(&self) -> bool {
        self.stream.is_none()
    }

    /// Whether the node counts towards a quorum. One that abstains must not block the others.
    pub fn confirms(&self) -> bool {
        self.is_saved || self.abstains()
    }
}

impl Replicator {
    fn channel(&self, stream: Transport) -> Channel {
        Channel::new(stream, self.progress().editions.clone())
    }

    /// Members of a shard authenticate with its secret, so no change of users can separate them.
    pub(super) async fn connect(&self, node: NodeId) -> io::Result<Session> {
        let stream = match self.groups().iter().find(|group| group.has_member(node)) {
            Some(group) => match group.connect_for_settings(node).await {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => None,
                connected => Some(connected?),
            },
            None => {
                let mut logins = self.links.current_logins();
                // `primaryauth` may be missing, or set ahead of the first password. A new node
                // has only that to recognize its cluster by.
                let is_attached = self.standing.lock().await.is_attached;
                let default = self.links.default_login();
                logins.extend(default.filter(|it| is_attached && !logins.contains(it)));
                Some(
                    self.server
                        .visit_for_settings(RaftServer::CLUSTER, node, &logins)
                        .await?,
                )
            }
        };
        Ok(Session {
            node,
            stream: stream.map(|it| self.channel(it)),
            digest: None,
            is_saved: false,
        })
    }

    pub(super) async fn open(self: Arc<Self>, node: NodeId) -> io::Result<Session> {
        let session = self.connect(node).await?;
        self.sync(session).await
    }

    /// Sends a request that has text. The error is the reason of a refusal, or empty.
    pub(super) async fn ask(
        &self,
        session: &mut Session,
        kind: Kind,
        text: &str,
    ) -> Result<String, String> {
        let (stream, me) = (
            session.stream.as_mut().ok_or("")?,
            self.links.settings_view().me,
        );
        stream.send_text(kind, me, text).await.map_err(|_| "")?;
        let response = stream.receive().await.map_err(|_| "")?;
        match response.kind == Kind::Done && response.sender == session.node {
            true => Ok(response.text),
            false => Err(response.text),
        }
    }

    /// Exchanges the settings in both directions.
    pub(super) async fn sync(self: Arc<Self>, mut session: Session) -> io::Result<Session> {
        self.call(&mut session, Kind::Sync).await?;
        match session.has(&self.feed.latest()) {
            true => Ok(session),
            false => self.push(session).await,
        }
    }

    /// Sends this node's map, unless the other node has saved the same.
    pub(super) async fn push(self: Arc<Self>, mut session: Session) -> io::Result<Session> {
        if !session.is_saved || !session.has(&self.feed.latest()) {
            self.call(&mut session, Kind::Sync).await?;
        }
        Ok(session)
    }

    /// Sends one request, and merges the response. The first request has only the digest.
    async fn call(&self, session: &mut Session, kind: Kind) -> io::Result<()> {
        let Some(stream) = &mut session.stream else {
            return Ok(());
        };
        let (me, snapshot) = (self.links.settings_view().me, self.feed.latest());
        let content = session.digest.map_or(Content::Nothing, |_| Content::Map);
        self.progress().editions.add(&snapshot.edition);
        stream.send(kind, me, &snapshot, content).await?;
        let response = stream.receive().await?;
        if response.sender != session.node {
            return Err(io::Error::other("another node has its address"));
        }
        match response.kind {
            Kind::Saved | Kind::Unsaved => {
                session.digest = Some(response.digest);
                session.is_saved = response.kind == Kind::Saved;
                if kind == Kind::Sync {
                    let known = self
                        .progress()
                        .digests
                        .insert(session.node, response.digest);
                    if known.is_none() || !response.map.map.is_empty() {
                        self.update_standing().await;
                    }
                }
                let is_closed = response.map.map.is_closed();
                self.merge(response.map).await?;
                // A closed map takes no merged changes.
                session.is_saved &= !is_closed || self.map().is_closed();
                Ok(())
            }
            Kind::Abstains => {
                session.stream = None;
                Ok(())
            }
            Kind::Stranger => Err(io::Error::other("it does not know this node")),
            _ => Err(io::Error::other("unexpected response")),
        }
    }

    async fn merge(&self, received: Received) -> io::Result<()> {
        if received.map.is_empty() {
            return Ok(());
        }
        self.executor
            .run(MergeSettings(received))
            .await
            .map_err(io::Error::other)
    }

    /// Copies the settings from a member of the shard that this node is about to join, so that it
    /// has them before it replaces another voter. Members of earlier releases have none, and the
    /// join itself reports other failures.
    pub async fn fetch(self: Arc<Self>, shard: ShardId, via: Vec<NodeId>) {
        let view = self.links.settings_view();
        for node in via
            .into_iter()
            .filter(|node| view.is_enabled && view.reachable.contains(node))
        {
            let fetching = async {
                let logins = self.links.logins();
                let stream = self.server.visit_for_settings(shard, node, &logins).await?;
                let mut session = Session {
                    node,
                    stream: Some(self.channel(stream)),
                    digest: None,
                    is_saved: false,
                };
                self.call(&mut session, Kind::Fetch).await?;
                io::Result::Ok(!session.abstains() && self.save().await)
            };
            if let Ok(Ok(true)) = timeout(EXCHANGE_LIMIT, fetching).await {
                return;
            }
        }
    }

    pub(super) async fn accept(self: Arc<Self>, mut incoming: mpsc::Receiver<Transport>) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Some(stream) = incoming.recv().await {
            let Ok(permit) = permits.clone().try_acquire_owned() else {
                continue;
            };
            let this = self.clone();
            spawn(async move {
                // The caller closes the connection, and reports any failure.
                let _ = timeout(CONNECTION_LIMIT, this.respond(stream)).await;
                drop(permit);
            });
        }
    }

    async fn respond(self: Arc<Self>, stream: Transport) -> io::Result<()> {
        let mut channel = self.channel(stream);
        let mut save_limit = FIRST_SAVE_LIMIT;
        let mut turn = None;
        loop {
            let request = {
                let mut next = std::pin::pin!(channel.receive());
                match timeout(EXCHANGE_LIMIT, &mut next).await {
                    Ok(request) => request?,
                    Err(_) => {
                        // A silent node must not hold up the others.
                        turn = None;
                        next.await?
                    }
                }
            };
            let (view, sender) = (self.links.settings_view(), request.sender);
            let is_known = self.is_cluster() && view.others.contains(&sender)
                || self.members(&view).contains(&sender);
            if request.kind.has_text() && is_known {
                self.update_standing().await;
                if request.kind == Kind::Key && request.text.len() == KEY_HASH_DIGITS {
                    self.progress()
                        .offered_keys
                        .insert(sender, request.text.clone().into());
                }
                let (kind, text) = match self.answer(request.kind, request.text, &mut turn).await {
                    Ok(text) => (Kind::Done, text),
                    Err(why) => (Kind::Refused, why),
                };
                channel.send_text(kind, view.me, &text).await?;
                continue;
            }
            let mut snapshot = self.feed.latest();
            let kind = match request.kind {
                // Any node may have to order changes, even if it does not apply them.
                _ if !view.is_enabled && !self.finalized.is_complete() => Kind::Abstains,
                Kind::Fetch => Kind::Unsaved,
                Kind::Sync if is_known => {
                    self.progress().digests.insert(sender, request.digest);
                    self.update_standing().await;
                    self.merge(request.map).await?;
                    // The response must not vouch for a change that arrives during the write.
                    snapshot = self.feed.latest();
                    let limit =
                        std::mem::replace(&mut save_limit, view.timeout.max(EXCHANGE_LIMIT));
                    match timeout(limit, self.save()).await {
                        Ok(true) => Kind::Saved,
                        Ok(false) | Err(_) => Kind::Unsaved,
                    }
                }
                _ => Kind::Stranger,
            };
            let content = match kind {
                Kind::Abstains | Kind::Stranger => Content::Nothing,
                _ if snapshot.matches(&request.digest) => Content::Nothing,
                // A fetch has no second response, and a hung disk would delay it too long.
                Kind::Unsaved => Content::Map,
                _ => Content::MapOrDigests,
            };
            self.progress().editions.add(&snapshot.edition);
            channel.send(kind, view.me, &snapshot, content).await?;
        }
    }
}

/// Exchanges that run concurrently, each with a time limit.
pub struct Exchanges<T = Session>(mpsc::UnboundedReceiver<T>);

impl<T: Send + 'static> Exchanges<T> {
    pub fn start<F>(limit: Duration, exchanges: impl Iterator<Item = F>) -> Exchanges<T>
    where
        F: Future<Output = io::Result<T>> + Send + 'static,
    {
        let (done, sessions) = mpsc::unbounded_channel();
        for exchange in exchanges {
            let done = done.clone();
            spawn(async move {
                match timeout(limit, exchange).await {
                    // The caller may have stopped waiting.
                    Ok(Ok(session)) => drop(done.send(session)),
                    Ok(Err(error)) => tracing::debug!("Cannot exchange settings: {error}"),
                    Err(_) => tracing::debug!("An exchange of settings timed out"),
                }
            });
        }
        Exchanges(sessions)
    }

    /// Returns the next exchange that succeeds, or `None` once all have ended.
    pub async fn next(&mut self) -> Option<T> {
        self.0.recv().await
    }

    /// Returns all exchanges that succeed.
    pub async fn all(mut self) -> Vec<T> {
        let mut all = Vec::new();
        while let Some(next) = self.next().await {
            all.push(next);
        }
        all
    }
}
