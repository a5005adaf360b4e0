//! Simulates an operator who changes shard membership during a run: replacing, resetting,
//! forgetting and relocating members, and restoring old copies of their disks.
//!
//! Changes run one at a time, concurrently with the plan's faults.

use super::afterwards::slots;
use super::cluster_client::{Clients, REPLY_TIMEOUT, key};
use super::formation::Layout;
use super::node_subject::OBJECTS;
use super::resp::{argv, text};
use super::search::Search;
use super::world::{LONGEST_FAULT, Medium, World};
use crate::plan::Change;
use holdfast_engine::key_slot;
use holdfast_resp::reply::Reply;
use madsim::time::sleep;
use std::time::Duration;

mod rebuild;

/// Time limit for a change in µs, measured from healing or from the change's start, whichever is
/// later.
const CHANGE_US: u64 = 90_000_000;
/// Delay between retries of a step.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum time for which two processes started from copies of one directory may both act as the
/// member, in µs.
const DUPLICATE_MEMBER_US: u64 = 5_000_000;
/// How long a member must stay healthy to count as recovered, in µs.
const HEALTHY_US: u64 = 3_000_000;
/// A restarted node that has not become a member again within this time is replaced, in µs.
const RECOVERY_US: u64 = 8_000_000;

/// How long to wait for a primary to add a learner before giving up on killing it mid-join, in µs.
const JOINING_US: u64 = 3_000_000;

/// Performs one membership change, retrying each step until it succeeds.
struct Operator<'a> {
    world: &'a World,
    clients: &'a Clients,
    layout: &'a Layout,
    search: &'a Search,
    /// When the current change started.
    begun_us: u64,
}

/// The change timed out. A problem has been recorded.
struct Late;

/// Performs the plan's membership changes until the fault phase ends.
pub async fn change(world: World, clients: Clients, layout: Layout, search: Search) {
    for planned in world.plan.changes.clone() {
        sleep(Duration::from_micros(planned.after_us)).await;
        if world.chaos_over() {
            return;
        }
        let operator = Operator {
            world: &world,
            clients: &clients,
            layout: &layout,
            search: &search,
            begun_us: world.now_us(),
        };
        world.note(format_args!("change {}", planned.change));
        if operator.make(planned.change, planned.which).await.is_err() {
            return;
        }
        world.note(format_args!("changed"));
    }
}

impl Operator<'_> {
    async fn make(&self, change: Change, which: u64) -> Result<(), Late> {
        let shard = which as usize % self.world.plan.shards;
        let down_us = (which >> 16) % 3_000_000;
        let machines: Vec<usize> = self.layout.data_nodes(shard).collect();
        let any = machines[(which >> 8) as usize % machines.len()];
        match change {
            Change::Replace => self.replace(any, down_us).await?,
            Change::Reset => {
                let replica = self.replica(shard, which >> 8).await?;
                self.layout.set_joining(replica, true);
                let said = self
                    .insist(
                        replica,
                        &["CLUSTER", "RESET"],
                        &["master nodes containing keys"],
                    )
                    .await?;
                if said == "OK" {
                    self.join(replica, shard).await?;
                }
                // The node is in its shard either way: it has rejoined, or the reset was rejected
                // because the node had become the shard's leader.
                self.layout.set_joining(replica, false);
            }
            Change::Forget => {
                let replica = self.replica(shard, which >> 8).await?;
                let id = self.layout.id(replica);
                self.world.halt(&[replica]).await;
                self.forget(replica, &id).await?;
                sleep(Duration::from_micros(down_us)).await;
                self.world.revive(&[replica]);
                // The node still has its old data and must discover its removal without help.
                self.until("a node to notice that it is no member", async || {
                    let info = self.tell(replica, &["INFO", "durability"]).await?;
                    info.contains("durability_member:removed").then_some(())
                })
                .await?;
                self.join(replica, shard).await?;
            }
            Change::OldCopy => {
                // In half of the cases, suspend all other faults. Only then is the shard certain to
                // detect the old copy, so only then is that checked below.
                let is_calm = which >> 40 & 1 == 1;
                if is_calm {
                    self.world.keep_calm(true);
                    sleep(LONGEST_FAULT).await;
                }
                let copy = self.world.machine(any).disk.core().copy();
                let copied = self.index(any, "log_flushed").await;
                sleep(Duration::from_micros(1_000_000 + (which >> 24) % 4_000_000)).await;
                let committed = self.index(any, "log_committed").await;
                // Wait until the member has reported its new log position to the others, which
                // happens every second. They detect the old copy by its log being shorter than the
                // last reported position.
                sleep(Duration::from_secs(2)).await;
                self.world
                    .bounce(any, true, Medium::Restored(copy), down_us)
                    .await;
                let came_back = self.recover(any).await?;
                self.world.keep_calm(false);
                let is_old = copied.is_some() && committed > copied;
                if came_back && is_old && is_calm {
                    self.wrong(format!("an old copy of n{any} was taken for the member"));
                }
            }
            Change::Twice => {
                // A member and its copy are indistinguishable across a partition, so suspend other
                // faults.
                self.world.keep_calm(true);
                sleep(LONGEST_FAULT).await;
                let was_healthy = self.is_healthy(any).await;
                let copy = self.world.machine(any).disk.core().copy();
                let spare = self.world.plan.nodes();
                self.world
                    .bounce(spare, false, Medium::Restored(copy), down_us)
                    .await;
                let limit_us = self.world.now_us() + (which >> 24 & 0xff_ffff);
                let mut since = None;
                while self.world.now_us() < limit_us {
                    sleep(RETRY_DELAY).await;
                    if !(self.is_healthy(any).await && self.is_healthy(spare).await) {
                        since = None;
                        continue;
                    }
                    if self.world.now_us()
                        > *since.get_or_insert(self.world.now_us()) + DUPLICATE_MEMBER_US
                    {
                        self.wrong(format!("n{any} and a copy of it are one member"));
                        break;
                    }
                }
                self.world.bounce(spare, false, Medium::Empty, 0).await;
                let goes_on = self.recover(any).await?;
                self.world.keep_calm(false);
                if was_healthy && !goes_on {
                    self.wrong(format!("a copy of n{any} was taken for it while it ran"));
                }
            }
            Change::GiveUp => self.give_up(shard, down_us).await?,
            Change::Rebuild => self.rebuild(shard, which).await?,
            Change::Move => {
                self.world.relocate(&[any], down_us).await;
                self.meet(any).await?;
            }
            Change::MoveAll => {
                let all: Vec<usize> = (0..self.world.plan.nodes())
                    .filter(|machine| !self.world.is_lost(*machine))
                    .collect();
                self.world.relocate(&all, down_us).await;
                for machine in &all[1..] {
                    self.meet(*machine).await?;
                }
            }
        }
        self.whole(shard).await
    }

    /// Replaces a node that lost its disk with an empty node.
    async fn replace(&self, machine: usize, down_us: u64) -> Result<(), Late> {
        let lost = self.layout.id(machine);
        self.world
            .bounce(machine, true, Medium::Empty, down_us)
            .await;
        self.name_again(machine).await?;
        self.join(machine, self.layout.shard_of(machine)).await?;
        self.forget(machine, &lost).await
    }

    /// Records the ID of the new node that started on an empty disk.
    async fn name_again(&self, machine: usize) -> Result<(), Late> {
        let id = self
            .until("a new node to have a name", async || {
                let id = self.tell(machine, &["CLUSTER", "MYID"]).await?;
                (id.len() == 40).then_some(id)
            })
            .await?;
        self.layout.rename(machine, id);
        self.layout.set_joining(machine, true);
        Ok(())
    }

    /// Declares a shard permanently lost, reassigns its slots to another shard and abandons its
    /// data. Then brings the shard back.
    async fn give_up(&self, shard: usize, down_us: u64) -> Result<(), Late> {
        // Select the shard by object, since a shard that was declared lost earlier may own no
        // slots.
        let object = shard as u32;
        let shard = self
            .until("an owner of some slots", async || {
                let owner = self.clients.owner_of(object).await?;
                Some(self.layout.shard_of(self.layout.machine_at(owner)?))
            })
            .await?;
        let lost: Vec<usize> = self.layout.data_nodes(shard).collect();
        self.world.halt(&lost).await;
        let successors = (shard + 1) % self.world.plan.shards;
        self.search
            .on_shard_lost(self.layout.data_nodes(successors))
            .await;
        for machine in (0..self.world.plan.nodes()).filter(|m| !lost.contains(m)) {
            for gone in &lost {
                let id = self.layout.id(*gone);
                self.insist(machine, &["CLUSTER", "FORGET", &id], &["Unknown node"])
                    .await?;
            }
        }
        // Find the abandoned objects, then give clients time to receive their outstanding replies.
        let objects: Vec<u32> = (0..OBJECTS).collect();
        let free = self
            .until("the slots that nobody owns", async || {
                let successor = self.primary(successors, usize::MAX).await?;
                let nodes = self.tell(successor, &["CLUSTER", "NODES"]).await?;
                let mut free = vec![true; 16384];
                for slot in nodes.lines().flat_map(slots) {
                    free[usize::from(slot)] = false;
                }
                free.contains(&true).then_some(free)
            })
            .await?;
        let slot_of = |object: &u32| usize::from(key_slot(key(*object, 0).as_bytes()));
        let theirs: Vec<u32> = objects.into_iter().filter(|o| free[slot_of(o)]).collect();
        self.world.give_up(&theirs);
        sleep(REPLY_TIMEOUT + Duration::from_millis(500)).await;
        let free: Vec<String> = (0..16384u16)
            .filter(|slot| free[usize::from(*slot)])
            .map(|slot| slot.to_string())
            .collect();
        self.until("a shard to take the slots of a lost one", async || {
            let successor = self.primary(successors, usize::MAX).await?;
            for gone in &lost {
                // Gossip may have reintroduced the node. The slots cannot be added while it might
                // own them.
                self.tell(successor, &["CLUSTER", "FORGET", &self.layout.id(*gone)])
                    .await?;
            }
            self.drop_held(successor).await;
            let mut words = vec!["CLUSTER", "ADDSLOTS"];
            words.extend(free.iter().map(String::as_str));
            let said = self.tell(successor, &words).await?;
            self.world
                .note(format_args!("n{successor} ADDSLOTS: {said:.160}"));
            (said == "OK" || said.ends_with("is already busy")).then_some(())
        })
        .await?;
        self.world.restart_in_place(&theirs);
        // Suspend other faults while the shard returns, to avoid a known limitation. A returning
        // shard keeps serving its old slots for as long as it is partitioned from the nodes that
        // know of the reassignment.
        self.world.keep_calm(true);
        sleep(LONGEST_FAULT).await;
        sleep(Duration::from_micros(down_us)).await;
        self.world.revive(&lost);
        for machine in &lost {
            self.meet(*machine).await?;
        }
        self.until("a shard to give up what was taken from it", async || {
            let primary = self.primary(shard, usize::MAX).await?;
            self.drop_held(primary).await;
            let successor = self.primary(successors, usize::MAX).await?;
            let id = self.layout.id(primary);
            // Compare both views, since planned migrations may have given the shard other slots in
            // the meantime.
            let mut owned = Vec::new();
            for asked in [primary, successor] {
                let nodes = self.tell(asked, &["CLUSTER", "NODES"]).await?;
                owned.push(slots(nodes.lines().find(|line| line.starts_with(&id))?));
            }
            (owned[0] == owned[1]).then_some(())
        })
        .await?;
        self.world.keep_calm(false);
        // Wait for these nodes to become members again, or replace them. The witness may have
        // started to remove them before the shard was known to be lost.
        for machine in &lost {
            self.recover(*machine).await?;
        }
        Ok(())
    }

    /// Drops the held keys of slots that the shard does not own.
    async fn drop_held(&self, machine: usize) {
        let asked = [argv(&["CLUSTER", "GETHELDSLOTS"])];
        let addr = self.layout.addr(machine);
        let Ok(held) = self.clients.send(usize::MAX, addr, &asked).await else {
            return;
        };
        for name in held.first().map(names).unwrap_or_default() {
            let said = self
                .tell(machine, &["CLUSTER", "DROPHELDSLOTS", &name])
                .await;
            self.world
                .note(format_args!("n{machine} drops {name}: {said:?}"));
        }
    }

    fn wrong(&self, what: String) {
        self.world.record.problem(self.world.now_us(), what);
    }

    /// Reads a log index from a node's `INFO durability`.
    async fn index(&self, machine: usize, name: &str) -> Option<u64> {
        let info = self.tell(machine, &["INFO", "durability"]).await?;
        let mut fields = info.lines().filter_map(|line| line.split_once(':'));
        let (_, value) =
            fields.find(|(field, _)| field.strip_prefix("durability_") == Some(name))?;
        value.trim().parse().ok()
    }

    async fn is_healthy(&self, machine: usize) -> bool {
        let info = self.tell(machine, &["INFO", "durability"]).await;
        info.is_some_and(|info| reports_health(&info))
    }

    /// Waits until a restarted node is a healthy member again, and replaces it if it is not
    /// readmitted. Returns whether it was readmitted.
    async fn recover(&self, machine: usize) -> Result<bool, Late> {
        let since = self.world.now_us();
        let mut healthy_since = None;
        let is_readmitted = self
            .until("a restarted node to be ready", async || {
                let info = self.tell(machine, &["INFO", "durability"]).await;
                let now_us = self.world.now_us();
                let Some(info) = info.filter(|info| reports_health(info)) else {
                    healthy_since = None;
                    return (now_us > since + RECOVERY_US).then_some(false);
                };
                // Require the node to stay healthy for a while. The other members may have accepted
                // a copy of this node in its place, and the node looks healthy until it learns of
                // that. It cannot learn while it is cut off, so it must also be ready.
                let has_lasted = now_us > *healthy_since.get_or_insert(now_us) + HEALTHY_US;
                (has_lasted && info.contains("durability_ready:1")).then_some(true)
            })
            .await?;
        if !is_readmitted {
            self.world.note(format_args!(
                "n{machine} does not come back: it is replaced"
            ));
            self.replace(machine, 0).await?;
        }
        Ok(is_readmitted)
    }

    /// Joins an unattached node to `shard`. In half of the changes, the shard's primary is killed
    /// during the join, and its successor must complete it.
    async fn join(&self, machine: usize, shard: usize) -> Result<(), Late> {
        self.meet(machine).await?;
        let mut dies = self.begun_us & 1 == 1 && !self.world.chaos_over();
        self.until("a node to join its shard", async || {
            // Stop if this node already leads the shard: an earlier attempt may have succeeded
            // without a reply, and the node may have been elected since. Being listed as the leader
            // by another node is not proof, because that entry may date from before this node left.
            // So also check that the node reports itself as a healthy member.
            if self.follow(shard, machine).await && self.is_healthy(machine).await {
                return Some(());
            }
            let primary = self.primary(shard, machine).await?;
            let id = self.layout.id(primary);
            let asked = ["CLUSTER", "REPLICATE", &id];
            let said = match std::mem::take(&mut dies) {
                false => self.tell(machine, &asked).await,
                true => tokio::join!(self.tell(machine, &asked), self.interrupt(primary)).0,
            };
            let said = said?;
            if said != "OK" {
                self.world
                    .note(format_args!("n{machine} joins n{primary}: {said}"));
            }
            (said == "OK").then_some(())
        })
        .await?;
        self.layout.set_joining(machine, false);
        Ok(())
    }

    /// Restarts a primary after it has added a learner but before the learner becomes a voter.
    async fn interrupt(&self, primary: usize) {
        let began_us = self.world.now_us();
        while self.world.now_us() < began_us + JOINING_US {
            let info = self.tell(primary, &["INFO", "durability"]).await;
            if info.is_some_and(|info| !info.contains("durability_learners:0\r")) {
                return self.world.bounce(primary, false, Medium::Same, 0).await;
            }
            sleep(Duration::from_millis(2)).await;
        }
    }

    /// Introduces a node to all other nodes until they know each other.
    async fn meet(&self, machine: usize) -> Result<(), Late> {
        let count = self.world.plan.nodes();
        self.until("a node to know the others", async || {
            let nodes = self.tell(machine, &["CLUSTER", "NODES"]).await?;
            let others = (0..count).filter(|other| *other != machine);
            let known = |other: &usize| {
                let (id, at) = (self.layout.id(*other), self.layout.addr(*other).to_string());
                nodes
                    .lines()
                    .any(|line| line.starts_with(&id) && line.contains(&at))
            };
            let mut outsiders: Vec<usize> = others.clone().filter(|other| !known(other)).collect();
            // Check the other direction too: a node that received `FORGET` for this node ignores
            // it.
            let (id, at) = (
                self.layout.id(machine),
                self.layout.addr(machine).to_string(),
            );
            for other in others {
                let nodes = self.tell(other, &["CLUSTER", "NODES"]).await?;
                if !nodes
                    .lines()
                    .any(|line| line.starts_with(&id) && line.contains(&at))
                {
                    outsiders.push(other);
                }
            }
            for outsider in &outsiders {
                let at = self.layout.addr(*outsider);
                let (ip, port) = (at.ip().to_string(), at.port().to_string());
                self.tell(machine, &["CLUSTER", "MEET", &ip, &port]).await;
            }
            outsiders.is_empty().then_some(())
        })
        .await
    }

    /// Sends `CLUSTER FORGET` to every node but `except`.
    async fn forget(&self, except: usize, id: &str) -> Result<(), Late> {
        for machine in (0..self.world.plan.nodes()).filter(|machine| *machine != except) {
            self.insist(machine, &["CLUSTER", "FORGET", id], &["Unknown node"])
                .await?;
        }
        Ok(())
    }

    /// Waits until the shard has exactly the expected number of voters and no learners.
    async fn whole(&self, shard: usize) -> Result<(), Late> {
        let plan = &self.world.plan;
        let voters = plan.data_nodes + usize::from(plan.witness);
        let wanted = [
            format!("durability_voters:{voters}\r"),
            "durability_learners:0\r".to_string(),
        ];
        self.until("a shard to have its voters", async || {
            if let Some(alone) = self.alone(shard).await {
                self.join(alone, shard).await.ok()?;
            }
            let primary = self.primary(shard, usize::MAX).await?;
            let info = self.tell(primary, &["INFO", "durability"]).await?;
            wanted.iter().all(|line| info.contains(line)).then_some(())
        })
        .await
    }

    /// Finds a data node that has unexpectedly left its shard and now leads an empty shard of its
    /// own.
    ///
    /// This happens in the following sequence. A `CLUSTER RESET` has an uncertain outcome, for
    /// example without a quorum. The retry is rejected because the node has become the leader, so
    /// the operator assumes that the node stays. The first request then completes after all.
    async fn alone(&self, shard: usize) -> Option<usize> {
        let mut leaders = Vec::new();
        for machine in self.layout.data_nodes(shard) {
            let info = self.tell(machine, &["INFO", "durability"]).await?;
            if info.contains("durability_office:leader") {
                let nodes = self.tell(machine, &["CLUSTER", "NODES"]).await?;
                let own = nodes.lines().find(|line| line.contains("myself"))?;
                leaders.push((machine, slots(own).is_empty()));
            }
        }
        let is_one_of_several = leaders.len() > 1;
        let (alone, _) = leaders.into_iter().find(|(_, is_empty)| *is_empty)?;
        is_one_of_several.then_some(alone)
    }

    /// Returns a machine other than `except` that reports itself as the shard's leader.
    async fn primary(&self, shard: usize, except: usize) -> Option<usize> {
        let machines: Vec<usize> = self.layout.data_nodes(shard).collect();
        for machine in machines.into_iter().filter(|machine| *machine != except) {
            let info = self.tell(machine, &["INFO", "durability"]).await;
            if info.is_some_and(|info| info.contains("durability_office:leader")) {
                return Some(machine);
            }
        }
        None
    }

    /// Returns whether any other data node of the shard lists this machine as its primary.
    async fn follow(&self, shard: usize, machine: usize) -> bool {
        let id = self.layout.id(machine);
        for other in self.layout.data_nodes(shard).filter(|n| *n != machine) {
            let nodes = self.tell(other, &["CLUSTER", "NODES"]).await;
            let nodes = nodes.unwrap_or_default();
            let own = nodes.lines().find(|line| line.contains("myself"));
            if own.is_some_and(|line| line.split(' ').nth(3) == Some(&id)) {
                return true;
            }
        }
        false
    }

    /// Returns a data node of the shard that is not its leader.
    async fn replica(&self, shard: usize, which: u64) -> Result<usize, Late> {
        self.until("a shard to have a replica", async || {
            let primary = self.primary(shard, usize::MAX).await?;
            let others: Vec<usize> = self
                .layout
                .data_nodes(shard)
                .filter(|machine| *machine != primary)
                .collect();
            others.get(which as usize % others.len().max(1)).copied()
        })
        .await
    }

    async fn tell(&self, machine: usize, words: &[&str]) -> Option<String> {
        self.clients.tell(self.layout.addr(machine), words).await
    }

    /// Repeats a command until the reply is `OK` or contains one of `done`, and returns that reply.
    async fn insist(&self, machine: usize, words: &[&str], done: &[&str]) -> Result<String, Late> {
        let what = words.join(" ");
        let mut last = String::new();
        self.until(&what, async || {
            let said = self.tell(machine, words).await?;
            let over = said == "OK" || done.iter().any(|text| said.contains(text));
            if !over && said != last {
                self.world
                    .note(format_args!("n{machine} {what}: {said:.160}"));
                last.clone_from(&said);
            }
            over.then_some(said)
        })
        .await
    }

    async fn until<T>(
        &self,
        what: &str,
        mut look: impl AsyncFnMut() -> Option<T>,
    ) -> Result<T, Late> {
        loop {
            if let Some(found) = look().await {
                return Ok(found);
            }
            let healed_us = self.world.healed_us().unwrap_or(u64::MAX);
            if self.world.now_us() > healed_us.max(self.begun_us).saturating_add(CHANGE_US) {
                let text = format!("a change of the members is not complete: waited for {what}");
                self.world.record.problem(self.world.now_us(), text);
                return Err(Late);
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns whether `INFO durability` says that the node is a member of its shard and knows a leader.
fn reports_health(info: &str) -> bool {
    let well = ["durability_member:yes", "durability_log_state:ok"];
    well.iter().all(|line| info.contains(line)) && !info.contains("leader:-")
}

/// Extracts the entry names from a `CLUSTER GETHELDSLOTS` reply, for dropping their keys. Skips
/// `not-owned` entries: their slots are only temporarily unassigned, and the keys are needed again
/// once the slots are added back.
fn names(held: &Reply) -> Vec<String> {
    let Reply::Array(entries) = held else {
        return Vec::new();
    };
    let is_given_up = |entry: &&Reply| value(entry, "reason").as_deref() != Some("not-owned");
    let given_up = entries.iter().filter(is_given_up);
    given_up.filter_map(|entry| value(entry, "name")).collect()
}

/// Returns a field of one entry in a `CLUSTER GETHELDSLOTS` reply.
fn value(entry: &Reply, name: &str) -> Option<String> {
    match entry {
        Reply::Map(pairs) => pairs
            .iter()
            .find(|(field, _)| text(field) == name)
            .map(|(_, value)| text(value)),
        Reply::Array(fields) => fields
            .as_chunks::<2>()
            .0
            .iter()
            .find(|pair| text(&pair[0]) == name)
            .map(|pair| text(&pair[1])),
        _ => None,
    }
}
