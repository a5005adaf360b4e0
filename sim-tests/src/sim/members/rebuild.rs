//! Simulates a shard that permanently loses a majority of its voters, including their disks, and is
//! rebuilt from one data node.
//!
//! The operator first inspects the disks of all data nodes and keeps the one that `rebuild-shard`
//! recommends. With one of the three voters missing, that node still has every acknowledged write,
//! so no data may be lost.

use super::{Late, Operator, value};
use crate::disk::SimDisk;
use holdfast_control::survivor;
use holdfast_raft_log::EntryId;
use holdfast_raft_log::disk::Disk;
use holdfast_resp::reply::Reply;
use madsim::time::{sleep, timeout};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long slots must stay unowned before the operator adopts them, in µs.
const UNOWNED_US: u64 = 10_000_000;

/// Returns the ID of the last log entry on a stopped node's disk, which `rebuild-shard` uses to
/// rank the nodes.
async fn end_of(disk: &SimDisk, group: &Path) -> Option<EntryId> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let found = holdfast_raft_log::inspect(&disk, group).await.ok()?;
    found.last.filter(|_| found.ended.is_none())
}

impl Operator<'_> {
    /// Destroys all voters of a shard except one data node, and rebuilds the shard from that node.
    pub(super) async fn rebuild(&self, shard: usize, which: u64) -> Result<(), Late> {
        let machines: Vec<usize> = self.layout.data_nodes(shard).collect();
        let plan = &self.world.plan;
        if !plan.witness || machines.iter().any(|machine| self.world.is_lost(*machine)) {
            return Ok(());
        }
        self.whole(shard).await?;
        let group = self
            .until("a shard to say its name", async || {
                let primary = self.primary(shard, usize::MAX).await?;
                let info = self.tell(primary, &["INFO", "durability"]).await?;
                let mut fields = info.lines().filter_map(|line| line.split_once(':'));
                let (_, name) = fields.find(|(field, _)| *field == "durability_shard")?;
                // Select the log by shard name: a node that joined may still have the log of its
                // own former shard.
                Some(Path::new("/data/raft").join(name.trim()))
            })
            .await?;
        let witness = plan.nodes() - 1;
        let mut all = machines.clone();
        all.push(witness);
        let ids: Vec<String> = all.iter().map(|machine| self.layout.id(*machine)).collect();
        self.world.halt(&all).await;
        let mut ends = Vec::new();
        for machine in machines {
            self.world.heal_disk(machine);
            let end = end_of(&self.world.machine(machine).disk, &group).await;
            let reach = end.map(|end| (end.term, end.leader, end.index));
            ends.push((reach, machine));
        }
        let Some((Some(reach), kept)) = ends.into_iter().max() else {
            self.wrong("no data node of a whole shard can be rebuilt from".into());
            return Err(Late);
        };
        self.world
            .note(format_args!("n{kept} is left, its log ends with {reach:?}"));
        self.work_on(kept, &group, which).await?;
        for machine in all.iter().filter(|machine| **machine != kept) {
            self.world.machine(*machine).disk.core().wipe();
        }
        self.world.revive(&all);
        let gone = all.into_iter().zip(ids);
        let gone: Vec<(usize, String)> = gone.filter(|(machine, _)| *machine != kept).collect();
        for (machine, _) in &gone {
            self.name_again(*machine).await?;
        }
        for (machine, lost) in gone {
            let shards = match machine == witness {
                true => 0..plan.shards,
                false => shard..shard + 1,
            };
            for shard in shards {
                self.join(machine, shard).await?;
            }
            self.forget(machine, &lost).await?;
        }
        for shard in 0..plan.shards {
            self.whole(shard).await?;
        }
        self.settle().await
    }

    /// Runs `rebuild-shard` on a stopped machine. The machine may lose power during the rebuild,
    /// which is then repeated.
    async fn work_on(&self, machine: usize, group: &Path, which: u64) -> Result<(), Late> {
        let disk = self.world.machine(machine).disk;
        let changes = which >> 24 & 0x3f;
        if changes < 0x20 {
            disk.core().crash_after(changes);
            let on: Arc<dyn Disk> = Arc::new(disk.clone());
            // Disk operations never complete after the power failure, so use a timeout.
            let done = timeout(Duration::from_secs(2), survivor::rebuild(&on, group)).await;
            self.world.note(format_args!(
                "power fails after {changes} changes, rebuilt: {}",
                done.is_ok()
            ));
            disk.crash();
        }
        self.world.heal_disk(machine);
        let on: Arc<dyn Disk> = Arc::new(disk);
        if let Err(why) = survivor::rebuild(&on, group).await {
            self.wrong(format!("n{machine} cannot be rebuilt from: {why}"));
            return Err(Late);
        }
        Ok(())
    }

    /// Waits until no shard has hidden keys left over from the rebuild (`CLUSTER GETHELDSLOTS`).
    /// Acts as the reply to that command recommends: drops set-aside keys whose slots have an
    /// owner, and adopts keys whose slots stay unowned.
    async fn settle(&self) -> Result<(), Late> {
        let mut nobodys_since = None;
        self.until(
            "the slots that moved while a shard was rebuilt",
            async || {
                let (mut waits, mut is_nobodys) = (false, false);
                for shard in 0..self.world.plan.shards {
                    let primary = self.primary(shard, usize::MAX).await?;
                    for (name, reason, is_owned) in self.held(primary).await? {
                        let said = match (reason.as_str(), is_owned) {
                            ("put-aside", true) => {
                                let words = ["CLUSTER", "DROPHELDSLOTS", &name];
                                self.tell(primary, &words).await
                            }
                            ("put-aside" | "rebuilt", false) => {
                                is_nobodys = true;
                                let since_us = *nobodys_since.get_or_insert(self.world.now_us());
                                if self.world.now_us() < since_us + UNOWNED_US {
                                    continue;
                                }
                                let words = ["CLUSTER", "ADOPTHELDSLOTS", &name];
                                self.tell(primary, &words).await
                            }
                            ("rebuilt", true) => None,
                            _ => continue,
                        };
                        waits = true;
                        self.world
                            .note(format_args!("n{primary} holds {name} ({reason}): {said:?}"));
                    }
                }
                if !is_nobodys {
                    nobodys_since = None;
                }
                (!waits && !is_nobodys).then_some(())
            },
        )
        .await?;
        // Let ownership settle: a node that has just learned a slot's owner may still receive a
        // different claim.
        sleep(Duration::from_millis(500)).await;
        Ok(())
    }

    /// Returns a node's held slot entries: name, reason, and whether all of the entry's slots have
    /// an owner.
    async fn held(&self, machine: usize) -> Option<Vec<(String, String, bool)>> {
        let addr = self.layout.addr(machine);
        let asked = [super::argv(&["CLUSTER", "GETHELDSLOTS"])];
        let replies = self.clients.send(usize::MAX, addr, &asked).await.ok()?;
        let nodes = self.tell(machine, &["CLUSTER", "NODES"]).await?;
        let mut owned = vec![false; 16384];
        for slot in nodes.lines().flat_map(super::slots) {
            owned[usize::from(slot)] = true;
        }
        let Some(Reply::Array(entries)) = replies.first() else {
            return None;
        };
        let is_owned = |ranges: String| {
            let each = ranges.split(' ').filter_map(|range| range.split_once('-'));
            let mut each =
                each.filter_map(|(a, b)| Some(a.parse::<usize>().ok()?..=b.parse().ok()?));
            each.all(|range| owned[range].iter().all(|it| *it))
        };
        let describe = |entry: &Reply| {
            let ranges = value(entry, "slot_ranges")?;
            Some((
                value(entry, "name")?,
                value(entry, "reason")?,
                is_owned(ranges),
            ))
        };
        Some(entries.iter().filter_map(describe).collect())
    }
}
