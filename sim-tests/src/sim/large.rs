//! A large cluster of complete nodes in three zones. It forms, moves the role that orders users, and
//! loses the zone of that shard's primary.
//!
//! Shard `s` has the data nodes `2 * s` and `2 * s + 1`. One witness per zone follows them, and node
//! `n` is in zone `n % ZONES`. Each pair of nodes has two links, which determine the memory.

use super::cluster_client::PORT;
use super::resp::{Conn, text};
use super::world::Machine;
use super::{boot, node_subject};
use crate::disk::SimDisk;
use crate::record::Recorder;
use crate::rng::Rng;
use crate::watchdog::cpu_time;
use holdfast_ids::SLOTS;
use holdfast_shard::entry::Level;
use madsim::runtime::{Handle, Runtime};
use madsim::task::spawn_local;
use madsim::time::sleep;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

const ZONES: usize = 3;
/// The simulated time that each step may take.
const STEP_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn ip(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, (node / 250) as u8, (node % 250) as u8 + 1)
}

fn split(line: &str) -> Vec<String> {
    line.split(' ').map(String::from).collect()
}

fn start(node: usize, is_witness: bool, seed: u64) {
    let arguments = split(&format!(
        "--port {PORT} --bind {} --dir /data --protected-mode no --cluster-enabled yes \
         --durability quorum --raft-segment-bytes 32768 --hash-seed {seed} \
         --availability-zone z{} --witness {}",
        ip(node),
        node % ZONES,
        if is_witness { "yes" } else { "no" }
    ));
    let disk = SimDisk::new(Rng::new(seed).derive("disk", node as u64));
    let machine = Machine::new(node, ip(node), disk, 0, Level::NEWEST, Recorder::new());
    let process = move || {
        let (machine, arguments) = (machine.clone(), arguments.clone());
        async move {
            let ended = boot::run(&machine, &arguments, Duration::ZERO, |_| {
                std::future::pending()
            });
            panic!("n{node} stops: {:?}", ended.await);
        }
    };
    Handle::current()
        .create_node()
        .name(format!("n{node}"))
        .ip(ip(node).into())
        .init(process)
        .build();
}

/// Repeats a command until it succeeds with a reply that contains `expected`, and returns that.
async fn until(node: usize, command: String, expected: String) -> String {
    let began = Instant::now();
    loop {
        let call = async {
            let mut conn = Conn::anonymous((ip(node), PORT).into(), STEP_LIMIT).await?;
            conn.call(&[split(&command)], STEP_LIMIT).await
        };
        match call.await.map(|it| text(&it[0])) {
            Ok(reply) if !reply.starts_with('-') && reply.contains(&expected) => return reply,
            reply => assert!(began.elapsed() < STEP_LIMIT, "n{node} {command}: {reply:?}"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs [`until`] concurrently for pairs of a node and a command.
async fn step(
    what: &str,
    calls: impl IntoIterator<Item = (usize, String)>,
    expected: &str,
) -> Vec<String> {
    let (began, mut replies) = (Instant::now(), Vec::new());
    let call = |(node, command)| spawn_local(until(node, command, expected.into()));
    for task in Vec::from_iter(calls.into_iter().map(call)) {
        replies.push(task.await.expect("a panic ends the run"));
    }
    println!(
        "{what}: simulated {:.1?}, total cpu {:.1?}",
        began.elapsed(),
        cpu_time()
    );
    replies
}

fn at(nodes: &[usize], command: &str) -> Vec<(usize, String)> {
    nodes.iter().map(|node| (*node, command.into())).collect()
}

/// Returns the IDs of the nodes.
async fn form(shards: usize, all: &[usize]) -> Vec<String> {
    let ids = step("start", at(all, "CLUSTER MYID"), "").await;
    let first = |shard| shard * usize::from(SLOTS) / shards;
    let assign = |s| {
        (
            2 * s,
            format!("CLUSTER ADDSLOTSRANGE {} {}", first(s), first(s + 1) - 1),
        )
    };
    step("assign slots", (0..shards).map(assign), "OK").await;
    let meet = |node: &usize| (0, format!("CLUSTER MEET {} {PORT}", ip(*node)));
    step("introduce", all[1..].iter().map(meet), "OK").await;
    let known = format!("cluster_known_nodes:{}\r", all.len());
    step("meet", at(all, "CLUSTER INFO"), &known).await;
    let join = |s: usize| {
        let witness = all[2 * shards..]
            .iter()
            .find(|it| *it % ZONES == (2 * s + 2) % ZONES);
        let members = [2 * s + 1, *witness.expect("one per zone")];
        at(&members, &format!("CLUSTER REPLICATE {}", ids[2 * s]))
    };
    step("join", (0..shards).flat_map(join), "OK").await;
    step(
        "vote",
        at(&all[..2 * shards], "INFO durability"),
        "durability_voters:3",
    )
    .await;
    ids
}

/// Checks that the cluster serves all slots, and that concurrent changes of a user reach all `nodes`.
async fn check(nodes: &[usize], round: &str) {
    step("serve", at(nodes, "CLUSTER INFO"), "cluster_state:ok").await;
    let authors = [nodes[0], nodes[nodes.len() / 2], nodes[nodes.len() - 1]];
    let grants = authors.map(|it| (it, format!("ACL SETUSER app +mget ~{round}{it}")));
    step("change a user", grants, "OK").await;
    let keys = authors.map(|it| format!("{round}{it}")).join(" ");
    step(
        "spread",
        at(nodes, &format!("ACL DRYRUN app MGET {keys}")),
        "OK",
    )
    .await;
}

async fn play(shards: usize) {
    let all = Vec::from_iter(0..2 * shards + ZONES);
    let ids = form(shards, &all).await;
    step("convert", at(&[0], "HOLDFAST FINALIZE"), "OK").await;
    check(&all, "formed").await;

    let successor = 2;
    let migrate = format!(
        "CLUSTER MIGRATESLOTS SLOTSRANGE 0 0 NODE {}",
        ids[successor]
    );
    step("move slot 0", at(&[0], &migrate), "OK").await;
    step("take over", at(&[0], "HOLDFAST REPORT"), "\"epoch\":2").await;

    let (lost, live): (Vec<usize>, Vec<usize>) =
        all.iter().partition(|it| *it % ZONES == successor);
    for node in &lost {
        Handle::current().kill(format!("n{node}"));
    }
    let partners = Vec::from_iter(lost.iter().filter(|it| **it < 2 * shards).map(|it| it ^ 1));
    step(
        "fail over",
        at(&partners, "INFO replication"),
        "role:master",
    )
    .await;
    let failed = format!("cluster_nodes_fail:{}\r", lost.len());
    step("detect the loss", at(&live, "CLUSTER INFO"), &failed).await;
    check(&live, "survived").await;
    step(
        "keep the user",
        at(&live, "ACL DRYRUN app MGET formed0"),
        "OK",
    )
    .await;
}

/// Runs the scenario with at least two shards.
///
/// # Panics
/// Panics if a node stops, or a step does not complete.
pub fn run(shards: usize, seed: u64) {
    let runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
    runtime.block_on(async move {
        (0..2 * shards + ZONES).for_each(|node| start(node, node >= 2 * shards, seed));
        node_subject::apart(move || play(shards)).await;
    });
}
