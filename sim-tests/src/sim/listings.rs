//! Checks that a primary lists the current keys of a slot, on which cluster tools rely.
//!
//! For each shard, a client keeps replacing a key with one of a higher number.

use super::afterwards::slots;
use super::cluster_client::Clients;
use super::formation::Layout;
use super::resp::{argv, text};
use super::world::World;
use holdfast_engine::key_slot;
use holdfast_resp::reply::Reply;
use madsim::task::spawn_local;
use madsim::time::sleep;
use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

const CLIENT: usize = 70;
/// A hash tag for each shard, whose slot never migrates.
const TAGS: [&str; 2] = ["{b}", "{a}"];
/// Creates the key with the next number, and returns that number.
const REPLACE: &str = "local n = server.call('incr', KEYS[1]) \
    server.call('set', KEYS[1]..n, 1) server.call('del', KEYS[1]..(n - 1)) return n";

/// Starts one client for each data node. They run until the fault phase ends.
pub fn start(world: &World, clients: &Clients, layout: &Layout) {
    for (shard, tag) in TAGS.into_iter().enumerate() {
        let newest = Rc::new(Cell::new(0));
        for machine in layout.data_nodes(shard) {
            let (world, clients, newest) = (world.clone(), clients.clone(), newest.clone());
            let addr = layout.addr(machine);
            spawn_local(async move {
                while !world.chaos_over() {
                    sleep(Duration::from_millis(200)).await;
                    if let Some(what) = visit(&clients, addr, tag, &newest).await {
                        return world.problem(format!("the primary n{machine} {what}"));
                    }
                }
            });
        }
    }
}

/// Lists and replaces the key, if the node claims its slot. Describes a stale list.
async fn visit(
    clients: &Clients,
    addr: SocketAddr,
    tag: &str,
    newest: &Cell<i64>,
) -> Option<String> {
    let (slot, least) = (key_slot(tag.as_bytes()), newest.get());
    let nodes = argv(&["CLUSTER", "NODES"]);
    let list = argv(&["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), "10"]);
    let replies = clients
        .send(CLIENT, addr, &[nodes.clone(), list, nodes])
        .await
        .ok()?;
    let claims = |nodes| {
        text(nodes)
            .lines()
            .any(|it| it.contains("myself,master") && slots(it).contains(&slot))
    };
    let [before, Reply::Array(keys), after] = &replies[..] else {
        return None;
    };
    if !claims(before) || !claims(after) {
        return None;
    }
    let numbers = keys
        .iter()
        .filter_map(|key| text(key).strip_prefix(tag)?.parse().ok());
    let listed: i64 = numbers.max().unwrap_or(0);
    if listed < least {
        return Some(format!(
            "lists {tag}{listed} after {tag}{least} has replaced it"
        ));
    }
    let replies = clients
        .send(CLIENT, addr, &[argv(&["EVAL", REPLACE, "1", tag])])
        .await
        .ok()?;
    if let [Reply::Int(number)] = replies[..] {
        newest.set(number.max(newest.get()));
    }
    None
}
