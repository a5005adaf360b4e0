//! Administrators and monitoring tools, which send random commands to any node or proxy.
//!
//! During the faults, they send only commands that leave all guarantees intact. After a run's
//! checks, they send any. No process may crash, replies must be well-formed, and the invariants
//! within each shard still apply. The content of a reply is not checked.

mod commands;

use super::cluster_client::{PORT, key};
use super::resp::{Conn, argv, text, words};
use super::server_subject::SENTINEL_PORT;
use super::strikes;
use super::world::World;
use crate::plan::{Fault, Subject};
use crate::rng::Rng;
use commands::{CLUSTER, DISRUPTIVE, HARMLESS, SENTINEL, SETTINGS};
use holdfast_engine::key_slot;
use holdfast_resp::reply::{InvalidReply, Reply};
use madsim::task::{spawn, spawn_local};
use madsim::time::{sleep, timeout};
use std::net::SocketAddr;
use std::time::Duration;

const CLIENT: usize = 72;
const TIMEOUT: Duration = Duration::from_millis(300);
/// The number of pipelines after a run's checks.
const DISRUPTIONS: usize = 120;

/// In half of the runs, sends commands throughout the fault phase.
pub fn start(world: &World, root: &Rng) {
    let (world, mut rng) = (world.clone(), root.derive("admin", 0));
    if rng.chance(0.5) {
        return;
    }
    let mut tables = vec![HARMLESS, HARMLESS];
    if world.plan.is_server() {
        tables.push(SENTINEL);
    }
    if matches!(world.plan.subject, Subject::Node | Subject::Server) {
        tables.push(SETTINGS);
    }
    spawn_local(async move {
        while !world.has_begun() {
            sleep(TIMEOUT).await;
        }
        while !world.chaos_over() {
            spawn_local(session(
                world.clone(),
                tables[rng.index(tables.len())],
                Rng::new(rng.u64()),
            ));
            sleep(Duration::from_micros(rng.below(world.plan.chaos_us / 40))).await;
        }
    });
}

/// In half of the runs, sends commands that may lose data or take the system apart.
pub async fn disrupt(world: &World, root: &Rng) {
    let mut rng = root.derive("admin", 1);
    if rng.chance(0.5) || !world.record.problems().is_empty() {
        return;
    }
    world.note(format_args!("the administrator disrupts the system"));
    world.record.begin_disruption();
    let special = if world.plan.is_server() {
        SENTINEL
    } else {
        CLUSTER
    };
    for _ in 0..DISRUPTIONS {
        let table = *rng.pick(&[HARMLESS, DISRUPTIVE, special, special]);
        spawn_local(session(world.clone(), table, Rng::new(rng.u64())));
        if rng.chance(0.02) {
            let node = rng.index(world.plan.nodes());
            spawn(strikes::strike(
                world.clone(),
                node,
                "a command",
                Rng::new(rng.u64()),
            ));
        }
        sleep(Duration::from_millis(rng.below(50))).await;
    }
    if let Some(node) = world.plan.proxy() {
        world.suffer(Fault::Terminate { node, down_us: 0 }).await;
    }
    sleep(Duration::from_secs(1)).await;
}

/// Sends one line of `table` over a new connection, and reads replies for a while.
async fn session(world: World, table: &'static str, mut rng: Rng) -> Option<()> {
    let proxy = world
        .plan
        .proxy()
        .filter(|_| [HARMLESS, DISRUPTIVE].contains(&table) && rng.chance(0.5));
    let machine = proxy.unwrap_or(rng.index(world.plan.nodes()));
    let port = if table == SENTINEL {
        SENTINEL_PORT
    } else {
        PORT
    };
    let addr = SocketAddr::new(world.machine(machine).ip(), port);
    let mut conn = Conn::open(&world, addr, TIMEOUT).await.ok()?;
    let line = *rng.pick(&Vec::from_iter(table.lines()));
    if world.plan.subject == Subject::Forwarding && line.contains("FAILOVER") {
        return None;
    }
    let line = fill(&world, addr, &mut conn, line, &mut rng).await?;
    let mut commands = Vec::new();
    for command in line.split("; ") {
        let mut words = Vec::from_iter(
            command
                .split(' ')
                .map(|it| *rng.pick(&Vec::from_iter(it.split('|')))),
        );
        if [CLUSTER, SENTINEL].contains(&table) && rng.chance(0.1) {
            let at = rng.index(words.len());
            words[at] = *rng.pick(&["", "x", "-1", "99999"]);
        }
        words.retain(|it| !it.is_empty());
        commands.push(words);
    }
    world.note_of(CLIENT, format_args!("sends {commands:?} to n{machine}"));
    conn.send(&commands).await.ok()?;
    let read = async {
        loop {
            match conn.reply().await {
                Ok(error @ Reply::Error(_)) => {
                    world.note_of(CLIENT, format_args!("gets {:.160}", text(&error)))
                }
                Ok(_) => {}
                Err(error) => return error,
            }
        }
    };
    let error = timeout(Duration::from_millis(*rng.pick(&[5, 300, 1_500])), read)
        .await
        .ok()?;
    if error.get_ref()?.is::<InvalidReply>() {
        world.problem(format!("n{machine} answers {commands:?} with {error}"));
    }
    Some(())
}

/// Replaces the variables of a line.
async fn fill(
    world: &World,
    addr: SocketAddr,
    conn: &mut Conn,
    line: &str,
    rng: &mut Rng,
) -> Option<String> {
    let mut line = line.to_owned();
    if line.contains("$node") || line.contains("$me") {
        let nodes = text(
            &conn
                .call(&[argv(&["CLUSTER", "NODES"])], TIMEOUT)
                .await
                .ok()?[0],
        );
        let me = nodes.lines().find(|it| it.contains("myself"))?;
        let role = *rng.pick(&["master", ""]);
        let nodes = Vec::from_iter(nodes.lines().filter(|it| it.contains(role)));
        let node = nodes.get(rng.index(nodes.len()))?;
        line = line
            .replace("$node", node.get(..40)?)
            .replace("$me", me.get(..40)?);
    }
    if line.contains("$held") {
        let held = conn
            .call(&[argv(&["CLUSTER", "GETHELDSLOTS"])], TIMEOUT)
            .await
            .ok()?;
        let words = words(&held[0]).into_iter();
        line = line.replace(
            "$held",
            &words
                .skip_while(|it| it != "name")
                .nth(1)
                .unwrap_or("none".into()),
        );
    }
    if line.contains("$blocked") {
        let mut other = Conn::open(world, addr, TIMEOUT).await.ok()?;
        let pop = [
            argv(&["CLIENT", "SETNAME", "blocked"]),
            argv(&["BRPOPLPUSH", "empty", "empty", "0"]),
        ];
        spawn_local(async move { other.call(&pop, TIMEOUT).await });
        sleep(Duration::from_millis(rng.below(20))).await;
        let list = text(
            &conn
                .call(&[argv(&["CLIENT", "LIST"])], TIMEOUT)
                .await
                .ok()?[0],
        );
        let client = list.lines().rfind(|it| it.contains(" name=blocked "))?;
        line = line.replace("$blocked", client.split(['=', ' ']).nth(1)?);
    }
    let key = key(rng.below(2) as u32, 0);
    let ip = world.machine(rng.index(world.plan.nodes())).ip();
    Some(
        line.replace("$slot", &key_slot(key.as_bytes()).to_string())
            .replace("$key", &key)
            .replace("$ip", &ip.to_string()),
    )
}
