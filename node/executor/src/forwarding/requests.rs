//! [Requests](crate::requests) of the control thread about links to other nodes.

use crate::forwarding::ShardView;
use crate::forwarding::messages::Links;
use crate::forwarding::proxy::KnownNode;
use crate::mailbox::requests;

requests! { ex:
    SetLinks(links: Links) -> () { ex.set_links(links) }
    SetKnownNodes(nodes: Vec<KnownNode>) -> () { ex.forwarding.set_known_nodes(nodes) }
    /// Sets the reason why a proxy cannot reach some or all nodes.
    SetProxyProblem(problem: Option<String>) -> () {
        if let Some(proxy) = ex.forwarding.proxy_mut() {
            proxy.problem = problem;
        }
    }
    /// Sets whether a proxy's latest attempt to open a new connection has succeeded.
    SetProxyConnects(connects: bool) -> () {
        if let Some(proxy) = ex.forwarding.proxy_mut() {
            proxy.connects = connects;
        }
    }
    SetShardView(view: ShardView) -> () { ex.forwarding.shard = Some(view) }
}
