//! Forms a simulated cluster using the commands that an operator would run.

use super::cluster_client::{Clients, PORT};
use super::operator::{field, leader};
use super::world::World;
use crate::plan::Subject;
use madsim::time::sleep;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Limit on the simulated time for each formation step, in µs.
const FORMING_US: u64 = 60_000_000;

/// The mapping between machines, node IDs and shards in a formed cluster.
#[derive(Clone)]
pub struct Layout {
    world: World,
    /// Node IDs by machine index.
    ids: Arc<Mutex<Vec<String>>>,
    /// Machines whose nodes have not joined their assigned shard yet. Until it joins, such a node
    /// is the leader of its own empty shard.
    joining: Arc<Mutex<BTreeSet<usize>>>,
    shards: usize,
    data_nodes: usize,
}

impl Layout {
    fn ids(&self) -> MutexGuard<'_, Vec<String>> {
        self.ids.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Returns the ID of the node on a machine.
    pub fn id(&self, machine: usize) -> String {
        self.ids()[machine].clone()
    }

    /// Records that a new node has started on the machine.
    pub fn rename(&self, machine: usize, id: String) {
        self.ids()[machine] = id;
    }

    fn joining(&self) -> MutexGuard<'_, BTreeSet<usize>> {
        self.joining.lock().unwrap_or_else(|e| e.into_inner())
    }

    /// Records whether the node on a machine has yet to join its shard.
    pub fn set_joining(&self, machine: usize, joins: bool) {
        match joins {
            true => self.joining().insert(machine),
            false => self.joining().remove(&machine),
        };
    }

    /// Returns whether the node on a machine has yet to join its shard.
    pub fn is_joining(&self, machine: usize) -> bool {
        self.joining().contains(&machine)
    }

    /// Returns the machine of the node with this ID.
    pub fn machine_of(&self, id: &str) -> Option<usize> {
        self.ids().iter().position(|known| known == id)
    }

    /// Returns a machine's current client address.
    pub fn addr(&self, machine: usize) -> SocketAddr {
        SocketAddr::new(self.world.machine(machine).ip(), PORT)
    }

    /// Returns the machines of a shard's data nodes. Machine n is the initial primary of shard n,
    /// and replicas are assigned to shards round-robin.
    pub fn data_nodes(&self, shard: usize) -> impl Iterator<Item = usize> + '_ {
        (0..self.data_nodes).map(move |r| r * self.shards + shard)
    }

    /// Returns the shard of a data node.
    pub fn shard_of(&self, machine: usize) -> usize {
        machine % self.shards
    }

    /// Returns the machine with this client address.
    pub fn machine_at(&self, addr: SocketAddr) -> Option<usize> {
        (0..self.world.plan.nodes()).find(|machine| self.addr(*machine) == addr)
    }
}

/// Forms the cluster. On timeout, records a problem and returns `None`.
pub async fn form(world: &World, clients: &Clients) -> Option<Layout> {
    let plan = &world.plan;
    let addrs: Vec<SocketAddr> = (0..plan.nodes())
        .map(|n| SocketAddr::new(world.machine(n).ip(), PORT))
        .collect();
    let outside = plan
        .takes_over_slots()
        .then(|| SocketAddr::new(world.machine(plan.nodes()).ip(), PORT));
    let mut ids = Vec::new();
    for addr in &addrs {
        ids.push(
            until(world, "CLUSTER MYID", async || {
                clients
                    .tell(*addr, &["CLUSTER", "MYID"])
                    .await
                    .filter(|id| id.len() == 40)
            })
            .await?,
        );
    }
    for (shard, addr) in addrs.iter().enumerate().take(plan.shards) {
        let (first, last) = (
            16384 * shard / plan.shards,
            16384 * (shard + 1) / plan.shards - 1,
        );
        let (first, last, epoch) = (first.to_string(), last.to_string(), (shard + 1).to_string());
        // This fails if the shard has already elected a leader and has an epoch. Ignore the error,
        // as cluster tools do.
        clients
            .tell(*addr, &["CLUSTER", "SET-CONFIG-EPOCH", &epoch])
            .await;
        said(
            world,
            clients,
            outside.unwrap_or(*addr),
            &["CLUSTER", "ADDSLOTSRANGE", &first, &last],
        )
        .await?;
    }
    for addr in &addrs[1..] {
        let (ip, port) = (addr.ip().to_string(), addr.port().to_string());
        said(world, clients, addrs[0], &["CLUSTER", "MEET", &ip, &port]).await?;
    }
    for addr in &addrs {
        until(world, "every node to know every other", async || {
            let nodes = clients.tell(*addr, &["CLUSTER", "NODES"]).await?;
            // Do not mistake the `nofailover` flag for `fail`.
            let nodes = nodes.replace("nofailover", "");
            let well = nodes.lines().filter(|l| {
                l.contains("connected") && !l.contains("handshake") && !l.contains("fail")
            });
            (well.count() == addrs.len()).then_some(())
        })
        .await?;
    }
    for (machine, addr) in addrs.iter().enumerate().skip(plan.shards) {
        let witness = plan.witness && machine + 1 == plan.nodes();
        let primaries = if witness {
            0..plan.shards
        } else {
            machine % plan.shards..machine % plan.shards + 1
        };
        for primary in primaries {
            said(
                world,
                clients,
                *addr,
                &["CLUSTER", "REPLICATE", &ids[primary]],
            )
            .await?;
        }
    }
    match plan.subject {
        Subject::Plain => {
            linked(world, clients, &addrs[plan.shards..]).await?;
            own_epochs(world, clients, &addrs[..plan.shards]).await?;
        }
        _ => voting(world, clients, &addrs[..plan.shards]).await?,
    }
    if let Some(addr) = outside {
        let (ip, port) = (addr.ip().to_string(), addr.port().to_string());
        said(world, clients, addrs[0], &["CLUSTER", "MEET", &ip, &port]).await?;
    }
    for addr in &addrs {
        until(world, "cluster_state:ok", async || {
            let info = clients.tell(*addr, &["CLUSTER", "INFO"]).await?;
            info.contains("cluster_state:ok").then_some(())
        })
        .await?;
    }
    Some(Layout {
        world: world.clone(),
        ids: Arc::new(Mutex::new(ids)),
        joining: Arc::default(),
        shards: plan.shards,
        data_nodes: plan.data_nodes,
    })
}

/// Waits until a durable server has formed automatically and all its nodes serve clients.
pub async fn form_server(world: &World, clients: &Clients) -> Option<Layout> {
    let plan = &world.plan;
    let layout = Layout {
        world: world.clone(),
        ids: Arc::default(),
        joining: Arc::default(),
        shards: plan.shards,
        data_nodes: plan.data_nodes,
    };
    until(world, "the durable server to be complete", async || {
        let leader = leader(clients, &layout).await?;
        let asked = ["INFO", "durability"];
        let info = clients.tell(layout.addr(leader), &asked).await?;
        let voters = field(&info, "durability_voters")?;
        (voters == plan.nodes().to_string()).then_some(())
    })
    .await?;
    for machine in 0..plan.nodes() {
        until(world, "every node to answer clients", async || {
            let said = clients.tell(layout.addr(machine), &["EXISTS", "k"]).await?;
            (said == "0").then_some(())
        })
        .await?;
    }
    Some(layout)
}

/// Waits until every shard has all its voters.
async fn voting(world: &World, clients: &Clients, primaries: &[SocketAddr]) -> Option<()> {
    let plan = &world.plan;
    let voters = format!(
        "durability_voters:{}",
        plan.data_nodes + usize::from(plan.witness)
    );
    for addr in primaries {
        until(world, "every shard to have its voters", async || {
            let info = clients.tell(*addr, &["INFO", "durability"]).await?;
            info.lines().any(|l| l.trim_end() == voters).then_some(())
        })
        .await?;
    }
    Some(())
}

/// Waits until every replica has synchronized with its primary.
async fn linked(world: &World, clients: &Clients, replicas: &[SocketAddr]) -> Option<()> {
    for addr in replicas {
        until(
            world,
            "every replica to have its primary's data",
            async || {
                let info = clients.tell(*addr, &["INFO", "replication"]).await?;
                info.contains("master_link_status:up").then_some(())
            },
        )
        .await?;
    }
    Some(())
}

/// Waits until all primaries have distinct config epochs. A new cluster resolves collisions
/// automatically.
async fn own_epochs(world: &World, clients: &Clients, primaries: &[SocketAddr]) -> Option<()> {
    until(world, "every primary to have its own epoch", async || {
        let mut epochs = BTreeSet::new();
        for addr in primaries {
            let info = clients.tell(*addr, &["CLUSTER", "INFO"]).await?;
            let own = info.lines().find(|l| l.starts_with("cluster_my_epoch:"))?;
            epochs.insert(own.to_string());
        }
        (epochs.len() == primaries.len()).then_some(())
    })
    .await
}

async fn said(world: &World, clients: &Clients, addr: SocketAddr, words: &[&str]) -> Option<()> {
    let mut last = String::new();
    let what = words.join(" ");
    until(world, &what, async || {
        let reply = clients.tell(addr, words).await?;
        // Nothing else assigns slots here, so "already busy" means that an earlier attempt
        // succeeded and its reply was lost.
        if reply == "OK" || reply.ends_with("is already busy") {
            return Some(());
        }
        if reply != last {
            world.note(format_args!("{addr} {what}: {reply}"));
            last.clone_from(&reply);
        }
        None
    })
    .await
}

async fn until<T>(
    world: &World,
    what: &str,
    mut look: impl AsyncFnMut() -> Option<T>,
) -> Option<T> {
    let deadline = world.now_us() + FORMING_US;
    loop {
        if let Some(found) = look().await {
            return Some(found);
        }
        if world.now_us() > deadline {
            world.record.problem(
                world.now_us(),
                format!("the cluster does not form: waited for {what}"),
            );
            return None;
        }
        sleep(Duration::from_millis(100)).await;
    }
}
