//! Migrates clients from an external server to a durable shard, using the same commands as
//! `holdfast migrate`.
//!
//! Clients write to the old server while the shard replicates it and the shard's members and the
//! link suffer faults. Writes are then paused. Once the shard has committed all earlier writes, it
//! stops replicating and the clients switch to it. A single history covers both servers, so the
//! usual checkers detect lost or duplicated writes.

use super::Operator;
use crate::disk::Faults;
use crate::plan::{Fault, SLOW_SYNC_US};
use crate::rng::Rng;
use crate::sim::cluster_client::Clients;
use crate::sim::formation::Layout;
use crate::sim::node_subject::OBJECTS;
use crate::sim::operator::{field, leader};
use crate::sim::world::World;
use crate::sim::{afterwards, workload};
use madsim::task::{spawn, spawn_local};
use madsim::time::{Instant, sleep, sleep_until};
use std::time::Duration;

/// The `CLIENT PAUSE` duration on the old server, in ms. The server is stopped before it elapses.
const PAUSE_MS: &str = "600000";
/// How long the shard's leader is partitioned from the other members before writes are paused on
/// the old server. This is short because the leader can hold only a limited amount of uncommitted
/// data, and then stops replicating.
const UNCOMMITTED: Duration = Duration::from_millis(40);
/// When the operator extends the pause after a takeover of unknown outcome. The shard's own pause
/// lasts 10 seconds.
const UNDECIDED: Duration = Duration::from_secs(7);
/// Number of rapid consecutive checks of the replication offset.
const LOOKS: usize = 20;

/// Runs the [`Subject::Following`](crate::plan::Subject::Following) scenario.
pub async fn play(world: World, clients: Clients, layout: Layout, root: Rng) {
    let it = Operator {
        world: world.clone(),
        clients: clients.clone(),
        layout: layout.clone(),
    };
    clients.use_outside(Some(layout.addr(it.old())));
    world.begin();
    let mut running = Vec::new();
    for c in 0..world.plan.clients {
        let rng = root.derive("client", c as u64);
        let client = workload::client(world.clone(), clients.clone(), c, OBJECTS, rng);
        running.push(spawn(client));
    }
    let moving = spawn_local(it.clone().move_in(root.derive("move in", 0)));
    world
        .play(async |fault| {
            if let Fault::IsolateLeader { us, .. } = fault
                && let Some(node) = leader(&it.clients, &it.layout).await
            {
                world.suffer_later(0, Fault::Isolate { node, us });
            }
        })
        .await;
    for task in running {
        // A panicking task aborts the run anyway.
        let _ = task.await;
    }
    // If the migration did not complete, the problem has already been recorded.
    if matches!(moving.await, Ok(true)) {
        let rng = root.derive("finish", 0);
        workload::finish(world.clone(), clients.clone(), OBJECTS, rng).await;
        afterwards::check(&world, &clients, &layout).await;
    }
}

impl Operator {
    /// Returns the machine index of the old server.
    fn old(&self) -> usize {
        self.world.plan.nodes()
    }

    /// Makes the shard replicate the old server and then replace it. On timeout, records a problem
    /// and returns `false`.
    async fn move_in(self, mut rng: Rng) -> bool {
        // Let the clients write some data first.
        sleep(Duration::from_millis(rng.range(500, 2_500) >> rng.below(5))).await;
        if self.world.plan.takes_over_slots() {
            return self.take_over(rng).await;
        }
        // Some operators stop the writes first, and switch as soon as they can.
        let is_offline = rng.chance(0.4);
        if is_offline {
            self.pause().await;
        }
        let at = self.layout.addr(self.old());
        let (host, port) = (at.ip().to_string(), at.port().to_string());
        let follow = async || self.tell_leader(&["REPLICAOF", &host, &port]).await;
        if !self.complete("the shard follows", follow).await {
            return false;
        }
        let switch_us = self.world.plan.chaos_us * rng.range(50, 75) / 100;
        let left_us = switch_us.saturating_sub(self.world.plan_us());
        let left_us = if is_offline { 0 } else { left_us };
        let ends_in_outage = rng.chance(if is_offline { 0.8 } else { 0.1 });
        sleep(Duration::from_micros(left_us)).await;
        if ends_in_outage {
            // The power fails right after the shard's report, and slow disks leave much unsynced.
            for node in 0..self.old() {
                let faults = Faults {
                    sync_us: SLOW_SYNC_US,
                    ..Faults::default()
                };
                self.world.suffer_later(
                    0,
                    Fault::Disk {
                        node,
                        faults,
                        us: 4_000_000,
                    },
                );
            }
        } else if rng.chance(0.8) {
            self.cut_off_leader(rng.range(3_000, 4_000) * 1000).await;
        }
        let mut end = u64::MAX;
        let pause = async || {
            let paused = self.pause().await;
            end = paused.unwrap_or(end);
            paused.is_some()
        };
        if !self.complete("writes wait", pause).await {
            return false;
        }
        // Poll rapidly, as a script would, to catch a leader that reports the final offset before
        // committing it. Such a leader may soon be replaced by one that lacks the end of the
        // stream, which would lose writes.
        let compare = async || {
            for _ in 0..LOOKS {
                if self.has_copied(end).await {
                    return true;
                }
                sleep(Duration::from_millis(10)).await;
            }
            false
        };
        if !self.complete("the shard has the rest", compare).await {
            return false;
        }
        // The old server is no longer needed, so its failure must not lose any data.
        let has_failed = ends_in_outage || rng.chance(0.7);
        for node in (0..self.old()).filter(|_| ends_in_outage) {
            self.world.suffer_later(
                0,
                Fault::Crash {
                    node,
                    down_us: 100_000,
                },
            );
        }
        if has_failed {
            self.world.halt(&[self.old()]).await;
        }
        let switch = async || self.tell_leader(&["REPLICAOF", "NO", "ONE"]).await;
        if !self.complete("the shard follows nobody", switch).await {
            return false;
        }
        // Stop the old server to prevent stale reads. Its paused writes never execute.
        if !has_failed {
            self.world.halt(&[self.old()]).await;
        }
        self.clients.use_outside(None);
        true
    }

    /// Like [`Operator::move_in`], but the shard itself pauses the old primary and takes its slots.
    async fn take_over(self, mut rng: Rng) -> bool {
        let follow = async || match self.tell(self.old(), &["CLUSTER", "MYID"]).await {
            Some(id) => self.tell_leader(&["CLUSTER", "REPLICATE", &id]).await,
            None => false,
        };
        if !self.complete("the shard follows", follow).await {
            return false;
        }
        sleep(Duration::from_micros(
            rng.below(self.world.plan.chaos_us / 2),
        ))
        .await;
        let mut holding = None;
        let switch = async || {
            if let Some(node) = leader(&self.clients, &self.layout).await {
                if !self.world.chaos_over() && rng.chance(0.3) {
                    let (side, us) = (vec![node, self.old()], rng.range(100, 3_000) * 1000);
                    self.world
                        .suffer_later(rng.below(40_000), Fault::Partition { side, us });
                }
                let sent_at = Instant::now();
                let said = self.say(node, &["CLUSTER", "FAILOVER"]).await;
                if holding.is_none() && (said.is_empty() || said.starts_with("-UNCERTAIN")) {
                    holding = Some(spawn_local(self.clone().hold_pause(sent_at + UNDECIDED)));
                }
            }
            let nodes = self.tell(self.old(), &["CLUSTER", "NODES"]).await;
            let has_lost =
                |line: &str| line.contains("myself") && afterwards::slots(line).is_empty();
            nodes.is_some_and(|it| it.lines().any(has_lost))
        };
        let is_complete = self.complete("the shard has the slots", switch).await;
        if let Some(holding) = holding {
            holding.abort();
            self.say(self.old(), &["CLIENT", "UNPAUSE"]).await;
        }
        self.clients.use_outside(None);
        is_complete
    }

    /// Pauses the old primary's writes from `at` on. As `docs/guarantees.md` says, a shard that
    /// fails during a takeover cannot extend its pause, so `holdfast migrate` does.
    async fn hold_pause(self, at: Instant) {
        sleep_until(at).await;
        while self.pause().await.is_none() {
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Sends a command to the shard's leader. Returns whether it succeeded.
    async fn tell_leader(&self, words: &[&str]) -> bool {
        match leader(&self.clients, &self.layout).await {
            Some(leader) => self.say(leader, words).await.starts_with("OK"),
            None => false,
        }
    }

    /// Partitions the leader from its shard but not from the old server, so that whatever it
    /// replicates from now on stays uncommitted.
    async fn cut_off_leader(&self, us: u64) {
        if let Some(leader) = leader(&self.clients, &self.layout).await {
            let side = vec![leader, self.old()];
            self.world.suffer_later(0, Fault::Partition { side, us });
            sleep(UNCOMMITTED).await;
        }
    }

    /// Pauses writes on the old server and returns its final replication offset.
    async fn pause(&self) -> Option<u64> {
        let words = ["CLIENT", "PAUSE", PAUSE_MS, "WRITE"];
        if self.say(self.old(), &words).await != "OK" {
            return None;
        }
        let info = self.tell(self.old(), &["INFO", "replication"]).await?;
        field(&info, "master_repl_offset")?.parse().ok()
    }

    /// Returns whether the shard's leader reports having replicated the old server up to offset
    /// `end`.
    async fn has_copied(&self, end: u64) -> bool {
        let Some(leader) = leader(&self.clients, &self.layout).await else {
            return false;
        };
        let info = self.tell(leader, &["INFO", "replication"]).await;
        let info = info.unwrap_or_default();
        let offset = field(&info, "slave_repl_offset").map(str::parse::<u64>);
        // A deposed leader reports the new leader as its `master_host`, so check the host too.
        let old = self.layout.addr(self.old()).ip().to_string();
        field(&info, "master_host") == Some(old.as_str())
            && field(&info, "master_link_status") == Some("up")
            && matches!(offset, Some(Ok(offset)) if offset >= end)
    }
}
