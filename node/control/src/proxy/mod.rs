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
use holdfast_executor::requests::AddProxyStandby;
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
    /// The same for the other site, if there is a standby.
    pub standby_seeds: Vec<(String, u16)>,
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
            standby_seeds: Vec::new(),
            login: Arc::new(Credentials::default),
            executor,
            tls: Tls,
        }
    }
}

/// Returns a server without groups, which only opens connections.
fn server_for(dialer: &Dialer) -> RaftServer {
    let links = Arc::new(dialer.clone());
    #[cfg(madsim)]
    return RaftServer::simulated(([127, 0, 0, 1], 1 + 10 * dialer.site as u16).into(), links);
    #[cfg(not(madsim))]
    RaftServer::new(links)
}

/// Runs until the executor exits.
///
/// # Errors
/// Fails if the first nodes that respond reject the login, or cannot serve a proxy.
pub async fn run(parts: Parts, mut inbox: ControlInbox) -> Result<(), String> {
    let (dialer, executor) = (Dialer::new(parts.tls, parts.login), parts.executor);
    let (standby, has_standby) = (dialer.other_site(), !parts.standby_seeds.is_empty());
    standby.set_unusable(!has_standby);
    if has_standby && executor.run_now(AddProxyStandby()).await.is_err() {
        return Ok(());
    }
    let (first, server) = (dialer.clone(), server_for(&dialer));
    let second = has_standby.then(|| (standby.clone(), server_for(&standby)));
    let dial = move |server, node| -> Dialing {
        let site = second
            .clone()
            .filter(|it| it.0.listing().node(&node).is_some());
        let (dialer, server) = site.unwrap_or_else(|| (first.clone(), server));
        Box::pin(dialer.link(server, node))
    };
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
        ended = discovery::run(&parts.standby_seeds, &standby, &executor), if has_standby => ended,
        () = discard => Ok(()),
    }
}
