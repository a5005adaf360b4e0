//! Opens a proxy's connections to the nodes.

use super::Login;
use super::listing::Listing;
use crate::bus::node_links::port_of;
use holdfast_executor::forwarding::proxy::greeting;
use holdfast_ids::{NodeId, ShardId};
use holdfast_net::tls::peer::{PeerStream, set_low_latency};
use holdfast_net::tls::{Link, Tls};
use holdfast_raft_log::{Admission, Credentials, Dialing, Links, Place, RaftServer, Transport};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::AsyncWriteExt;

#[derive(Default)]
struct Known {
    listing: Arc<Listing>,
    /// The nodes to which the last link could not be opened, and why.
    failures: BTreeMap<NodeId, String>,
    /// Whether the latest search found only nodes that cannot serve this proxy.
    is_unusable: bool,
}

/// The nodes' addresses and the means to connect to them. Clones share their state.
#[derive(Clone)]
pub(super) struct Dialer {
    /// The site whose nodes this dialer knows: 1 for `--standby`, and otherwise 0.
    pub site: usize,
    known: Arc<[Mutex<Known>; 2]>,
    tls: Tls,
    login: Login,
}

impl Dialer {
    pub(super) fn new(tls: Tls, login: Login) -> Dialer {
        let known = Arc::default();
        Dialer {
            site: 0,
            known,
            tls,
            login,
        }
    }

    pub(super) fn other_site(&self) -> Dialer {
        Dialer {
            site: 1 - self.site,
            ..self.clone()
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known[self.site]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_tls(&self) -> bool {
        self.tls.is_for(Link::Cluster)
    }

    pub(super) fn listing(&self) -> Arc<Listing> {
        self.lock().listing.clone()
    }

    pub(super) fn set_listing(&self, listing: Listing) {
        let mut known = self.lock();
        known.failures.retain(|id, _| listing.node(id).is_some());
        known.listing = Arc::new(listing);
    }

    pub(super) fn set_unusable(&self, is_unusable: bool) {
        self.lock().is_unusable = is_unusable;
    }

    /// Whether no site has supplied a listing, and retrying does not help.
    pub(super) fn has_no_usable_site(&self) -> bool {
        [self, &self.other_site()].iter().all(|it| {
            let known = it.lock();
            known.is_unusable && known.listing.nodes.is_empty()
        })
    }

    /// Returns why a node cannot be reached, if there is such a node.
    pub(super) fn failure(&self) -> Option<String> {
        self.lock().failures.values().next().cloned()
    }

    /// Returns the hosts and client port of each node whose last link did not fail to open.
    pub(super) fn reachable(&self) -> Vec<(Vec<String>, u16)> {
        let known = self.lock();
        let nodes = known.listing.nodes.iter();
        let nodes = nodes.filter(|it| !known.failures.contains_key(&it.id));
        nodes.map(|it| (it.hosts.clone(), it.port)).collect()
    }

    pub(super) async fn open(&self, host: &str, port: u16, is_tls: bool) -> io::Result<PeerStream> {
        let stream = self.tls.reach(host, port).await?;
        set_low_latency(&stream);
        match is_tls {
            true => self.tls.connect(Link::Cluster, stream).await,
            false => Ok(stream.into()),
        }
    }

    /// Opens a link to a node's cluster port.
    pub(super) async fn link(self, server: RaftServer, id: NodeId) -> io::Result<Transport> {
        let listing = self.listing();
        let node = listing.node(&id).ok_or(io::ErrorKind::NotFound)?;
        let login = self.credentials();
        let shard = match listing.is_cluster {
            #[cfg(not(madsim))]
            _ if listing.is_restricted => RaftServer::proxy_shard(&login.user),
            true => RaftServer::CLUSTER,
            false => node.shard,
        };
        let opening = async {
            let mut stream = server.connect(shard, id).await?;
            stream.write_all(&framed(greeting(id, &login))).await?;
            stream.flush().await.map(|()| stream)
        };
        let opened = opening.await;
        let (host, port) = (&node.hosts[0], node.port);
        let mut known = self.lock();
        match &opened {
            Ok(_) if known.failures.remove(&id).is_some() => {
                tracing::info!("Connected to {host}:{port}");
            }
            Ok(_) => {}
            Err(error) => {
                let text = format!("no link to the cluster port of {host}:{port} ({error})");
                if known.failures.insert(id, text.clone()).is_none() {
                    tracing::warn!("There is {text}");
                }
            }
        }
        // Hide the kind of error. If a link is refused, the executor redirects its clients.
        opened.map_err(io::Error::other)
    }
}

/// Adds the length prefix that simulated links expect.
fn framed(bytes: Vec<u8>) -> Vec<u8> {
    match cfg!(madsim) {
        true => [&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat(),
        false => bytes,
    }
}

impl Links for Dialer {
    fn places(&self, node: &NodeId) -> Vec<Place> {
        let listing = self.listing();
        let Some(node) = listing.node(node) else {
            return Vec::new();
        };
        let (hosts, port) = (node.hosts.iter().cloned(), port_of(node.bus_port));
        hosts.map(|host| Place { host, port }).collect()
    }

    fn nodes_of(&self, _shard: &ShardId) -> Vec<NodeId> {
        Vec::new()
    }

    fn dial(&self, place: Place) -> Dialing {
        let (dialer, is_tls) = (self.clone(), self.listing().has_tls_links);
        Box::pin(async move { Ok(dialer.open(&place.host, place.port, is_tls).await?.into()) })
    }

    fn credentials(&self) -> Credentials {
        (self.login)()
    }

    fn admission(&self, _user: &str, _from: IpAddr) -> Admission {
        Admission::Passwords(Vec::new())
    }
}
