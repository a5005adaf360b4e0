//! The planner's driver. Like the one in the `holdfast` tool, it uses only the nodes' client ports.

use super::desired::{Desired, DesiredShard};
use super::{Medium, Run};
use crate::plan::Fault;
use crate::rng::Rng;
use crate::sim::cluster_client::Clients;
use crate::sim::resp::{Conn, argv, text};
use holdfast_planner::plan::preview;
use holdfast_planner::shape::{Balance, ShardShape};
use holdfast_planner::step::Call;
use holdfast_planner::{Cluster, Next, NodeReport, Observation, Probe, Shape, Step, next_step};
use holdfast_raft_log::injected_bugs::injected;
use madsim::task::spawn;
use madsim::time::{sleep, timeout};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The ID of the client that requests reports.
const OBSERVER: usize = 80;
const REPORT_TIMEOUT: Duration = Duration::from_millis(1_300);
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause between two observations while there is nothing to do.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long a step has to take effect before it is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The time after the last fault by which every real shard has a primary, in µs.
const RECOVERY_US: u64 = 20_000_000;

/// Returns when the planner is done. During the fault phase, the driver is repeatedly killed and
/// restarted, and sometimes cannot reach a machine that the other nodes can.
pub async fn run(run: &Run, desired: &Desired, rng: &mut Rng) {
    let name = |machine: &usize| run.addr(*machine).to_string();
    let shard = |it: &DesiredShard| ShardShape {
        nodes: it.nodes.iter().map(name).collect(),
        witnesses: it.witness.iter().map(name).collect(),
        primary: it.primary.as_ref().map(name),
    };
    let shape = Shape {
        shards: desired.shards.iter().map(shard).collect(),
        balance: Balance::Slots,
        may_found: true,
        ..Shape::default()
    };
    while !run.world.chaos_over() {
        let longest_ms = *rng.pick(&[40, 500, 4_000]);
        let lifetime = Duration::from_millis(rng.range(1, longest_ms));
        let unreachable = rng
            .chance(0.2)
            .then(|| run.addr(rng.index(run.world.plan.nodes())));
        if timeout(lifetime, drive(run, &shape, unreachable, rng))
            .await
            .is_ok()
        {
            return;
        }
        run.world.note(format_args!("planner killed"));
    }
    drive(run, &shape, None, rng).await;
}

async fn drive(run: &Run, shape: &Shape, unreachable: Option<SocketAddr>, rng: &mut Rng) {
    let mut last: Option<(Step, Instant)> = None;
    loop {
        let was_founded = run.is_founded.get();
        let cluster = observe(run, shape, unreachable).await;
        empty_orphans(run, &cluster).await;
        let next = match injected("silent_nodes_omitted") {
            true => next_step(&without_silent(shape, &cluster), &cluster),
            false => next_step(shape, &cluster),
        };
        let decision = match &next {
            Next::Do(step) => step.describe(&cluster),
            other => format!("{other:?}"),
        };
        if run.decision.replace(decision.clone()) != decision {
            run.world.note(format_args!("planner: {decision}"));
            super::safety::check_advice(run, &cluster);
            // The tool predicts a plan from whichever state it starts in. That must not panic.
            if last.is_none() {
                preview(shape, &cluster);
            }
        }
        let is_recent = |step: &Step| {
            last.as_ref()
                .is_some_and(|(sent, at)| sent == step && at.elapsed() < RETRY_DELAY)
        };
        if matches!(next, Next::Done | Next::Wait(_)) {
            release_witness(run, shape, &cluster, rng).await;
        }
        if let Next::Refuse(why) = &next {
            reset_stranger(run, &cluster, why).await;
        }
        match next {
            Next::Done if cluster.orphans.is_empty() => {
                // A forgotten data node can rejoin under its old ID, and is no orphan then.
                let names = shape.shards.iter().flat_map(|it| &it.nodes);
                for node in names.filter_map(|it| cluster.find(it)) {
                    run.forgotten.borrow_mut().remove(node.id());
                    run.reset.borrow_mut().remove(node.id());
                }
                return;
            }
            Next::Do(step) if !is_recent(&step) => {
                if was_founded && matches!(step, Step::Found { .. }) {
                    run.problem("the planner founds a second cluster".into());
                }
                execute(run, &step, &cluster, rng).await;
                last = Some((step, Instant::now()));
                sleep(Duration::from_millis(rng.range(1, 150))).await;
            }
            Next::Done | Next::Do(_) | Next::Wait(_) | Next::Refuse(_) => {
                sleep(POLL_INTERVAL).await
            }
        }
    }
}

/// Does what the planner asks of the operator for a node that was forgotten while its shard was
/// removed, and has come back.
async fn empty_orphans(run: &Run, cluster: &Cluster) {
    // If too few of the shard's voters are known to have left, the planner only suspects it.
    let advice = run.decision.borrow().clone();
    let suspect = advice.split_once("If it was removed while ");
    let suspect = suspect.and_then(|(_, rest)| rest.split(' ').next());
    let names = cluster.orphans.iter().map(String::as_str).chain(suspect);
    // If the shape lists such a node again, it looks like the survivor of a lost majority.
    let is_final = run
        .world
        .healed_us()
        .is_some_and(|at| run.world.now_us() > at + RECOVERY_US);
    let survivors = cluster.nodes.values().filter(|node| {
        is_final
            && advice.contains("A majority is lost")
            && cluster.shards_of(node.id()).any(|it| it.primary.is_none())
    });
    // A node whose peers have all been replaced cannot be distinguished from one of another cluster.
    let is_gone = |id: &str| cluster.report(id).is_none() || run.forgotten.borrow().contains(id);
    let strangers = cluster.nodes.values().filter(|node| {
        is_final
            && (advice.contains("must be empty") || advice.contains("different clusters"))
            && advice.contains(&node.name)
            && (node.report.iter().flat_map(|it| &it.peers)).all(|it| is_gone(&it.id))
    });
    let names = names.chain(survivors.chain(strangers).map(|it| it.name.as_str()));
    for machine in names.filter_map(|it| run.machine_at(it.parse().ok()?)) {
        let id = run.ask(machine, &["CLUSTER", "MYID"]).await;
        // A reset can fail after the shard has removed the node, which then outlives the shard too.
        let is_orphan = cluster.orphans.contains(&run.addr(machine).to_string());
        let was_removed = |id: String| {
            run.forgotten.borrow().contains(&id) || is_orphan && run.reset.borrow().contains(&id)
        };
        if id.is_ok_and(was_removed) {
            let world = run.world.clone();
            world.note(format_args!("the operator empties n{machine}"));
            // A task of its own, so that killing the driver does not leave the machine down.
            let _ = spawn(async move { world.bounce(machine, true, Medium::Empty, 0).await }).await;
        }
    }
}

/// Resets a refused node that knows other nodes only because an unfinished shape introduced them.
async fn reset_stranger(run: &Run, cluster: &Cluster, refusal: &str) {
    if refusal.ends_with("belong to different clusters")
        && let Some(node) = refusal.split(' ').next().and_then(|it| cluster.find(it))
        && let Some(report) = &node.report
        && report
            .peers
            .iter()
            .chain([&report.me])
            .all(|it| it.slots.is_empty())
        && let Some(machine) = node.name.parse().ok().and_then(|it| run.machine_at(it))
        && run.abandoned.borrow().contains(&machine)
    {
        let _ = run.ask(machine, &["CLUSTER", "RESET", "HARD"]).await;
    }
}

/// Confirms that a forgotten witness may delete the log of a shard that was removed without it. The
/// planner cannot tell that log from the last copy of a lost shard.
async fn release_witness(run: &Run, shape: &Shape, cluster: &Cluster, rng: &mut Rng) {
    let forced = Shape {
        force: true,
        ..shape.clone()
    };
    if let Next::Do(step) = next_step(&forced, cluster)
        && matches!(&step, Step::Leave { witness, shard }
            if cluster.shard(shard).is_none() && run.forgotten.borrow().contains(witness))
    {
        execute(run, &step, cluster, rng).await;
    }
}

/// The injected bug: treats the nodes that do not answer as if the shape did not list them.
fn without_silent(shape: &Shape, cluster: &Cluster) -> Shape {
    let mut shape = shape.clone();
    for shard in &mut shape.shards {
        shard.nodes.retain(|it| !cluster.errors.contains_key(it));
        shard
            .witnesses
            .retain(|it| !cluster.errors.contains_key(it));
    }
    shape
}

async fn observe(run: &Run, shape: &Shape, unreachable: Option<SocketAddr>) -> Cluster {
    let mut round = Observation::new(shape.addresses(), false);
    loop {
        let start = |address: String| {
            let to = address.parse().expect("simulated nodes have IP addresses");
            (
                address,
                spawn(probe(run.clients.clone(), to, unreachable != Some(to))),
            )
        };
        let queries: Vec<_> = round.pending().into_iter().map(start).collect();
        if queries.is_empty() {
            return Cluster::new(&round);
        }
        for (address, query) in queries {
            round
                .probes
                .insert(address, query.await.expect("queries are not aborted"));
        }
    }
}

async fn probe(clients: Clients, to: SocketAddr, is_reachable: bool) -> Probe {
    let request = [argv(&["HOLDFAST", "REPORT"])];
    let report = match is_reachable {
        true => match timeout(REPORT_TIMEOUT, clients.send(OBSERVER, to, &request)).await {
            Ok(Ok(replies)) => NodeReport::decode(text(&replies[0]).as_bytes()),
            _ => Err("no reply".into()),
        },
        false => Err("no route".into()),
    };
    let ip = to.ip().to_string();
    Probe { ip, report }
}

async fn execute(run: &Run, step: &Step, cluster: &Cluster, rng: &mut Rng) {
    let addr = |id: &str| cluster.nodes[id].name.parse::<SocketAddr>().ok();
    if let Step::Forget { node, .. } = step {
        run.forgotten.borrow_mut().insert(node.clone());
    }
    if let Step::Reset { node } = step {
        run.reset.borrow_mut().insert(node.clone());
    }
    if let Some(listener) = run.on_step.take() {
        let _ = listener.send(step.clone());
    }
    let calls = step.calls(cluster);
    // Most steps take milliseconds, so the plan's faults rarely hit one.
    if !run.world.chaos_over() && rng.chance(0.12) {
        let Call { node, argv } = rng.pick(&calls);
        let mut involved = vec![node];
        involved.extend(argv.iter().filter(|it| cluster.nodes.contains_key(*it)));
        involved.extend(cluster.shards_of(node).filter_map(|it| it.primary.as_ref()));
        let victim = addr(involved[rng.index(involved.len())]);
        if let Some(node) = victim.and_then(|it| run.machine_at(it)) {
            strike(run, node, rng);
        }
    }
    for call in calls {
        let to = addr(&call.node).expect("steps are sent only to nodes that answer");
        let reply = send(run, to, &call)
            .await
            .unwrap_or_else(|| "no reply".into());
        if reply != "OK" {
            run.world
                .note(format_args!("{to} {:.80}: {reply}", call.argv.join(" ")));
        }
    }
}

fn strike(run: &Run, node: usize, rng: &mut Rng) {
    let us = rng.range(50, 3_000) * 1000;
    let after_us = rng.range(0, 10_000) << rng.below(4);
    let (changes, down_us) = (rng.below(40), us);
    let fault = match rng.below(4) {
        0 => Fault::Crash { node, down_us },
        1 => Fault::CrashAtDisk {
            node,
            changes,
            down_us,
        },
        2 => Fault::Pause { node, us },
        _ => Fault::Isolate { node, us },
    };
    run.world.suffer_later(after_us, fault);
}

/// Sends a command, unless another node has taken the address.
async fn send(run: &Run, to: SocketAddr, call: &Call) -> Option<String> {
    let mut conn = Conn::open(&run.world, to, REPORT_TIMEOUT).await.ok()?;
    let mut query = async |words| Some(text(&conn.call(&[words], REPLY_TIMEOUT).await.ok()?[0]));
    query(argv(&["CLUSTER", "MYID"]))
        .await
        .filter(|id| *id == call.node)?;
    query(call.argv.clone()).await
}
