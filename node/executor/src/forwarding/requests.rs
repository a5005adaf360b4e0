//! [Requests](crate::requests) of the control thread about links to other nodes.

use crate::forwarding::ShardView;
use crate::forwarding::messages::Links;
use crate::forwarding::proxy::KnownNode;
use crate::mailbox::requests;

requests! { ex:
    SetLinks(links: Links) -> () { ex.set_links(links) }
    /// Tells a starting proxy that it has a second site.
    AddProxyStandby() -> () {
        if let Some(proxy) = ex.forwarding.proxy_mut() {
            proxy.sites.add_standby(ex.core.now.mono_ms());
        }
    }
    SetKnownNodes(site: usize, nodes: Vec<KnownNode>) -> () {
        ex.forwarding.set_known_nodes(site, nodes);
    }
    /// Sets the reason why a proxy cannot reach some or all nodes of a site. Returns whether that
    /// is the active site.
    SetProxyProblem(site: usize, problem: Option<String>) -> bool {
        ex.forwarding.proxy_mut().is_some_and(|proxy| {
            proxy.sites.all[site].problem = problem;
            proxy.sites.active == site
        })
    }
    /// Sets whether a proxy's latest attempt to open a new connection has succeeded.
    SetProxyConnects(site: usize, connects: bool) -> () {
        if let Some(proxy) = ex.forwarding.proxy_mut() {
            proxy.sites.all[site].connects = connects;
        }
    }
    SetShardView(view: ShardView) -> () { ex.forwarding.shard = Some(view) }
}
