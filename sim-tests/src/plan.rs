//! Derives a run's plan from its seed: the cluster layout, and which faults hit which nodes at what
//! times.
//!
//! Each seed first selects a subset of fault *kinds* and then schedules faults of those kinds. This
//! is swarm testing: enabling everything at once can mask bugs that a few kinds expose. A plan is
//! plain data that can be printed, and every process derives the same plan from a seed.

mod change;
mod fault;
mod forwarding;
mod rot;
mod settings;
mod slowness;
mod standby;
mod stress;
#[cfg(test)]
mod tests;
mod tiering;
mod upgrade;

pub use change::{Change, PlannedChange};
pub use fault::{Fault, Thread};
pub use rot::{Rot, Target, When};
pub use settings::Logins;
pub use stress::Stress;
pub use tiering::Tiering;
pub use upgrade::{Upgrade, UpgradeStep};

use crate::disk::Faults;
use crate::rng::Rng;
use std::fmt;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A single `raft-log` group with a small state machine on top.
    Log,
    /// The whole server: shards, clients, migrations.
    Node,
    /// A longer `Node` run in which an operator changes shard membership.
    Members,
    /// The whole server under `durability async`: replication, elections and persistence.
    Plain,
    /// One durable shard that replicates an external server and then replaces it.
    Following,
    /// A durable server whose clients treat it as a standalone server.
    Server,
    /// A cluster that the planner founds and takes through random shapes.
    Shapes,
    /// A durable server or cluster with a proxy, whose clients must not notice faults.
    Forwarding,
    /// Two durable servers or clusters, of which one is the standby of the other.
    Standby,
}

/// How long no other fault is injected before a data node goes down in the disk loss scenario, in
/// µs. Only used when simulating a single Raft log (`Subject::Log`).
const QUIET_US: u64 = 1_000_000;

/// Minimum and maximum sync latency of a slow disk, in µs. This exceeds openraft's default wait for
/// a vote.
pub const SLOW_SYNC_US: (u64, u64) = (200_000, 400_000);

/// The scenario derived from one seed.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub subject: Subject,
    /// 1 for the second deployment of [`Subject::Standby`], and otherwise 0.
    pub site: u8,
    /// Duration of the faults and workload in µs, after which all faults are healed.
    pub chaos_us: u64,
    /// Number of shards (1 for [`Subject::Log`], [`Subject::Following`] and [`Subject::Server`]).
    /// For [`Subject::Shapes`], this and the next two fields only size the pool of machines.
    pub shards: usize,
    /// Whether the third voter of each shard is a witness instead of a data node.
    pub witness: bool,
    /// Number of data nodes per shard.
    pub data_nodes: usize,
    /// Number of clients whose history is checked.
    pub clients: usize,
    /// Number of additional clients that send arbitrary commands on separate keys.
    pub unchecked: usize,
    /// The faults with their start times in µs, in time order.
    pub faults: Vec<(u64, Fault)>,
    /// The operator's membership changes, in order. Runs with changes are longer and have fewer
    /// faults.
    pub changes: Vec<PlannedChange>,
    /// Wall clock offset of each node, in ms.
    pub skew_ms: Vec<i64>,
    /// In runs where one node's wall clock jumps far, and all others are right: the largest error
    /// of that clock, in ms.
    pub wrong_clock_ms: Option<u64>,
    /// Minimum and maximum sync latency in µs.
    pub sync_us: (u64, u64),
    /// For `Subject::Log`: whether the leader crashes once more after all faults are healed, while
    /// all disks are slow.
    pub ends_slowly: bool,
    /// Set if the nodes start on an earlier release.
    pub upgrade: Option<Upgrade>,
    /// Set if the nodes require a login.
    pub logins: Option<Logins>,
    /// The `maxmemory-policy`, if the nodes have a memory limit.
    pub eviction: Option<&'static str>,
    pub tiering: Option<Tiering>,
    /// Under `durability async`: whether automatic failover is enabled. If not, all failovers are
    /// planned, and no fault lasts long enough for a primary to be marked as failed.
    pub elects: bool,
    /// Under `durability async`: whether nodes keep append-only files and sync them before
    /// replying. If not, they save RDB files periodically.
    pub logs: bool,
    /// Under `durability async`: whether this run tests outages during slot migrations instead of
    /// failovers. Nodes involved in a migration then go down for several seconds, one at a time.
    pub has_outages: bool,
    /// Whether an operator also moves slots manually. Under `durability async`, the operator also
    /// forgets replicas.
    pub moves_by_hand: bool,
    /// Under `durability async`: whether replicas also take over without an election
    /// (`CLUSTER FAILOVER TAKEOVER`).
    pub has_takeovers: bool,
    /// Under `durability async`: the time that a node takes to load its file at startup, in µs. For
    /// a shard that replicates an external server, the time per chunk of that server's file.
    pub load_us: u64,
    pub stress: Stress,
}

impl Plan {
    /// Returns the number of processes in the cluster.
    pub fn nodes(&self) -> usize {
        self.witness_machines().end
    }

    pub fn data_machines(&self) -> Range<usize> {
        0..self.shards * self.data_nodes
    }

    /// Returns the witnesses' machines. In most subjects, a single witness serves all shards.
    pub fn witness_machines(&self) -> Range<usize> {
        let first = self.data_machines().end;
        match self.subject {
            Subject::Shapes => first..first + 3,
            _ => first..first + usize::from(self.witness),
        }
    }

    /// Returns whether cluster nodes forward client commands, so that clients can use any node
    /// (`cluster-pass-on`).
    pub fn forwards_commands(&self) -> bool {
        let is_cluster = matches!(
            self.subject,
            Subject::Node | Subject::Members | Subject::Shapes
        );
        is_cluster && Rng::new(self.seed).derive("passes on", 0).chance(0.3)
            || self.subject == Subject::Forwarding && !self.is_server()
    }

    /// Returns whether archivers and clients of the change stream follow the shards. They delay log
    /// compaction, so half of the runs have none.
    pub fn reads_log(&self) -> bool {
        match self.subject {
            Subject::Node
            | Subject::Members
            | Subject::Server
            | Subject::Following
            | Subject::Shapes => Rng::new(self.seed).derive("readers", 0).chance(0.5),
            Subject::Log | Subject::Plain | Subject::Forwarding | Subject::Standby => false,
        }
    }

    /// Returns whether additional clients write documents and query a search index.
    pub fn searches(&self) -> bool {
        match self.subject {
            // The older version does not support search.
            Subject::Node => !self.is_upgraded(),
            Subject::Members | Subject::Server => {
                Rng::new(self.seed).derive("searches", 0).chance(0.6)
            }
            Subject::Log
            | Subject::Plain
            | Subject::Following
            | Subject::Shapes
            | Subject::Forwarding
            | Subject::Standby => false,
        }
    }

    /// Returns whether the external server is a primary of the same cluster, whose slots the durable
    /// shard takes over.
    pub fn takes_over_slots(&self) -> bool {
        self.subject == Subject::Following && Rng::new(self.seed).derive("takeover", 0).chance(0.3)
    }

    /// Derives the plan for a seed.
    pub fn of(seed: u64, subject: Subject) -> Plan {
        let mut plan = Plan::without_tiering(seed, subject);
        plan.set_tiering(Rng::new(seed).derive("tiering", 0).below(3) == 0);
        plan
    }

    fn without_tiering(seed: u64, subject: Subject) -> Plan {
        let root = Rng::new(seed);
        let mut rng = root.derive("plan", subject as u64);
        let (shards, witness, data_nodes) = match subject {
            Subject::Log if rng.chance(0.6) => (1, true, 2),
            Subject::Log => (1, false, 3),
            Subject::Following if rng.chance(0.5) => (1, false, 3),
            Subject::Following => (1, true, 2),
            Subject::Server if rng.chance(0.25) => (1, false, 3),
            Subject::Server => (1, true, 2),
            Subject::Node | Subject::Members => (2, true, 2),
            Subject::Shapes => (4, true, 2),
            Subject::Forwarding | Subject::Standby => *rng.pick(&forwarding::LAYOUTS),
            // An election needs at least three primaries.
            Subject::Plain => (3, false, 3),
        };
        let chaos_us = match subject {
            // Simulating a single log costs a tenth as much as a whole cluster, so it can run
            // longer.
            Subject::Log => rng.range(20, 60) * 1_000_000,
            Subject::Node | Subject::Forwarding => rng.range(8, 14) * 1_000_000,
            Subject::Members => rng.range(25, 60) * 1_000_000,
            Subject::Plain => rng.range(10, 25) * 1_000_000,
            Subject::Following => rng.range(15, 25) * 1_000_000,
            Subject::Server | Subject::Standby => rng.range(10, 20) * 1_000_000,
            Subject::Shapes => rng.range(25, 45) * 1_000_000,
        };
        let mut plan = Plan {
            seed,
            subject,
            site: 0,
            chaos_us,
            shards,
            witness,
            data_nodes,
            clients: rng.range(3, 5) as usize,
            unchecked: 0,
            faults: Vec::new(),
            changes: Vec::new(),
            skew_ms: Vec::new(),
            wrong_clock_ms: None,
            sync_us: *rng.pick(&[(0, 0), (100, 300), (200, 2_000), (1_000, 8_000)]),
            ends_slowly: false,
            upgrade: None,
            logins: Logins::draw(subject, &mut root.derive("logins", 0)),
            eviction: None,
            tiering: None,
            elects: false,
            logs: false,
            has_outages: false,
            moves_by_hand: false,
            has_takeovers: false,
            load_us: 0,
            stress: Stress::draw(subject, &mut root.derive("stress", 0)),
        };
        plan.skew_ms = (0..plan.nodes())
            .map(|_| rng.range(0, 400) as i64 - 200)
            .collect();
        if subject == Subject::Members {
            plan.draw_changes(&mut root.derive("changes", 0));
            plan.draw_rebuilds(&mut root.derive("rebuilds", 0));
        }
        let mut faults = root.derive("faults", subject as u64);
        match subject {
            Subject::Plain => plan.draw_plain(&mut faults),
            Subject::Forwarding => return plan.with_single_faults(&mut faults),
            Subject::Standby => return plan.with_site_faults(&mut faults),
            _ => plan.draw_faults(&mut faults),
        }
        plan.draw_upgrade(&mut root.derive("versions", 0));
        if matches!(
            subject,
            Subject::Node | Subject::Following | Subject::Server | Subject::Shapes
        ) {
            plan.draw_stops(&mut root.derive("stops", 0));
        }
        if !matches!(subject, Subject::Members | Subject::Plain) {
            plan.draw_slow_disks(&mut root.derive("slow disks", 0));
            plan.draw_gray_failure(&mut root.derive("gray failure", 0));
            plan.draw_hangs(&mut root.derive("hangs", 0));
        }
        if subject == Subject::Following {
            plan.draw_outside(&mut root.derive("outside", 0));
        }
        if matches!(subject, Subject::Node | Subject::Members) {
            plan.draw_moves_by_hand(&mut root.derive("moves by hand", 0));
        }
        if matches!(subject, Subject::Node | Subject::Members | Subject::Server) {
            // Run either none of these extra clients or three, since they are meant to interact
            // with each other.
            plan.unchecked = *root.derive("unchecked", 0).pick(&[0, 3, 3]);
        }
        if subject == Subject::Node && !plan.moves_by_hand {
            plan.draw_migrations(&mut root.derive("migrations", 0));
        }
        if matches!(subject, Subject::Node | Subject::Server) {
            plan.draw_wrong_clock(&mut root.derive("wrong clock", 0));
        }
        plan.draw_eviction(&mut root.derive("eviction", 0));
        plan.draw_rot(&mut root.derive("rot", subject as u64));
        plan
    }

    /// Returns the number of machines: the cluster's nodes, plus one if the run needs a duplicate
    /// node, an external server or a proxy.
    pub fn machines(&self) -> usize {
        let has_copy = self.changes.iter().any(|c| c.change == Change::Twice);
        let has_outsider = self.subject == Subject::Following || self.proxy().is_some();
        self.nodes() + usize::from(has_copy || has_outsider)
    }

    /// In some runs, replaces all clock faults with large jumps of one node's wall clock.
    fn draw_wrong_clock(&mut self, rng: &mut Rng) {
        if !rng.chance(0.5) {
            return;
        }
        self.skew_ms.fill(0);
        let is_clock =
            |it: &Fault| matches!(it, Fault::ClockJump { .. } | Fault::ClockDrift { .. });
        self.faults.retain(|(_, fault)| !is_clock(fault));
        let node = rng.index(self.nodes());
        let max_ms = *rng.pick(&[3_000, 60_000, 86_400_000]);
        let (mut at_us, mut error_ms) = (rng.range(500, 2_000) * 1000, 0);
        while at_us < self.chaos_us {
            let next_ms = rng.range(0, 2 * max_ms) as i64 - max_ms as i64;
            let ms = next_ms - std::mem::replace(&mut error_ms, next_ms);
            self.faults.push((at_us, Fault::ClockJump { node, ms }));
            at_us += rng.range(200, 3_000) * 1000;
        }
        self.faults.sort_by_key(|(at, _)| *at);
        self.wrong_clock_ms = Some(max_ms);
    }

    /// Schedules up to two graceful restarts, as for maintenance.
    fn draw_stops(&mut self, rng: &mut Rng) {
        let stops = *rng.pick(&[0, 0, 0, 1, 2]);
        for _ in 0..stops {
            let at_us = rng.range(1_000, self.chaos_us / 1000 - 1_000) * 1000;
            let node = rng.index(self.nodes());
            let down_us = rng.range(50, 1_000) * 1000;
            let stop = Fault::Terminate { node, down_us };
            self.faults.push((at_us, stop));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Decides whether an operator moves slots manually between durable shards.
    fn draw_moves_by_hand(&mut self, rng: &mut Rng) {
        // Skip manual slot moves in two kinds of run. If a shard will be declared lost, keys
        // already sent to it would be lost with it. If nodes start on the older version, that
        // version lets another migration start on a slot that is being moved manually.
        let gives_up = |planned: &PlannedChange| planned.change == Change::GiveUp;
        let keeps_keys = !self.is_upgraded() && !self.changes.iter().any(gives_up);
        self.moves_by_hand = keeps_keys && rng.chance(0.6);
    }

    /// Schedules two more migrations. Not used together with manual slot moves, during which they
    /// would be rejected.
    fn draw_migrations(&mut self, rng: &mut Rng) {
        for _ in 0..2 {
            let at_us = rng.range(1_000, self.chaos_us / 1000 - 1_000) * 1000;
            let which = rng.u64() >> 16;
            self.faults.push((at_us, Fault::Migrate { which }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Schedules partitions between the cluster and the external server that the shard replicates.
    fn draw_outside(&mut self, rng: &mut Rng) {
        self.load_us = *rng.pick(&[0, 0, 20_000, 100_000]);
        for _ in 0..rng.range(0, 2) {
            let at_us = rng.range(1_000, self.chaos_us / 1000 - 1_000) * 1000;
            let (node, us) = (self.nodes(), rng.range(100, 4_000) * 1000);
            self.faults.push((at_us, Fault::Isolate { node, us }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    fn draw_changes(&mut self, rng: &mut Rng) {
        let mut known: Vec<Change> = Change::ALL
            .into_iter()
            .filter(|_| rng.chance(0.5))
            .collect();
        if known.is_empty() {
            known.push(*rng.pick(&Change::ALL));
        }
        for _ in 0..32 {
            self.changes.push(PlannedChange {
                after_us: rng.range(0, 4_000) * 1000,
                change: *rng.pick(&known),
                which: rng.u64(),
            });
        }
    }

    /// In some runs, turns every fifth membership change into a rebuild.
    fn draw_rebuilds(&mut self, rng: &mut Rng) {
        if !rng.chance(0.4) {
            return;
        }
        let first = rng.index(4);
        for planned in self.changes.iter_mut().skip(first).step_by(5) {
            planned.change = Change::Rebuild;
        }
    }

    fn draw_faults(&mut self, rng: &mut Rng) {
        let kinds: &[u64] = match self.subject {
            Subject::Log => &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 13, 14, 15],
            Subject::Following => &[0, 1, 2, 3, 4, 5, 6, 7, 8, 13, 14, 15],
            Subject::Server => &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 13, 14, 15, 18],
            Subject::Shapes | Subject::Standby => &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 12, 13, 14, 15],
            _ => &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
        };
        let drawn = kinds.iter().filter(|_| rng.chance(0.45));
        let mut known: Vec<u64> = drawn.copied().collect();
        if matches!(self.subject, Subject::Node | Subject::Members) {
            // Slot migration is the least mature feature, so most runs include it.
            known.extend([11, 11].iter().filter(|_| rng.chance(0.6)));
        }
        if known.is_empty() {
            known.push(*rng.pick(kinds));
        }
        // Fault kind 13 isolates the leader. In `Subject::Log` runs, clients can be on either side
        // of the partition, so this exposes stale reads.
        if self.subject == Subject::Log && rng.chance(0.5) {
            known.push(13);
        }
        // Include at least one fault kind that changes the primary.
        if self.subject == Subject::Server {
            known.push(*rng.pick(&[9, 13, 18]));
        }
        // Add crashes to half of all runs, whichever kinds were selected.
        if rng.chance(0.5) {
            known.push(0);
        }
        let gap_us = match self.changes.is_empty() {
            true if matches!(self.subject, Subject::Shapes | Subject::Standby) => {
                rng.range(1_500, 6_000) * 1000
            }
            true => rng.range(200, 1_500) * 1000,
            // Membership changes need fault-free periods, or the first one would never complete.
            false => rng.range(1_500, 15_000) * 1000,
        };
        let mut at = 1_000_000;
        while at < self.chaos_us {
            let kind = *rng.pick(&known);
            let fault = self.draw(rng, kind);
            self.faults.push((at, fault));
            at += rng.range(gap_us / 4, gap_us * 2);
        }
        // A membership change may already destroy one disk. Losing a second would lose a majority.
        let losses = match self.subject {
            Subject::Log if self.witness => 0.8,
            Subject::Shapes | Subject::Standby => 0.0,
            _ => 0.25,
        };
        if self.changes.is_empty() && rng.chance(losses) {
            self.lose(rng);
        }
        // Break connections last: any later fault would force reconnects and mask a failure to
        // detect dead connections.
        if rng.chance(0.4) {
            let (node, silent) = (None, true);
            let at = self.chaos_us - 1;
            self.faults.push((at, Fault::Break { node, silent }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Selects the persistence settings and faults for a cluster under `durability async`.
    fn draw_plain(&mut self, rng: &mut Rng) {
        (self.elects, self.logs) = *rng.pick(&[
            (false, true),
            (false, true),
            (true, true),
            (true, true),
            (true, false),
        ]);
        self.has_outages = !self.elects && rng.chance(0.2);
        let takes_over = !self.elects && !self.has_outages;
        // Move slots manually only in runs without long faults. After a long fault, a key sent by
        // `MIGRATE` may arrive late and overwrite a newer value, as in Valkey.
        self.moves_by_hand = takes_over && rng.chance(0.6);
        let kinds: &[u64] = match self.elects {
            true => &[0, 1, 2, 3, 4, 5, 6, 7, 9, 13, 15, 17],
            false if takes_over => &[0, 1, 2, 7, 15, 17],
            false => &[7, 15],
        };
        let drawn = kinds.iter().filter(|_| rng.chance(0.45));
        let mut known: Vec<u64> = drawn.copied().collect();
        if self.elects {
            // Include at least one fault kind that can take down a primary.
            known.push(*rng.pick(&[0, 2, 4, 13]));
            if rng.chance(0.6) {
                known.extend([9, 9]);
            }
        }
        if takes_over {
            known.extend([9, 9, 9]);
        }
        if self.logs && !self.has_outages && rng.chance(0.75) {
            known.push(16);
        }
        // With automatic failover, migrating slots have weaker guarantees, so migrate less often.
        if self.has_outages || rng.chance(if self.elects { 0.3 } else { 0.8 }) {
            known.extend([11, 11]);
        }
        let gap_us = rng.range(300, 2_000) * 1000;
        let mut at = 1_000_000;
        while at < self.chaos_us {
            let kind = *rng.pick(&known);
            let mut fault = self.draw(rng, kind);
            if !self.elects {
                shorten(&mut fault);
            }
            self.faults.push((at, fault));
            at += rng.range(gap_us / 4, gap_us * 2);
        }
        // Vary the load time, so that slot updates from peers arrive both during and after loading.
        self.load_us = *rng.pick(&[0, 0, 300_000, 1_500_000, 3_000_000, 3_000_000]);
        if self.moves_by_hand && rng.chance(0.6) {
            // A restarted primary routes no commands in its first two seconds.
            self.load_us = 3_000_000;
        }
        self.has_takeovers = self.elects && known.contains(&9) && rng.chance(0.3);
        if self.elects && rng.chance(0.6) {
            self.end_with_two_sides(rng);
        }
        if !self.has_outages && rng.chance(0.2) {
            self.fail_all(rng);
        }
    }

    /// Ends the run with a split brain: a shard has two primaries for a while, and clients write to
    /// both.
    ///
    /// This must be the last fault. A later one could force a full resync of the old primary, which
    /// would hide any stale data that it wrongly kept.
    fn end_with_two_sides(&mut self, rng: &mut Rng) {
        let at_us = self.chaos_us - 5_500_000;
        self.faults.retain(|(at, _)| *at < at_us);
        let fault = Fault::IsolateLeader {
            which: rng.u64() >> 32,
            us: rng.range(3_000, 4_000) * 1000,
        };
        self.faults.push((at_us, fault));
    }

    /// Schedules a simultaneous power failure of all machines.
    fn fail_all(&mut self, rng: &mut Rng) {
        let at_us = rng.range(2_000, self.chaos_us / 1000 - 2_000) * 1000;
        for node in 0..self.nodes() {
            let down_us = rng.range(50, 600) * 1000;
            self.faults.push((at_us, Fault::Crash { node, down_us }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Schedules a disk loss. One data node is down long enough to fall behind, and around its
    /// return another data node of the shard is lost with its disk. Writes that only the lost node
    /// and the witness acknowledged must then be recovered from the witness.
    fn lose(&mut self, rng: &mut Rng) {
        let shard = rng.index(self.shards);
        let behind = rng.index(self.data_nodes);
        let gone = (behind + 1 + rng.index(self.data_nodes - 1)) % self.data_nodes;
        // Map the shard's `n`th data node to its machine index, as `Layout::data_nodes` does.
        let machine = |n: usize| shard + n * self.shards;
        let at = rng.range(1_000, self.chaos_us / 1000 / 2) * 1000;
        // Long enough for the witness to accumulate several log segments.
        let away_us = match self.subject {
            Subject::Log => rng.range(3_000, 9_000) * 1000,
            _ => rng.range(1_000, 5_000) * 1000,
        };
        let node = machine(behind);
        let away = match rng.below(3) {
            0 => Fault::Crash {
                node,
                down_us: away_us,
            },
            1 => Fault::Pause { node, us: away_us },
            _ => Fault::Isolate { node, us: away_us },
        };
        let then = at + away_us * rng.range(70, 105) / 100;
        // Often remove all other faults from this period, so that writes continue while the data
        // node is away. The scenario should catch a witness that discards log entries which the
        // absent node still needs. If another fault stopped the writes, there would be few such
        // entries, and the bug would go unnoticed.
        let is_log = self.subject == Subject::Log && self.witness;
        if is_log && rng.derive("quiet", 0).chance(0.6) {
            let quiet = at.saturating_sub(QUIET_US)..then;
            self.faults.retain(|(when, _)| !quiet.contains(when));
        }
        self.faults.push((at, away));
        let node = machine(gone);
        let loss = match self.subject {
            Subject::Server => Fault::Replace {
                // The witness can be replaced as well.
                node: *rng.pick(&[node, node, self.nodes() - 1]),
                down_us: rng.range(50, 3_000) * 1000,
            },
            _ => Fault::Lose { node },
        };
        self.faults.push((then, loss));
    }

    fn draw(&self, rng: &mut Rng, kind: u64) -> Fault {
        let n = self.nodes();
        let node = rng.index(n);
        let us = rng.range(100, 4_000) * 1000;
        let down_us = rng.range(50, 3_000) * 1000;
        match kind {
            0 => Fault::Crash { node, down_us },
            1 => Fault::CrashAtDisk {
                node,
                changes: rng.below(40),
                down_us,
            },
            2 => Fault::Kill { node, down_us },
            3 => Fault::Pause {
                node,
                us: rng.range(50, 3_000) * 1000,
            },
            4 => Fault::Isolate { node, us },
            5 => Fault::OneWay {
                from: node,
                to: (node + 1 + rng.index(n - 1)) % n,
                us,
            },
            6 => {
                let side: Vec<usize> = (0..n).filter(|_| rng.chance(0.5)).collect();
                Fault::Partition { side, us }
            }
            7 => Fault::BadNetwork {
                loss: rng.below(100) as f64 / 1000.0,
                latency_us: rng.range(2, 60) * 1000,
                us,
            },
            8 => {
                let mut faults = Faults {
                    sync_us: self.sync_us,
                    ..Faults::default()
                };
                match rng.below(3) {
                    0 => faults.fsync_error = 0.2,
                    1 => faults.capacity_bytes = Some(200_000 >> rng.below(16)),
                    _ => (faults.stall, faults.stall_us) = (0.05, rng.range(20, 600) * 1000),
                }
                Fault::Disk { node, faults, us }
            }
            9 | 10 => Fault::Failover {
                which: rng.u64() >> 32,
            },
            11 => Fault::Migrate {
                which: rng.u64() >> 16,
            },
            13 => Fault::IsolateLeader {
                which: rng.u64() >> 32,
                us: rng.range(1_000, 4_000) * 1000,
            },
            // A drift of up to ±5 % is far more than real clocks have, but the difference between
            // any two nodes stays within the lease's safety margin.
            14 => Fault::ClockDrift {
                node,
                ppm: rng.range(0, 100_000) as i32 - 50_000,
            },
            15 => Fault::Break {
                node: Some(node),
                silent: rng.chance(0.6),
            },
            // Too short for an election.
            16 => Fault::CrashLeader {
                which: rng.u64() >> 32,
                down_us: rng.range(50, 600) * 1000,
            },
            // Usually long enough for an election.
            18 => Fault::CrashLeader {
                which: rng.u64() >> 32,
                down_us,
            },
            17 => Fault::KillAtDisk {
                node,
                changes: rng.below(40),
                down_us,
                then_us: rng.range(100, 2_000) * 1000,
            },
            _ if rng.chance(0.5) => Fault::ClockJump {
                node,
                ms: rng.range(0, 1000) as i64 - 500,
            },
            _ => Fault::CancelMigrations,
        }
    }
}

/// Weakens a fault for runs in which all failovers are planned. Downtimes are capped and packet
/// loss is disabled, so that no primary is marked as failed and none misses the news that it was
/// replaced.
fn shorten(fault: &mut Fault) {
    const LONGEST_US: u64 = 600_000;
    match fault {
        Fault::Crash { down_us, .. }
        | Fault::CrashAtDisk { down_us, .. }
        | Fault::KillAtDisk { down_us, .. }
        | Fault::Kill { down_us, .. } => *down_us = (*down_us).min(LONGEST_US),
        Fault::BadNetwork { loss, .. } => *loss = 0.0,
        _ => {}
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "seed {} subject {:?} shards {} data_nodes {} witness {} clients {} chaos {}s sync {:?}us skew {:?}ms",
            self.seed,
            self.subject,
            self.shards,
            self.data_nodes,
            self.witness,
            self.clients,
            self.chaos_us / 1_000_000,
            self.sync_us,
            self.skew_ms
        )?;
        writeln!(f, "  {:?}", self.stress)?;
        if let Some(Upgrade { from, steps }) = &self.upgrade {
            writeln!(f, "  the nodes begin at format level {from}: {steps:?}")?;
        }
        if let Some(logins) = self.logins {
            writeln!(f, "  logins: {logins:?}")?;
        }
        if let Some(policy) = self.eviction {
            writeln!(f, "  maxmemory with {policy}")?;
        }
        if let Some(tiering) = self.tiering {
            writeln!(f, "  {tiering:?}")?;
        }
        if self.ends_slowly {
            writeln!(f, "  the last leader dies while all disks are slow")?;
        }
        if self.moves_by_hand {
            writeln!(f, "  an operator moves slots by hand")?;
        }
        if self.searches() {
            writeln!(f, "  more clients query an index")?;
        }
        if self.unchecked > 0 {
            writeln!(f, "  {} more clients call any command", self.unchecked)?;
        }
        if self.subject == Subject::Plain {
            writeln!(
                f,
                "  elects {} logs {} outages {} takeovers {} loads for {}ms",
                self.elects,
                self.logs,
                self.has_outages,
                self.has_takeovers,
                self.load_us / 1000
            )?;
        }
        if self.subject == Subject::Following {
            let piece_ms = self.load_us / 1000;
            writeln!(f, "  {piece_ms}ms for each chunk of the copied file")?;
        }
        for planned in &self.changes {
            let after_ms = planned.after_us / 1000;
            writeln!(f, "  {after_ms}ms later: {}", planned.change)?;
        }
        self.faults
            .iter()
            .try_for_each(|(at, fault)| writeln!(f, "  at {:>6}ms {fault}", at / 1000))
    }
}
