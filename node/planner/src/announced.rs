//! Checks the announced addresses of nodes that have answered, possibly at another address.

use crate::Observation;
use crate::reachability::TIMED_OUT;
use crate::report::{NodeReport, join_address, split_address};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub struct Announced {
    /// Whether a data node has answered at an address that it announces.
    pub(crate) is_any_reached: bool,
    /// By node ID, an announced address at which nothing answers.
    pub(crate) unreachable: BTreeMap<String, String>,
    /// The addresses to query next. Empty until an announced address is known to be reachable.
    pub(crate) pending: Vec<String>,
}

impl Announced {
    pub(crate) fn check(round: &Observation, reports: &[(&str, &NodeReport)]) -> Announced {
        let mut answering = BTreeSet::new();
        for (address, probe) in round.probes.iter().filter(|it| it.1.report.is_ok()) {
            answering.insert(address.clone());
            answering.extend(split_address(address).map(|(_, port)| join_address(&probe.ip, port)));
        }
        let is_dead = |address: &&String| {
            let report = &round.probes[*address].report;
            report.as_ref().is_err_and(|it| is_connect_error(it))
        };
        let mut found = Announced::default();
        for (_, report) in reports {
            if report.is_derived {
                continue;
            }
            // Clients need no witness, but tools prefer its own address to a load balancer's.
            let has_clients = !report.me.is_witness;
            // Clients get the address from the other nodes.
            let mut views = reports.iter().filter_map(|it| it.1.peer(&report.me.id));
            let Some(peer) = views.find(|it| it.is_connected) else {
                continue;
            };
            let addresses = peer.addresses(round.is_tls);
            if addresses.iter().any(|it| answering.contains(it)) {
                found.is_any_reached |= has_clients;
            } else if let Some(new) = addresses.iter().find(|it| !round.probes.contains_key(*it)) {
                found.pending.push(new.clone());
            } else if let Some(dead) = addresses.iter().find(is_dead).filter(|_| has_clients) {
                found.unreachable.insert(peer.id.clone(), dead.clone());
            }
        }
        if !found.is_any_reached {
            found.pending.clear();
        }
        found
    }
}

/// Other errors, such as a rejected login or certificate, show that something listens.
fn is_connect_error(error: &str) -> bool {
    let error = error.to_lowercase();
    let causes = [TIMED_OUT, "connection refused", "unreachable", "no route"];
    causes.into_iter().any(|it| error.contains(it))
}
