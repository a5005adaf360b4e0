//! One of the two deployments, as an operator reaches it.

use super::until;
use crate::rng::Rng;
use crate::sim::cluster_client::Clients;
use crate::sim::formation::{self, Layout};
use crate::sim::node_subject::OBJECTS;
use crate::sim::resp::Conn;
use crate::sim::world::World;
use crate::sim::{operator, server_subject};
use holdfast_resp::reply::Reply;
use holdfast_standby::{Report, Request, Role, Wire};
use madsim::net::NetSim;
use madsim::time::timeout;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

/// Short, so that some changes take effect after the operator has moved on.
const TIMEOUT: Duration = Duration::from_millis(500);

pub struct Site {
    pub world: World,
    pub clients: Clients,
    pub layout: Layout,
    /// The machine that last reported as the leader of each shard.
    leaders: Vec<Cell<usize>>,
}

impl Site {
    /// On timeout, records a problem and returns `None`.
    pub async fn form(world: World) -> Option<Site> {
        world.outlast_first_starts().await;
        let clients = Clients::new(
            world.clone(),
            Rng::new(world.plan.seed).derive("clients", 0),
        );
        let layout = match world.plan.is_server() {
            true => formation::form_server(&world, &clients).await?,
            false => formation::form(&world, &clients).await?,
        };
        let leaders = (0..world.plan.shards).map(Cell::new).collect();
        Some(Site {
            world,
            clients,
            layout,
            leaders,
        })
    }

    /// Injects the site's planned faults, and returns when they have healed.
    pub async fn suffer(&self) {
        let Site {
            world,
            clients,
            layout,
            ..
        } = self;
        world
            .play(async |fault| match world.plan.is_server() {
                true => server_subject::operate(world, clients, layout, fault).await,
                false => operator::operate(world, clients, layout, OBJECTS, fault).await,
            })
            .await;
    }

    /// In a cluster, tries to start the migration of a random object.
    pub async fn move_slots(&self, rng: &mut Rng) {
        let Site {
            world,
            clients,
            layout,
            ..
        } = self;
        if !world.plan.is_server() {
            let object = rng.below(OBJECTS.into()) as u32;
            let ends = operator::migrate(world, clients, layout, object, rng.u64()).await;
            world.record.count("slot_moves", ends.is_some().into());
        }
    }

    /// Cuts or restores the network between one shard and the `other` site.
    pub fn set_cut(&self, shard: usize, other: &Site, is_cut: bool) {
        self.world.note(format_args!(
            "shard {shard} is cut off from the other site: {is_cut}"
        ));
        for own in self.layout.data_nodes(shard).map(|it| self.world.id_of(it)) {
            let peers = (0..other.world.plan.nodes()).map(|it| other.world.id_of(it));
            for (from, to) in peers.flat_map(|peer| [(own, peer), (peer, own)]) {
                match is_cut {
                    true => NetSim::current().clog_link(from, to),
                    false => NetSim::current().unclog_link(from, to),
                }
            }
        }
    }

    pub fn seeds(&self) -> Vec<String> {
        self.world
            .plan
            .data_machines()
            .map(|it| self.layout.addr(it).to_string())
            .collect()
    }

    pub fn leader(&self, shard: usize) -> usize {
        self.leaders[shard].get()
    }

    pub async fn call(&self, machine: usize, request: Request) -> Option<Reply> {
        let mut conn = Conn::open(&self.world, self.layout.addr(machine), TIMEOUT)
            .await
            .ok()?;
        conn.send(&[request.to_args()]).await.ok()?;
        timeout(TIMEOUT, conn.reply()).await.ok()?.ok()
    }

    async fn report(&self, shard: usize) -> Option<Report> {
        let mut machines = Vec::from_iter(self.layout.data_nodes(shard));
        machines.sort_by_key(|it| *it != self.leader(shard));
        for machine in machines {
            if let Some(Reply::Bulk(bytes)) = self.call(machine, Request::Status).await {
                let report = Report::decode(&bytes).expect("a valid report");
                if report.is_leader {
                    self.leaders[shard].set(machine);
                    return Some(report);
                }
            }
        }
        None
    }

    /// Returns the reports of all shards, if their leaders answer.
    pub async fn reports(&self) -> Option<Vec<Report>> {
        let mut reports = Vec::new();
        for shard in 0..self.leaders.len() {
            reports.push(self.report(shard).await?);
        }
        Some(reports)
    }

    pub async fn roles(&self) -> Option<Vec<Role>> {
        self.reports()
            .await?
            .into_iter()
            .map(|it| Some(it.pairing?.role))
            .collect()
    }

    pub async fn is_source(&self) -> Result<bool, String> {
        Ok(until("the roles", async || self.roles().await).await?[0].is_source())
    }

    /// Returns the slots and the digest of each shard.
    async fn contents(&self) -> Option<BTreeSet<(Vec<u16>, String)>> {
        let mut contents = BTreeSet::new();
        for (shard, report) in self.reports().await?.iter().enumerate() {
            let leader = self.layout.addr(self.leader(shard));
            let digest = self.clients.tell(leader, &["DEBUG", "DIGEST"]).await;
            let digest = digest.filter(|it| !it.starts_with('-') && !report.has_open_moves)?;
            contents.insert((report.slots.iter().collect(), digest));
        }
        Some(contents)
    }

    pub async fn await_copy_at(&self, standby: &Site) -> Result<(), String> {
        until("both sites to have the same slots and data", async || {
            (self.contents().await? == standby.contents().await?).then_some(())
        })
        .await
    }
}
