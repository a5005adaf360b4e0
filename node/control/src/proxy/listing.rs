//! The reply to `HOLDFAST NODES`, from which a proxy learns the nodes' addresses.
//!
//! ```text
//! 1) flags, separated by spaces: `cluster`, `tls-cluster`, `ldap`, `restricted`,
//!    and with a standby `pairing=ID` and one `other-site=HOST:PORT` per address
//! 2) ID SHARD IP HOSTNAME PORT TLS-PORT CLUSTER-PORT     the node that replies
//! 3) …                                                   each other node
//! ```
//!
//! An unknown IP address or host name is empty. Later versions may append flags and fields.

use crate::reply::reply;
use holdfast_cluster_bus::Bus;
use holdfast_executor::core::routing::is_local;
use holdfast_executor::executor::{ConnId, Executor};
use holdfast_executor::mailbox::{DeferredToken, ExecutorHandle};
use holdfast_ids::{NodeId, ShardId};
use holdfast_planner::report::split_address;
use holdfast_resp::reply::Reply;
use holdfast_resp::write;
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listed {
    pub id: NodeId,
    pub shard: ShardId,
    /// The node's IP address and host name. At least one is present.
    pub hosts: Vec<String>,
    /// The client port for the transport that the proxy uses, or 0.
    pub port: u16,
    pub bus_port: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    pub is_cluster: bool,
    /// Whether the cluster ports use TLS.
    pub has_tls_links: bool,
    /// Whether the proxy must log in to a node to verify an LDAP password.
    pub has_ldap: bool,
    /// Whether the proxy's user lacks `+psync`.
    pub is_restricted: bool,
    /// The ID of the standby relationship. A witness knows neither this nor `other_site`.
    pub pairing: Option<u64>,
    /// Hosts and client ports of the paired site. They may be outdated.
    pub other_site: Vec<(String, u16)>,
    /// Ordered by ID.
    pub nodes: Vec<Listed>,
}

/// Returns the hosts of a node whose IP address and host name were reported by the node at `host`.
pub(super) fn hosts_of(ip: &str, name: &str, host: &str) -> Vec<String> {
    // A loopback address refers to the machine of the node that replied.
    let is_usable = !ip.is_empty() && (!is_local(ip) || is_local(host));
    let hosts = [if is_usable { ip } else { host }, name].into_iter();
    hosts.filter(|it| !it.is_empty()).map(Into::into).collect()
}

impl Listing {
    /// Parses the reply of a node that was reached at `host`.
    pub fn parse(reply: &Reply, host: &str, is_tls: bool) -> Option<Listing> {
        let Reply::Array(lines) = reply else {
            return None;
        };
        let mut lines = (lines.iter()).map(|it| std::str::from_utf8(it.as_bytes()?).ok());
        let flags: Vec<&str> = lines.next()??.split(' ').collect();
        let node = |line: Option<&str>| {
            let fields: Vec<&str> = line?.split(' ').collect();
            let [id, shard, ip, name, port, tls_port, bus_port, ..] = fields[..] else {
                return None;
            };
            Some(Listed {
                id: NodeId::parse(id.as_bytes())?,
                shard: ShardId::parse(shard.as_bytes())?,
                hosts: hosts_of(ip, name, host),
                port: if is_tls { tls_port } else { port }.parse().ok()?,
                bus_port: bus_port.parse().ok()?,
            })
        };
        let mut nodes: Vec<Listed> = lines.map(node).collect::<Option<_>>()?;
        nodes.sort_by_key(|it| it.id);
        let values = |name| flags.iter().filter_map(move |it| it.strip_prefix(name));
        let other_site = values("other-site=").filter_map(split_address);
        Some(Listing {
            pairing: values("pairing=").find_map(|it| it.parse().ok()),
            other_site: other_site
                .map(|(name, port)| (hosts_of(name, "", host).concat(), port))
                .collect(),
            is_cluster: flags.contains(&"cluster"),
            has_tls_links: flags.contains(&"tls-cluster"),
            has_ldap: flags.contains(&"ldap"),
            is_restricted: flags.contains(&"restricted"),
            nodes,
        })
    }

    pub fn node(&self, id: &NodeId) -> Option<&Listed> {
        self.nodes.iter().find(|it| it.id == *id)
    }

    /// Whether both listings describe the same server or cluster.
    pub fn overlaps(&self, other: &Listing) -> bool {
        self.nodes.iter().any(|it| other.node(&it.id).is_some())
    }
}

fn flags(ex: &Executor, caller: ConnId) -> String {
    let is_restricted = ex.is_restricted_proxy(caller);
    let has_ldap = !is_restricted && ex.access.directory_info().is_some();
    let flags = [
        ex.core.settings.mode.is_cluster().then_some("cluster"),
        ex.core.config.yes("tls-cluster").then_some("tls-cluster"),
        has_ldap.then_some("ldap"),
        is_restricted.then_some("restricted"),
    ];
    let mut flags = Vec::from_iter(flags.into_iter().flatten().map(String::from));
    if let Some(pairing) = ex.core.pairing() {
        let addresses = BTreeSet::from_iter(pairing.terms.seeds.iter().chain(&pairing.learned));
        flags.push(format!("pairing={}", pairing.id));
        flags.extend(addresses.iter().map(|it| format!("other-site={it}")));
    }
    flags.join(" ")
}

/// Executes `HOLDFAST NODES`.
pub(crate) fn list_nodes(executor: &ExecutorHandle, bus: Option<&Bus>, token: DeferredToken) {
    let mut nodes = bus.map(Bus::nodes).unwrap_or_default();
    nodes.retain(|it| !it.handshake && it.bus_port != 0);
    nodes.sort_by_key(|it| !it.myself);
    let (executor, caller) = (executor.clone(), token.conn);
    holdfast_raft_log::spawn(async move {
        let Ok((flags, is_cluster)) = executor
            .read_now(move |ex| (flags(ex, caller), ex.core.settings.mode.is_cluster()))
            .await
        else {
            return;
        };
        let Some(owner) = nodes.iter().find(|it| !it.slots.is_empty()) else {
            let error = b"-LOADING This node knows no primary yet\r\n";
            return reply(&executor, token, error.to_vec());
        };
        let mut out = Vec::new();
        write::array(&mut out, 1 + nodes.len());
        write::bulk(&mut out, flags.as_bytes());
        for it in &nodes {
            // The cluster bus does not list a durable server's witness in the server's shard.
            let shard = if is_cluster { it.shard } else { owner.shard };
            let line = format!(
                "{} {shard} {} {} {} {} {}",
                it.id, it.ip, it.hostname, it.port, it.tls_port, it.bus_port
            );
            write::bulk(&mut out, line.as_bytes());
        }
        reply(&executor, token, out);
    });
}
