//! Checks that the replicas of each shard are identical, and reports the keys that differ.

use super::cluster_client::Clients;
use super::formation::Layout;
use super::resp::{argv, text};
use super::world::World;
use crate::plan::Subject;
use holdfast_executor::executor::Executor;
use holdfast_fixtures::held::{Held, held};
use holdfast_resp::reply::Reply;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::SocketAddr;

/// Maximum number of differing keys to report.
const KEYS_NAMED: usize = 4;
/// Maximum number of keys examined per slot.
const KEYS_OF_SLOT: &str = "1000";
/// Maximum number of commands per pipeline.
const COMMANDS_AT_ONCE: usize = 2048;
/// Maximum number of characters shown of a value or element list.
const VALUE_SHOWN: usize = 60;
/// Maximum number of characters shown of an `INFO` field.
const REASON_SHOWN: usize = 240;
/// The ID of the inspecting client, whose connections use `READONLY`.
const READER: usize = usize::MAX - 1;

/// A replica's machine index and the digest of each of its keys.
type Copy = (usize, BTreeMap<String, String>);

/// Adds a line to `wrong` for each shard whose data nodes have different digests. With `explain`,
/// the line includes each node's log progress and the differing keys.
pub async fn check(
    world: &World,
    clients: &Clients,
    layout: &Layout,
    explain: bool,
    wrong: &mut Vec<String>,
) {
    for shard in 0..world.plan.shards {
        let machines: Vec<usize> = layout
            .data_nodes(shard)
            .filter(|machine| !world.is_lost(*machine))
            .collect();
        let mut digests = BTreeSet::new();
        for machine in &machines {
            match clients
                .tell(layout.addr(*machine), &["DEBUG", "DIGEST"])
                .await
            {
                Some(error) if error.starts_with('-') => {
                    digests.insert(format!("n{machine} {error}"))
                }
                Some(digest) => digests.insert(digest),
                None => digests.insert(format!("n{machine} does not answer")),
            };
        }
        if digests.len() == 1 {
            wrong.extend(beside_digests(world, &machines).await);
            continue;
        }
        if has_two_leaders(world, clients, layout, &machines).await {
            continue;
        }
        let mut line = format!("shard {shard} has copies that differ: {digests:?}");
        if explain {
            for what in differences(clients, layout, &machines).await {
                // Writing to a `String` cannot fail.
                let _ = write!(line, "; {what}");
            }
        }
        wrong.push(line);
    }
}

/// Compares the data that `DEBUG DIGEST` does not cover: consumer groups, hash field expiries and
/// functions. Skipped unless the run has clients that send arbitrary commands, since only they
/// create such data.
async fn beside_digests(world: &World, machines: &[usize]) -> Option<String> {
    if world.plan.unchecked == 0 {
        return None;
    }
    let mut first: Option<(usize, BTreeMap<String, Option<Held>>)> = None;
    for machine in machines {
        let Some(all) = world.machine(*machine).look(all_held).await? else {
            return Some(format!("n{machine} cannot read a cold value"));
        };
        let Some((other, known)) = &first else {
            first = Some((*machine, all));
            continue;
        };
        let names = known.keys().chain(all.keys());
        let mut differing = names.filter(|name| known.get(*name) != all.get(*name));
        if let Some(name) = differing.next() {
            let (ours, theirs) = (all.get(name), known.get(name));
            let both = format!("n{machine} {ours:?} n{other} {theirs:?}");
            return Some(format!(
                "copies have one digest, but {name} differs: {both}"
            ));
        }
    }
    None
}

/// Returns all of a node's data: keys with their values, and the texts of definitions. Returns
/// `None` if a read fails.
fn all_held(executor: &mut Executor) -> Option<BTreeMap<String, Option<Held>>> {
    let engine = &mut executor.core.engine;
    let keys =
        Vec::from_iter((0..16384).flat_map(|slot| engine.all_slot_keys(0, slot, usize::MAX)));
    for key in &keys {
        engine.load_cold(0, key).ok()?;
    }
    let definitions = engine.catalog.iter();
    let definitions = definitions.map(|(_, text)| (text.escape_ascii().to_string(), None));
    let values = keys
        .iter()
        .map(|key| (key.escape_ascii().to_string(), Some(held(engine, 0, key))));
    Some(definitions.chain(values).collect())
}

/// Returns whether the digests differ only because the shard has split into two primaries, each
/// consistent with its own replicas.
///
/// Under `durability async`, this split is legitimate. A primary may receive a migrated slot just
/// as a replica takes over all its other slots. As in Valkey, it then remains the primary of that
/// one slot, whose keys no other node has.
async fn has_two_leaders(
    world: &World,
    clients: &Clients,
    layout: &Layout,
    machines: &[usize],
) -> bool {
    if world.plan.subject != Subject::Plain {
        return false;
    }
    let mut leaders = BTreeSet::new();
    let mut copies: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for machine in machines {
        let addr = layout.addr(*machine);
        let nodes = clients.tell(addr, &["CLUSTER", "NODES"]).await;
        let digest = clients.tell(addr, &["DEBUG", "DIGEST"]).await;
        let (Some(nodes), Some(digest)) = (nodes, digest) else {
            return false;
        };
        let own = nodes.lines().find(|line| line.contains("myself"));
        let words: Vec<&str> = own.unwrap_or_default().split_whitespace().collect();
        let leader = match words[..] {
            // Fields from the ninth on are slots.
            [id, _, _, "-", _, _, _, _, _, ..] => {
                leaders.insert(id.to_string());
                id
            }
            [_, _, _, leader, ..] if leader != "-" => leader,
            _ => return false,
        };
        copies.entry(leader.to_string()).or_default().insert(digest);
    }
    copies
        .iter()
        .all(|(leader, digests)| leaders.contains(leader) && digests.len() == 1)
}

/// Describes the differences between the replicas on `machines`.
async fn differences(clients: &Clients, layout: &Layout, machines: &[usize]) -> Vec<String> {
    let mut out = Vec::new();
    let mut copies: Vec<Copy> = Vec::new();
    for machine in machines {
        let addr = layout.addr(*machine);
        out.push(format!("n{machine} {}", progress(clients, addr).await));
        if let Some(keys) = keys_of(clients, addr).await {
            copies.push((*machine, keys));
        }
    }
    let names: BTreeSet<&String> = copies.iter().flat_map(|(_, keys)| keys.keys()).collect();
    let differ = |name: &&String| {
        let mut digests = copies.iter().map(|(_, keys)| keys.get(*name));
        let first = digests.next();
        digests.any(|digest| Some(digest) != first)
    };
    let differing: Vec<&String> = names.into_iter().filter(differ).collect();
    for key in differing.iter().take(KEYS_NAMED) {
        let mut line = format!("{key}:");
        for (machine, keys) in &copies {
            let has = match keys.get(*key) {
                Some(_) => describe(clients, layout.addr(*machine), key).await,
                None => "absent".to_string(),
            };
            let _ = write!(line, " n{machine} {has}");
        }
        out.push(line);
    }
    if differing.len() > KEYS_NAMED {
        let more = differing.len() - KEYS_NAMED;
        out.push(format!("{more} more keys differ"));
    }
    out
}

/// Describes a node's log progress.
async fn progress(clients: &Clients, to: SocketAddr) -> String {
    let Some(replies) = ask(clients, to, &[argv(&["INFO", "durability"])]).await else {
        return "does not answer".into();
    };
    let info = replies.first().map(text).unwrap_or_default();
    let wanted = ["log_state", "log_committed", "log_applied", "position"];
    let lines = info
        .lines()
        .filter_map(|l| l.strip_prefix("durability_")?.split_once(':'))
        .filter(|(name, _)| wanted.contains(name));
    let mut out = String::new();
    for (name, value) in lines {
        let value: String = value.chars().take(REASON_SHOWN).collect();
        let _ = write!(out, "{name} {value} ");
    }
    out.trim_end().to_string()
}

/// Sends commands to a node in batches. Returns `None` if a batch fails twice.
async fn ask(clients: &Clients, to: SocketAddr, commands: &[Vec<String>]) -> Option<Vec<Reply>> {
    let mut replies = Vec::new();
    for some in commands.chunks(COMMANDS_AT_ONCE) {
        // Connections can break even without a planned fault, so retry once.
        let answer = match clients.send(READER, to, some).await {
            Ok(answer) => answer,
            Err(_) => clients.send(READER, to, some).await.ok()?,
        };
        replies.extend(answer);
    }
    Some(replies)
}

/// Returns every key on a node, including hidden and expired ones, with the digest of its value.
async fn keys_of(clients: &Clients, to: SocketAddr) -> Option<BTreeMap<String, String>> {
    let every: Vec<_> = (0..16384)
        .map(|slot: u16| {
            let slot = slot.to_string();
            argv(&["CLUSTER", "GETKEYSINSLOT", &slot, KEYS_OF_SLOT])
        })
        .collect();
    let mut keys = Vec::new();
    for reply in ask(clients, to, &every).await? {
        if let Reply::Array(items) = reply {
            keys.extend(items.iter().map(text));
        }
    }
    let each: Vec<_> = keys
        .iter()
        .map(|key| argv(&["DEBUG", "DIGEST-VALUE", key]))
        .collect();
    let digests = ask(clients, to, &each).await?;
    Some(
        keys.into_iter()
            .zip(digests.iter().map(|d| format!("{d:?}")))
            .collect(),
    )
}

/// Describes a key's value and expiry on one node.
async fn describe(clients: &Clients, to: SocketAddr, key: &str) -> String {
    let commands = [
        argv(&["READONLY"]),
        argv(&["PEXPIRETIME", key]),
        argv(&["TYPE", key]),
        argv(&["GET", key]),
        argv(&["LRANGE", key, "-5", "-1"]),
    ];
    let Some(replies) = ask(clients, to, &commands).await else {
        return "does not answer".into();
    };
    let [_, expires, kind, string, list] = replies.as_slice() else {
        return "does not answer".into();
    };
    let value = match kind {
        Reply::Simple(name) if name == b"list" => match list {
            Reply::Array(items) => {
                format!("ends in {:?}", items.iter().map(text).collect::<Vec<_>>())
            }
            other => text(other),
        },
        _ => text(string),
    };
    let value: String = value.chars().take(VALUE_SHOWN).collect();
    match expires {
        Reply::Int(-2) | Reply::Error(_) => {
            format!("has it, expired or not served ({})", text(expires))
        }
        Reply::Int(-1) => value,
        at => format!("{value} until {}", text(at)),
    }
}
