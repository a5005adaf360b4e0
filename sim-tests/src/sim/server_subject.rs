//! Simulates a durable server: a single shard whose nodes share one `durable-nodes` list. Clients
//! treat it as one standalone server, whichever node they connect to.

mod clients;
mod jobs;

use super::cluster_client::Clients as Operators;
use super::formation::{self, Layout};
use super::operator::{field, leader};
use super::resp::{argv, text};
use super::search::{Access, Search};
use super::world::World;
use super::{afterwards, expiries, memory, unchecked, upgrades, users, workload};
use crate::plan::Fault;
use crate::rng::Rng;
pub use clients::{Clients, SENTINEL_PORT};
use holdfast_resp::reply::Reply;
use jobs::Jobs;
use madsim::task::{spawn, spawn_local};

/// Number of objects, whose keys are spread over several databases.
const OBJECTS: u32 = 12;

/// Runs the [`Subject::Server`](crate::plan::Subject::Server) scenario.
pub async fn play(world: World, operators: Operators, root: Rng) {
    let Some(layout) = formation::form_server(&world, &operators).await else {
        return;
    };

    let clients = Clients::new(world.clone(), root.derive("clients of a server", 0));
    clients.label_databases().await;
    users::prepare(&world, &operators, &layout).await;
    world.begin();
    let mut running = memory::start(&world, &operators, &root);
    for c in workload::clients(&world) {
        let rng = root.derive("client", c as u64);
        let client = workload::client(world.clone(), clients.clone(), c, OBJECTS, rng);
        running.push(spawn(client));
    }
    let jobs = Jobs::new(world.clone(), clients.clone());
    running.extend(jobs.start(&root));
    let search = Search::new(world.clone(), Access::Server(clients.clone()));
    running.extend(search.start(&root));
    let rng = root.derive("upgrades", 0);
    running.push(spawn_local(users::during(
        upgrades::run(world.clone(), operators.clone(), layout.clone(), rng),
        world.clone(),
        operators.clone(),
        layout.clone(),
        root.derive("users", 0),
    )));
    let rng = root.derive("expiries", 0);
    running.push(spawn(expiries::client(
        world.clone(),
        operators.clone(),
        rng,
    )));
    for n in 0..world.plan.unchecked {
        let rng = root.derive("unchecked", n as u64);
        let client = unchecked::client(world.clone(), operators.clone(), n, rng);
        running.push(spawn(client));
    }
    world
        .play(async |fault| operate(&world, &operators, &layout, fault).await)
        .await;
    for task in running {
        // A panicking task aborts the run anyway.
        let _ = task.await;
    }
    let rng = root.derive("finish", 0);
    workload::finish(world.clone(), clients.clone(), OBJECTS, rng).await;
    jobs.judge().await;
    search.finish().await;
    afterwards::check(&world, &operators, &layout).await;
}

/// Applies a fault or operator action that targets the current primary.
pub async fn operate(world: &World, operators: &Operators, layout: &Layout, fault: Fault) {
    let Some(node) = leader(operators, layout).await else {
        return;
    };
    match fault {
        Fault::Failover { .. } => {
            let said = operators.tell(layout.addr(node), &["FAILOVER"]).await;
            world.note(format_args!("failover at n{node}: {said:?}"));
        }
        Fault::IsolateLeader { us, .. } => world.suffer_later(0, Fault::Isolate { node, us }),
        Fault::CrashLeader { which, down_us } => {
            let fault = match which % 2 {
                0 => Fault::Crash { node, down_us },
                _ => Fault::Kill { node, down_us },
            };
            world.suffer_later(0, fault);
        }
        _ => {}
    }
}

/// Checks that the server has all its voters and that all nodes report the same primary, including
/// on `sentinel-port`.
pub async fn agree(world: &World, operators: &Operators, layout: &Layout, wrong: &mut Vec<String>) {
    let Some(primary) = leader(operators, layout).await else {
        wrong.push("no node is the primary".into());
        return;
    };
    let at = layout.addr(primary);
    let info = operators.tell(at, &["INFO", "durability"]).await;
    let info = info.unwrap_or_default();
    let nodes = world.plan.nodes().to_string();
    for name in ["durability_voters", "durability_voters_reachable"] {
        let value = field(&info, name);
        if value != Some(&nodes) {
            wrong.push(format!("{name} is {value:?} at n{primary}"));
        }
    }
    let place = [at.ip().to_string(), at.port().to_string()];
    let ask = argv(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"]);
    for machine in 0..world.plan.nodes() {
        let mut addr = layout.addr(machine);
        let info = operators.tell(addr, &["INFO", "replication"]).await;
        let info = info.unwrap_or_default();
        let is_named = match machine == primary {
            true => field(&info, "role") == Some("master"),
            false => field(&info, "master_host") == Some(&place[0]),
        };
        if !is_named {
            wrong.push(format!("n{machine} does not name n{primary}: {info:.200}"));
        }
        addr.set_port(SENTINEL_PORT);
        let told = operators
            .send(usize::MAX, addr, std::slice::from_ref(&ask))
            .await;
        let named = match told.as_deref() {
            Ok([Reply::Array(items)]) => items.iter().map(text).collect(),
            _ => Vec::new(),
        };
        if named != place {
            wrong.push(format!("n{machine} tells clients of Sentinel {named:?}"));
        }
    }
}
