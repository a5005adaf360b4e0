//! Opens a proxy's client connections to the nodes, so that `AUTH` is encrypted even without TLS.
//!
//! A node that needs a password names its cluster address when it refuses `HOLDFAST NODES`. The
//! proxy then opens a tunnel there, in which both ends have proven the proxy's password.

use super::dialer::Dialer;
use super::listing::hosts_of;
use crate::peers::resp::{self, CallError};
use holdfast_executor::forwarding::Gate;
use holdfast_ids::NodeId;
use holdfast_raft_log::node_channel::{self, Claim, Key, Keyring, NodeFailure, Proof, Service};
use holdfast_raft_log::{Credentials, Links, Transport};
use holdfast_resp::reply::Reply;
use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for connecting to each host of a cluster address.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1400);

struct Login(Credentials);

impl Keyring for Login {
    fn me(&self) -> NodeId {
        node_channel::PROXY
    }

    /// The second proof is for a user with `nopass`, which accepts any password.
    fn proofs(&self, _peer: NodeId) -> Vec<Proof> {
        let (user, password) = (self.0.user.clone(), String::new());
        let logins = [self.0.clone(), Credentials { user, password }];
        logins.map(Proof::Password).into()
    }

    fn keys(&self, _peer: NodeId, _claim: &Claim) -> Vec<Key> {
        Vec::new()
    }
}

/// Returns the hosts and the port that a node at `host` names in its refusal.
fn cluster_address(refusal: &Reply, host: &str) -> Option<(Vec<String>, u16)> {
    let Reply::Error(text) = refusal else {
        return None;
    };
    let (_, address) = str::from_utf8(text).ok()?.split_once(Gate::ADDRESS)?;
    let [port, ip, name, ..] = address.split(' ').chain(["", ""]).collect::<Vec<_>>()[..] else {
        return None;
    };
    Some((hosts_of(ip, name, host), port.parse().ok()?))
}

/// Sends a command and reads its reply.
pub(super) async fn call(stream: &mut Transport, argv: &[&[u8]]) -> io::Result<Reply> {
    resp::call(stream, argv).await.map_err(|error| match error {
        CallError::Malformed(_) => {
            let text = "this is not the client port of a Holdfast server, or it needs --tls";
            io::Error::new(io::ErrorKind::InvalidData, text)
        }
        error => error.into(),
    })
}

/// Opens a connection to the node with this client address. It has not logged in yet.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the node rejects the proxy's login.
pub(super) async fn connect(dialer: &Dialer, host: &str, port: u16) -> io::Result<Transport> {
    let mut stream = dialer.open(host, port, dialer.is_tls()).await?.into();
    let login = Login(dialer.credentials());
    // The simulator has no tunnels.
    if dialer.is_tls() || login.0.password.is_empty() || cfg!(madsim) {
        return Ok(stream);
    }
    let refusal = call(&mut stream, &[b"HOLDFAST", b"NODES"]).await?;
    let Some((hosts, port)) = cluster_address(&refusal, host) else {
        return Ok(stream);
    };
    let may_lack_users = matches!(&refusal, Reply::Error(text)
        if String::from_utf8_lossy(text).contains(Gate::FETCHING_USERS));
    let mut failure = "the node is starting".to_owned();
    for host in hosts.iter().filter(|_| port != 0) {
        let why = match timeout(CONNECT_TIMEOUT, dialer.open(host, port, false)).await {
            Ok(Ok(stream)) => {
                match node_channel::call(stream.into(), &login, Service::Commands).await {
                    Ok(channel) => return Ok(channel.stream),
                    Err(NodeFailure::WrongPassword) if may_lack_users => {
                        return Err(io::Error::other("it does not know the proxy's login yet"));
                    }
                    Err(NodeFailure::WrongPassword) => {
                        let text = "it rejected the user name or password, or the user lacks the \
                                    permission '+holdfast|nodes'";
                        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                    }
                    Err(error) => error.to_string(),
                }
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".into(),
        };
        failure = format!("no link to its cluster port {host}:{port} ({why})");
    }
    Err(io::Error::other(failure))
}
