//! A client that tests expiry: it writes each key once with a TTL and then reads it repeatedly.

use super::cluster_client::Clients;
use super::resp::{NoReply, argv};
use super::world::{SUCCESSORS, World};
use crate::check::oracle::{self, Expiring};
use crate::rng::Rng;
use holdfast_resp::reply::Reply;
use madsim::time::sleep;
use std::time::Duration;

/// Maximum clock difference between two nodes in µs: the plan's skew plus a few jumps.
pub const SKEW_US: u64 = 1_500_000;

/// How early a key may expire if only one voter has a wrong clock, in µs.
const EARLY_MAX_US: u64 = 1_000_000;

const TTL_MAX_MS: u64 = 4_000;

/// Number of objects (groups of test keys that share a slot) that also get expiring keys. These are
/// the objects numbered from 0.
pub const OBJECTS: u32 = 6;

/// This client's ID in the history.
pub const CLIENT: usize = 90;

/// Writes and reads expiring keys until the fault phase ends.
pub async fn client(world: World, clients: Clients, mut rng: Rng) {
    // While two restarted voters disagree, TTLs are extended by the difference.
    let errors_us = match world.plan.wrong_clock_ms {
        Some(max_ms) => (EARLY_MAX_US, SKEW_US + 2_000 * max_ms),
        // A key may be evicted at any time, but must not return.
        None if world.plan.eviction.is_some() => (TTL_MAX_MS * 1000, SKEW_US),
        None => (SKEW_US, SKEW_US),
    };
    let mut n = 0;
    while !world.chaos_over() {
        n += 1;
        let object = world.present(rng.below(u64::from(OBJECTS)) as u32).await;
        let key = format!("{{o{}}}:e{n}", object % SUCCESSORS);
        let ttl_ms = rng.range(200, TTL_MAX_MS);
        let call_us = world.now_us();
        let words = argv(&["SET", &key, "1", "PX", &ttl_ms.to_string()]);
        let set = routed(&clients, &mut rng, &words, (false, false)).await;
        let ret_us = matches!(&set, Some(reply) if reply.is_ok()).then(|| world.now_us());
        world.note_of(
            CLIENT,
            format_args!("expiring {key} PX {ttl_ms}: {}", ret_us.is_some()),
        );
        let w = Expiring {
            call_us,
            ret_us,
            ttl_us: ttl_ms * 1000,
        };
        let mut gone = false;
        for _ in 0..rng.range(2, 8) {
            sleep(Duration::from_millis(rng.range(50, 1_500))).await;
            let asked = world.now_us();
            let at_replica = world.plan.reads_at_replicas() && rng.chance(0.5);
            let reply = routed(
                &clients,
                &mut rng,
                &argv(&["GET", &key]),
                (true, at_replica),
            )
            .await;
            if world.is_past(object) {
                break;
            }
            let Some(reply) = reply else {
                continue;
            };
            let present = match reply {
                Reply::Null => false,
                Reply::Bulk(_) => true,
                _ => continue,
            };
            world.note_of(CLIENT, format_args!("look {key}: {present}"));
            let judged = oracle::expiry(&w, asked, world.now_us(), present, errors_us);
            let returned = present && gone && ret_us.is_some();
            gone |= !present;
            if let Err(broken) = judged {
                world
                    .record
                    .problem(world.now_us(), format!("{key}: {broken}"));
            }
            if returned {
                world
                    .record
                    .problem(world.now_us(), format!("{key} was gone and came back"));
            }
        }
    }
}

/// Sends a command, following a limited number of redirections. A write is retried only if it was
/// definitely not executed.
async fn routed(
    clients: &Clients,
    rng: &mut Rng,
    words: &[String],
    (read, at_replica): (bool, bool),
) -> Option<Reply> {
    let mut to = clients.any();
    let mode = if at_replica { "READONLY" } else { "READWRITE" };
    for _ in 0..20 {
        let commands = [argv(&[mode]), words.to_vec()];
        match clients.send(CLIENT, to, &commands).await {
            Ok(mut replies) => match replies.pop()? {
                Reply::Error(e) => {
                    let e = String::from_utf8_lossy(&e).into_owned();
                    if e.starts_with("UNCERTAIN") {
                        return None;
                    }
                    to = match e
                        .strip_prefix("MOVED ")
                        .and_then(|m| m.split(' ').nth(1))
                        .and_then(|a| a.parse().ok())
                    {
                        Some(to) => to,
                        None => clients.any(),
                    };
                }
                reply => return Some(reply),
            },
            Err(NoReply::Sent) if !read => return None,
            Err(_) => to = clients.any(),
        }
        sleep(Duration::from_millis(rng.range(5, 60))).await;
    }
    None
}
