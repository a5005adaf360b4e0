//! Requests to other nodes. Each uses a new connection for one command and its reply.
//!
//! - `directory`: the nodes' addresses, shards and slots.
//! - [`resp`]: sends commands and reads replies.

pub(crate) mod directory;
pub mod resp;

use crate::bus::guard::Guard;
use crate::bus::{NodeLinks, reset_on_close};
use directory::Peer;
use holdfast_executor::health::reporting::PeerLogin;
use holdfast_net::tls::peer::PeerStream;
use holdfast_net::tls::{Link, Tls};
use holdfast_raft_log::Transport;
use holdfast_resp::{reply::Reply, write};
use resp::{accepted, read_reply, send};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

/// Connect timeout.
pub const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// Reply timeout. The peer may have to commit a record before it replies.
pub const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// How nodes authenticate with each other (`primaryuser`, `primaryauth`).
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    /// The user name, or `None` for the default user.
    pub user: Option<String>,
    /// Password; `None` for no authentication.
    pub password: Option<String>,
    /// The TLS configuration for these connections.
    pub tls: Tls,
    /// Supplies tunnels, and this node's key once the password has been retired.
    pub(crate) links: Option<NodeLinks>,
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Credentials) -> bool {
        (&self.user, &self.password) == (&other.user, &other.password)
    }
}

impl Eq for Credentials {}

impl std::fmt::Debug for Credentials {
    /// Omits the password, since this output may be logged.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Appends `AUTH` for another node of this cluster, if needed. Returns whether it did.
    pub fn write(&self, out: &mut Vec<u8>) -> bool {
        let substitute = self.links.as_ref().and_then(NodeLinks::substitute_login);
        let Some(login) = substitute.or_else(|| self.fallback()) else {
            return self.write_configured(out);
        };
        write::command(out, &["AUTH", &login.user, &login.password]);
        true
    }

    /// Returns the login with `requirepass`, if it stands in for a missing `primaryauth`. Only a
    /// closed bus ensures that the other node needs a password, and proves its identity first.
    pub fn fallback(&self) -> Option<holdfast_raft_log::Credentials> {
        if self.password.is_some() || !self.guard()?.is_closed() {
            return None;
        }
        let mut login = self.links.as_ref()?.default_login()?;
        login.user = "default".into();
        Some(login)
    }

    /// Returns what opens tunnels. A node without a password may log in with its TLS certificate,
    /// which a tunnel does not present.
    fn guard(&self) -> Option<Arc<Guard>> {
        let has_only_certificate = self.password.is_none() && self.tls.is_for(Link::Replication);
        self.links
            .as_ref()?
            .guard()
            .filter(|_| !has_only_certificate)
    }

    /// Returns what another thread needs to log in to the nodes of this cluster.
    pub fn for_other_thread(&self) -> PeerLogin {
        let mut login = PeerLogin::default();
        self.write(&mut login.command);
        let credentials = self.clone();
        login.tunnel = Some(Arc::new(move |host: &str, port| {
            let (credentials, host) = (credentials.clone(), host.to_owned());
            Box::pin(async move { credentials.tunnel_at(&host, port).await })
        }));
        login
    }

    /// Opens a tunnel to the node with this client address. A closed bus knows all nodes, so any
    /// other address must not get the password.
    async fn tunnel_at(&self, host: &str, port: u16) -> Result<Option<Transport>, String> {
        let (Some(links), Some(guard)) = (&self.links, self.guard()) else {
            return Ok(None);
        };
        match links.node_at(host, port) {
            Some(node) => guard.tunnel(node, &self.tls, CONNECT_LIMIT).await,
            None if guard.is_closed() => Err("no known node has this address".into()),
            None => Ok(None),
        }
    }

    /// Appends `AUTH` if a password is set. Returns whether it did.
    pub fn write_configured(&self, out: &mut Vec<u8>) -> bool {
        resp::write_auth(out, self.user.as_deref(), self.password.as_deref())
    }
}

/// Opens a client connection to a node: through its cluster port if it authenticates there, and
/// otherwise on its client port.
///
/// # Errors
/// Returns a user-facing message.
pub(crate) async fn connect_to(
    peer: &Peer,
    credentials: &Credentials,
    limit: Duration,
) -> Result<Transport, String> {
    let (tls, link) = (&credentials.tls, Link::Replication);
    if let Some(guard) = credentials.guard()
        && let Some(stream) = guard.tunnel(peer.node, tls, limit).await?
    {
        return Ok(stream);
    }
    let port = match tls.is_for(link) {
        true => peer.tls_port,
        false => peer.port,
    };
    Ok(connect(&peer.host, port, (tls, link), limit).await?.into())
}

/// Opens a connection, using TLS if it is configured for this kind of `link`.
///
/// # Errors
/// Returns a user-facing message.
pub async fn connect(
    host: &str,
    port: u16,
    (tls, link): (&Tls, Link),
    limit: Duration,
) -> Result<PeerStream, String> {
    shake_hands(tls.reach(host, port), (tls, link), limit).await
}

/// Like [`connect`], but does not bind a source address, matching Valkey's `MIGRATE`.
///
/// # Errors
/// Returns a user-facing message.
pub(crate) async fn connect_from_any(
    host: &str,
    port: u16,
    (tls, link): (&Tls, Link),
    limit: Duration,
) -> Result<PeerStream, String> {
    // The default handle has no source address.
    let unbound: Tls = Default::default();
    shake_hands(unbound.reach(host, port), (tls, link), limit).await
}

async fn shake_hands(
    connecting: impl Future<Output = io::Result<TcpStream>>,
    (tls, link): (&Tls, Link),
    limit: Duration,
) -> Result<PeerStream, String> {
    let stream = match tokio::time::timeout(limit, connecting).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(error.to_string()),
        Err(_) => return Err("timed out".into()),
    };
    // Disable Nagle's algorithm. A failure only costs latency.
    let _ = stream.set_nodelay(true);
    reset_on_close(&stream);
    let handshake = tls.connect(link, stream);
    match tokio::time::timeout(limit, handshake).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(format!("TLS: {error}")),
        Err(_) => Err("timed out".into()),
    }
}

/// Sends one command to one node and returns its reply.
///
/// # Errors
/// Fails if the node is unreachable, times out or rejects authentication.
pub(crate) async fn call(
    peer: &Peer,
    credentials: &Credentials,
    argv: &[Vec<u8>],
) -> Result<Reply, String> {
    let mut stream = connect_to(peer, credentials, CONNECT_LIMIT).await?;
    let talk = async {
        let mut out = Vec::new();
        let authenticates = credentials.write(&mut out);
        write::command(&mut out, argv);
        send(&mut stream, &out).await?;
        let mut buf = Vec::new();
        if authenticates {
            accepted(read_reply(&mut stream, &mut buf).await?)?;
        }
        Ok(read_reply(&mut stream, &mut buf).await?)
    };
    let answer = tokio::time::timeout(ANSWER_LIMIT, talk).await;
    answer.map_err(|_| "no answer in time")?
}

/// Sends a command to each node of a shard in turn, until the primary answers it.
///
/// # Errors
/// Returns the primary's error reply, or the last node's error if none of them is the primary.
pub(crate) async fn call_shard(
    peers: &[Peer],
    credentials: &Credentials,
    argv: &[Vec<u8>],
) -> Result<Reply, String> {
    let mut last = "the shard has no known node".to_string();
    let mut refusal = None;
    for peer in peers {
        match call(peer, credentials, argv).await {
            Ok(Reply::Error(error)) => {
                last = String::from_utf8_lossy(&error).into_owned();
                // Only the primary replies with `ERR`. Other nodes reply `NOTPRIMARY` or `LOADING`.
                if last.starts_with("ERR ") {
                    refusal = Some(last.clone());
                }
            }
            Ok(reply) => return Ok(reply),
            Err(error) => last = error,
        }
    }
    Err(refusal.unwrap_or(last))
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use std::io::{ErrorKind, Read};
    use std::net::TcpListener;

    #[tokio::test]
    async fn dropping_a_connection_resets_it() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let tls = Tls::default();
        let way = (&tls, Link::Replication);
        let connected = connect("127.0.0.1", port, way, CONNECT_LIMIT).await;
        let (mut stream, _) = listener.accept().expect("a connection");
        drop(connected.expect("the same connection"));
        let end = stream.read_to_end(&mut Vec::new());
        let error = end.expect_err("the connection was reset");
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }

    /// The caller awaits one more reply if a login was written.
    #[test]
    fn a_login_is_written_only_with_a_password() {
        let (mut credentials, mut out) = (Credentials::default(), Vec::new());
        assert!(!credentials.write(&mut out));
        assert_eq!(out, b"");
        credentials.password = Some("pw".into());
        assert!(credentials.write(&mut out));
        assert_eq!(out, b"*2\r\n$4\r\nAUTH\r\n$2\r\npw\r\n");
    }
}
