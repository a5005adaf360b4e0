//! The results of querying nodes, and the discovery of further nodes from them.

use crate::announced::Announced;
use crate::report::{NodeReport, join_address, listed_address, split_address};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The result of querying one address.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The IP address that the host resolved to. Empty if it did not resolve.
    pub ip: String,
    /// The error says why there is no report, such as "connection refused".
    pub report: Result<NodeReport, String>,
}

/// One round of queries. A driver fills in `probes` until [`Observation::pending`] is empty.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The addresses that the operator has named, as `host:port`.
    pub seeds: Vec<String>,
    /// Whether the driver connects with TLS.
    pub is_tls: bool,
    /// By address.
    pub probes: BTreeMap<String, Probe>,
}

impl Observation {
    pub fn new(seeds: Vec<String>, is_tls: bool) -> Observation {
        Observation {
            seeds,
            is_tls,
            probes: BTreeMap::new(),
        }
    }

    pub fn report_at(&self, address: &str) -> Option<&NodeReport> {
        self.probes.get(address)?.report.as_ref().ok()
    }

    /// Returns whether the probed `address` is known to belong to the node that answered there.
    fn is_direct(&self, address: &str, report: &NodeReport) -> bool {
        let Some((_, port)) = split_address(address) else {
            return false;
        };
        let (ip, me) = (&self.probes[address].ip, &report.me);
        let is_loopback = ip.parse::<IpAddr>().is_ok_and(|it| it.is_loopback());
        let (own, resolved) = (me.addresses(self.is_tls), join_address(ip, port));
        is_loopback && [me.port, me.tls_port].contains(&port)
            || own.iter().any(|it| it == address || *it == resolved)
    }

    /// Returns the addresses at which the nodes in a server's `durable-nodes` may answer. The TLS
    /// addresses are inferred, so an unrelated node may answer there.
    fn listed_addresses(&self, report: &NodeReport) -> Vec<String> {
        let mut addresses = Vec::new();
        for entry in report.durable_nodes.iter().filter(|_| !report.is_cluster) {
            addresses.push(listed_address(entry).to_owned());
            let known = report.known().filter(|_| self.is_tls);
            let mut tls = Vec::from_iter(known.filter_map(|it| it.tls_address_for(entry)));
            // Nodes on other hosts can have the same bus port, but another TLS port.
            let is_known = |it: &String| report.known().any(|me| me.addresses(true).contains(it));
            if tls.iter().any(is_known) {
                tls.retain(is_known);
            }
            addresses.extend(tls);
        }
        addresses
    }

    /// Returns the address and report of each seed, and of each node that is known to a seed
    /// directly or indirectly. This omits an unrelated node that has taken over a member's address.
    pub fn reports(&self) -> Vec<(&str, &NodeReport)> {
        // Of a node's addresses, the last one counts. A seed overrides the others, unless it is
        // indirect: a load balancer may take the next connection to another node.
        let addresses = self.probes.keys().chain(self.seeds.iter().rev());
        let answers = addresses.filter_map(|at| Some((at.as_str(), self.report_at(at)?)));
        let mut answers = Vec::from_iter(answers);
        answers.sort_by_cached_key(|&(at, report)| self.is_direct(at, report));
        let mut unvisited = BTreeMap::from_iter(answers.into_iter().map(|it| (&it.1.me.id, it)));
        let seeds = self.seeds.iter().filter_map(|seed| self.report_at(seed));
        let mut found: Vec<_> = seeds.filter_map(|it| unvisited.remove(&it.me.id)).collect();
        let mut next = 0;
        while let Some(&(_, report)) = found.get(next) {
            let members = report.logs.iter().flat_map(|log| &log.members);
            let peers = report.peers.iter().map(|peer| &peer.id);
            // A listed node that has not joined, or has data of its own, is on no member's bus.
            let entries = report.durable_nodes.iter().filter(|_| !report.is_cluster);
            let listed = entries.filter_map(|entry| self.report_at(listed_address(entry)));
            let listed = listed.filter(|it| it.me.is_durable && !it.is_cluster);
            let known = peers.chain(members.map(|member| &member.id));
            let known = known.chain(listed.map(|it| &it.me.id));
            found.extend(known.filter_map(|id| unvisited.remove(id)));
            next += 1;
        }
        found
    }

    /// Returns the addresses that remain to be queried.
    pub fn pending(&self) -> Vec<String> {
        let reports = self.reports();
        let answered: BTreeSet<_> = reports.iter().map(|(_, it)| &it.me.id).collect();
        let is_new = |address: &String| !self.probes.contains_key(address);
        let mut pending: BTreeSet<String> = self.seeds.iter().cloned().collect();
        pending.extend(Announced::check(self, &reports).pending);
        for (_, report) in reports {
            for peer in report.peers.iter().filter(|it| !answered.contains(&it.id)) {
                pending.extend(peer.addresses(self.is_tls).into_iter().find(is_new));
            }
            pending.extend(self.listed_addresses(report));
        }
        pending.into_iter().filter(is_new).collect()
    }
}
