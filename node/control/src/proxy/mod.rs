//! The control plane of `holdfast proxy`: finds the nodes of a durable server or cluster, and opens
//! the links that the executor asks for.
//!
//! It deals only with addresses and logins. The nodes report primaries and slots to the executor
//! directly, so a failover does not wait for a poll.

mod commands;
mod dialer;
mod discovery;
mod ldap;
mod listing;

pub(crate) use listing::list_nodes;

use crate::forwarding::{Addresses, Forwarding};
use dialer::Dialer;
use holdfast_executor::mailbox::{ControlInbox, ExecutorHandle};
use holdfast_net::tls::Tls;
use holdfast_raft_log::{Credentials, Dialing, RaftServer};
use std::sync::Arc;

/// Returns the proxy's login. It is called for each new connection, so that a changed password file
/// takes effect.
///
/// It must not block.
pub type Login = Arc<dyn Fn() -> Credentials + Send + Sync>;

/// What a proxy's control plane needs from its process.
pub struct Parts {
    /// Hosts and client ports. A host name may stand for several nodes.
    pub seeds: Vec<(String, u16)>,
    pub login: Login,
    pub executor: ExecutorHandle,
    pub tls: Tls,
    #[cfg(not(madsim))]
    pub links: crate::forwarding::Ends,
}

#[cfg(madsim)]
impl Parts {
    /// Returns the parts of a proxy that needs no password.
    pub fn simulated(seeds: Vec<(String, u16)>, executor: ExecutorHandle) -> Parts {
        Parts {
            seeds,
            login: Arc::new(Credentials::default),
            executor,
            tls: Tls,
        }
    }
}

/// Runs until the executor exits.
///
/// # Errors
/// Fails if the first nodes that respond reject the login, or cannot serve a proxy.
pub async fn run(parts: Parts, mut inbox: ControlInbox) -> Result<(), String> {
    let (dialer, executor) = (Dialer::new(parts.tls, parts.login), parts.executor);
    // The server has no groups, and only opens connections.
    let links = Arc::new(dialer.clone());
    #[cfg(not(madsim))]
    let server = RaftServer::new(links);
    #[cfg(madsim)]
    let server = RaftServer::simulated(([127, 0, 0, 1], 1).into(), links);
    let for_links = dialer.clone();
    let dial = move |server, node| -> Dialing { Box::pin(for_links.clone().link(server, node)) };
    Forwarding::start(
        executor.clone(),
        server,
        Addresses::Proxy(Arc::new(dial)),
        #[cfg(not(madsim))]
        parts.links,
    );
    // None of the executor's notifications concerns a proxy.
    let discard = async { while inbox.recv().await.is_some() {} };
    tokio::select! {
        ended = discovery::run(&parts.seeds, &dialer, &executor) => ended,
        () = discard => Ok(()),
    }
}
