//! Determines which nodes may bootstrap a durable server: only those in `durable-nodes`.
//!
//! A node recognizes its entry by its own or announced address. Behind NAT or a Kubernetes service,
//! it knows neither, but its `MEET` to that entry comes back to itself.

use super::{Forming, PAUSE_MS};
use holdfast_cluster_bus::NodeView;
use holdfast_executor::config::durable_nodes::NodePlace;
use holdfast_ids::NodeId;
use std::net::IpAddr;

/// The rounds are limited, because a node may announce another address than the listed one.
const COMPARE_ROUNDS: u8 = 3;

type Entry = (NodePlace, Vec<IpAddr>);

fn has_address((place, addresses): &Entry, ip: &str, bus_port: u16) -> bool {
    place.bus_port == bus_port && ip.parse().is_ok_and(|ip| addresses.contains(&ip))
}

impl Forming {
    /// Handles a reply to `MEET` whose sender has the same membership as this node. Any other such
    /// node would now be among the known `nodes`, so if none is, the reply is this node's own.
    pub(super) fn on_matching_reply(&mut self, (ip, bus_port): (&str, u16), nodes: &[NodeView]) {
        let others = || nodes.iter().filter(|it| !it.myself && !it.handshake);
        let is_own = |entry: &&Entry| {
            has_address(entry, ip, bus_port)
                && !others().any(|it| has_address(entry, &it.ip, it.bus_port))
        };
        // With more nodes than entries, it could be a node that is known by another address.
        if let Some((place, _)) = self.found.iter().find(is_own)
            && others().count() < self.places.len()
        {
            self.own_place = Some(place.clone());
        }
    }

    /// Returns whether a `MEET` round is needed because one of `others` may be known by its source
    /// address. The reply moves it to the listed one.
    pub(super) fn compares_addresses(&mut self, others: &[NodeView], now_ms: u64) -> bool {
        let addresses = others.iter().map(|it| &it.ip);
        if !addresses.clone().eq(&self.compared.0) {
            self.compared = (addresses.cloned().collect(), COMPARE_ROUNDS);
            self.greet_at = self.greet_at.min(now_ms + PAUSE_MS);
        }
        self.compared.1 > 0
            && (self.found.is_empty() || others.iter().any(|it| self.is_elsewhere(it)))
    }

    /// Returns whether this node is known to be in its list.
    pub(super) fn is_listed(&self, me: &NodeView) -> bool {
        // A node adopts the bus port of a sole entry, so only the client port tells them apart.
        // `enable-tls` keeps the entry of a node that has only a TLS port.
        if let [only] = &self.places[..]
            && me.port != 0
            && ![me.port, me.tls_port].contains(&only.port)
        {
            return false;
        }
        let is_own = |entry: &Entry| {
            let place = &entry.0;
            self.own_place.as_ref() == Some(place)
                || has_address(entry, &me.ip, me.bus_port)
                || place.bus_port == me.bus_port && place.host.eq_ignore_ascii_case(&me.hostname)
        };
        self.found.iter().any(is_own)
    }

    /// Returns those of `others` that are certainly not listed, because the list is complete
    /// without them.
    pub(super) fn surplus(&self, others: &[NodeView]) -> Vec<NodeId> {
        let elsewhere = others.iter().filter(|it| self.is_elsewhere(it));
        let elsewhere: Vec<NodeId> = elsewhere.map(|it| it.id).collect();
        match others.len() - elsewhere.len() + 1 >= self.places.len() {
            true => elsewhere,
            false => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{free, ip};
    use super::*;

    fn at(n: u8) -> NodeView {
        NodeView {
            ip: ip(n).to_string(),
            bus_port: 10_007,
            myself: false,
            ..free(n)
        }
    }

    /// Lists the nodes 0, 1 and 2.
    fn forming() -> Forming {
        let mut forming = Forming::new("a:7 b:7 c:7").expect("a list");
        let addresses = (0..).map(|n| vec![ip(n)]);
        forming.found = forming.places.iter().cloned().zip(addresses).collect();
        forming
    }

    #[test]
    fn a_node_is_listed_by_its_address_or_name() {
        let (mut other_port, mut named) = (at(2), at(9));
        (other_port.bus_port, named.hostname) = (10_008, "C".into());
        let listed = [at(2), named, at(9), other_port].map(|me| forming().is_listed(&me));
        assert_eq!(listed, [true, true, false, false]);
    }

    #[test]
    fn a_sole_entry_must_have_the_client_port() {
        let mut forming = Forming::new("a:7").expect("a list");
        forming.found = vec![(forming.places[0].clone(), vec![ip(1)])];
        let listed = [7, 8, 0].map(|port| forming.is_listed(&NodeView { port, ..at(1) }));
        assert_eq!(listed, [true, false, true]);
    }

    #[test]
    fn a_node_behind_nat_is_listed_once_it_has_reached_itself() {
        for (others, is_listed) in [
            (vec![at(0), at(1)], true),
            (vec![at(0), at(2)], false),
            (vec![at(0), at(1), at(8)], false),
        ] {
            let mut forming = forming();
            forming.on_matching_reply((&at(2).ip, 10_007), &others);
            assert_eq!(forming.is_listed(&at(9)), is_listed);
        }
    }

    #[test]
    fn a_node_is_surplus_only_if_the_list_is_complete_without_it() {
        assert_eq!(forming().surplus(&[at(1), at(2), at(9)]), [at(9).id]);
        assert_eq!(forming().surplus(&[at(1), at(9)]), []);
    }

    #[test]
    fn addresses_are_compared_until_all_are_known_to_be_listed() {
        assert!(!forming().compares_addresses(&[at(1), at(2)], 0));
        assert!(forming().compares_addresses(&[at(1), at(9)], 0));
        let mut unresolved = forming();
        unresolved.found.clear();
        assert!(unresolved.compares_addresses(&[at(1), at(2)], 0));
    }
}
