//! Forms the cluster, and waits until it or the durable server can serve clients.

use super::options::{Durability, Kind};
use super::plan::Part;
use super::{LocalCluster, node};
use crate::common::reconciler::{FORMATION_TIMEOUT, converge};
use holdfast_engine::key_slot;
use holdfast_planner::plan::formation;
use holdfast_planner::report::{format_ranges, slot_set};
use holdfast_planner::{Cluster, Next};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long to wait for an existing cluster to become healthy again. The nodes keep running after a
/// timeout.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

const LOGIN_REFUSED: &str = "they refuse this program's login. It uses 'requirepass' from their \
                             files, or else HOLDFAST_USER and HOLDFAST_PASSWORD";

impl LocalCluster {
    /// Waits until the nodes are ready, after forming the cluster if it is new. The nodes of a
    /// durable server form it themselves. Returns the last observation.
    pub(super) fn come_up(&mut self) -> Result<Cluster, String> {
        if self.shape.kind == Kind::Server {
            return self.wait(
                "the server to be complete",
                FORMATION_TIMEOUT,
                LocalCluster::server_state,
            );
        }
        let cluster = self.await_answers()?;
        self.screen.step("all nodes answer");
        if !self.formed {
            let (all, witnesses) = (self.addresses(), usize::from(self.shape.witnesses));
            let (data, witnesses) = all.split_at(all.len() - witnesses);
            let shape = formation::shape(data, witnesses, self.shape.shards.into());
            for stage in formation::stages(&shape, &cluster) {
                self.wait(stage.awaited, FORMATION_TIMEOUT, |_, it| {
                    (stage.next)(&shape, it)
                })?;
                self.screen.step(&stage.outcome);
            }
        }
        let timeout = match self.formed {
            true => RECOVERY_TIMEOUT,
            false => FORMATION_TIMEOUT,
        };
        self.wait(
            "the cluster to be healthy",
            timeout,
            LocalCluster::cluster_state,
        )
    }

    /// Waits until all nodes have loaded their data. If a node of an existing cluster exits, still
    /// waits for the others before reporting it.
    fn await_answers(&mut self) -> Result<Cluster, String> {
        let answer = |local: &LocalCluster, it: &Cluster| {
            formation::loaded(&local.addresses(), it).map(|_| Next::Done)
        };
        let mut first_error = None;
        loop {
            let running = self.addresses().len();
            match self.wait("all nodes to answer", FORMATION_TIMEOUT, answer) {
                Err(exit) if self.formed && self.addresses().len() < running => {
                    first_error = first_error.or(Some(exit))
                }
                result => return first_error.map_or(result, Err),
            }
        }
    }

    /// Takes the steps that `next` asks for. Fails early if a node exits or the user interrupts.
    fn wait(
        &mut self,
        awaited: &str,
        timeout: Duration,
        next: impl Fn(&LocalCluster, &Cluster) -> Result<Next, String>,
    ) -> Result<Cluster, String> {
        let (mut observer, seeds, mut stop) = (self.observer(), self.addresses(), None::<String>);
        let result = converge(&mut observer, &seeds, awaited, timeout, |cluster| {
            // An exit is reported only once, and a refusal of a predicted cluster is ignored.
            stop = stop.take().or_else(|| self.check_all_running().err());
            if !seeds.is_empty() && seeds.iter().all(|it| cluster.is_denied(it)) {
                stop.get_or_insert_with(|| LOGIN_REFUSED.into());
            }
            stop.clone()
                .map_or_else(|| next(self, cluster), |it| Ok(Next::Refuse(it)))
        });
        let dir = self.dir.display();
        result.map_err(|why| stop.unwrap_or(format!("{why}; the nodes' logs are in {dir}")))
    }

    fn server_state(&self, cluster: &Cluster) -> Result<Next, String> {
        let (voters, mut has) = (self.nodes.len(), 0);
        for plan in self.plans() {
            let Ok((_, report)) = cluster.find_running(&plan.address()) else {
                continue;
            };
            for log in report.logs.iter().filter(|log| log.is_serving) {
                has = log.members.iter().filter(|it| it.is_voter).count();
                if has == voters && node::read(plan, "k").is_ok() {
                    return Ok(Next::Done);
                }
            }
        }
        Err(format!("{has} of {voters} nodes are members"))
    }

    fn cluster_state(&self, cluster: &Cluster) -> Result<Next, String> {
        let mut views = Vec::new();
        for plan in self
            .nodes
            .iter()
            .filter(|it| it.is_awaited())
            .map(|it| &it.plan)
        {
            let (port, (_, report)) = (plan.port, cluster.find_running(&plan.address())?);
            // A node that is alone was removed, or has lost its directory.
            if plan.part == Part::Witness || report.is_alone() {
                continue;
            }
            let owners = report.known().filter(|it| !it.slots.is_empty());
            let silent = owners.clone().filter(|it| !it.is_connected).map(|it| {
                let slots = format_ranges(it.slots.clone());
                format!("{} with slots {slots}", cluster.name(&it.id))
            });
            let silent = Vec::from_iter(silent).join(", ");
            if !silent.is_empty() {
                return Err(format!("port {port}: no answer from {silent}"));
            }
            if !report.is_routing {
                let assigned: usize = owners.map(|it| slot_set(&it.slots).len()).sum();
                return Err(format!(
                    "port {port}: cluster_state fail, {assigned} of 16384 slots have an owner"
                ));
            }
            if let Some(&(slot, _)) = report.me.slots.first()
                && self.shape.durability == Durability::Quorum
            {
                node::read(plan, &key_in(slot)).map_err(|error| format!("port {port}: {error}"))?;
            }
            views.push((port, BTreeSet::from_iter(owners.map(|it| &it.id))));
        }
        // All nodes must agree on which nodes are primaries, so that redirects work. The nodes are
        // compared with each other rather than with the initial layout, because an operator may
        // since have added shards or emptied one.
        let (first, primaries) = views.first().ok_or("no node is in a cluster")?;
        match views.iter().find(|(_, others)| others != primaries) {
            Some((port, _)) => Err(format!(
                "ports {first} and {port} disagree about the primaries"
            )),
            None => Ok(Next::Done),
        }
    }
}

/// Returns a key that hashes to `slot`.
fn key_in(slot: u16) -> String {
    let mut keys = (0u32..).map(|n| n.to_string());
    keys.find(|key| key_slot(key.as_bytes()) == slot)
        .unwrap_or_default()
}
