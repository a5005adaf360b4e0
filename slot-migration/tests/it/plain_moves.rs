//! Randomized slot migrations between nodes without logs, one step at a time. Links break at any
//! moment, operators cancel and flush, and bus updates are delayed by less than a second. Under
//! these conditions no write may be lost.
//!
//! Each seed defines one run. `HOLDFAST_SEEDS=from..to` widens the search; a failure prints its
//! seed.

use std::collections::{BTreeSet, VecDeque};

use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_slot_migration::{
    Limits, LinkMessage, Now, PlainAction, PlainMigrations, SourceAction, TargetAction,
};

const NODES: usize = 3;
/// Maximum delay of a bus update.
const BUS_DELAY_MAX_MS: u64 = 900;

fn node_id(n: usize) -> NodeId {
    NodeId([n as u8 + 1; 20])
}

fn shard_id(n: usize) -> ShardId {
    ShardId([n as u8 + 1; 20])
}

/// Returns the slots under test, which always migrate together.
fn slots() -> SlotRanges {
    SlotRanges::new(&[(5, 7)]).unwrap()
}

struct Node {
    jobs: PlainMigrations,
    keys: BTreeSet<u64>,
    /// Imported keys, hidden from clients.
    staged: BTreeSet<u64>,
    /// How many entries of `World::claims` (ownership changes) have reached this node.
    heard: usize,
    is_paused: bool,
    is_granted: bool,
}

enum Item {
    Establish,
    Data(u64),
    Message(LinkMessage),
}

enum Back {
    Established(Result<(), String>),
    Message(LinkMessage),
}

/// The link of one job.
struct Link {
    job: JobId,
    ends: [usize; 2],
    are_open: [bool; 2],
    is_cut: bool,
    forth: VecDeque<Item>,
    back: VecDeque<Back>,
    snapshot: VecDeque<u64>,
    keys_sent: u64,
    streamed: u64,
    executed: u64,
}

struct World {
    random: u64,
    now_ms: u64,
    nodes: Vec<Node>,
    links: Vec<Link>,
    /// The history of claims, as (node, time). The last claimant owns the slots.
    claims: Vec<(usize, u64)>,
    acked: BTreeSet<u64>,
    next: u64,
    moves: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let node = |n| Node {
            jobs: PlainMigrations::new(node_id(n), Limits::default(), 10),
            keys: BTreeSet::new(),
            staged: BTreeSet::new(),
            heard: 0,
            is_paused: false,
            is_granted: false,
        };
        let mut it = World {
            random: seed,
            now_ms: 1000,
            nodes: (0..NODES).map(node).collect(),
            links: Vec::new(),
            claims: vec![(0, 0)],
            acked: BTreeSet::new(),
            next: 0,
            moves: 0,
        };
        (0..NODES).for_each(|n| it.hear(n));
        it
    }

    fn below(&mut self, n: usize) -> usize {
        // SplitMix64.
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % n as u64) as usize
    }

    fn now(&self) -> Now {
        Now {
            mono_ms: self.now_ms,
            unix_s: self.now_ms / 1000,
        }
    }

    fn owner(&self) -> usize {
        self.claims[self.claims.len() - 1].0
    }

    /// Returns the owner in the view of node `n`.
    fn known_owner(&self, n: usize) -> usize {
        self.claims[self.nodes[n].heard - 1].0
    }

    /// Delivers the next claim to node `n`, which deletes its keys if it has lost the slots.
    fn hear(&mut self, n: usize) {
        if self.nodes[n].heard == self.claims.len() {
            return;
        }
        let had = self.nodes[n].heard > 0 && self.known_owner(n) == n;
        self.nodes[n].heard += 1;
        let (owner, now) = (self.known_owner(n), self.now());
        if had && owner != n {
            self.nodes[n].keys.clear();
        }
        let owner = Some(node_id(owner));
        self.nodes[n].jobs.on_view(true, |_| owner, now);
        self.drive(n);
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(20) {
            self.now_ms += 20;
            let now = self.now();
            for n in 0..NODES {
                let next = self.claims.get(self.nodes[n].heard);
                if next.is_some_and(|(_, at)| now.mono_ms >= at + BUS_DELAY_MAX_MS) {
                    self.hear(n);
                }
                let jobs = &mut self.nodes[n].jobs;
                let is_due = |jobs: &PlainMigrations| jobs.poll_timeout() <= Some(now.mono_ms);
                if jobs.poll_timeout().is_some() && is_due(jobs) {
                    jobs.on_tick(now);
                    assert!(
                        jobs.poll_timeout().is_none() || !is_due(jobs),
                        "at once again"
                    );
                    self.drive(n);
                }
            }
        }
    }

    /// Simulates a client write to node `n`, if that node accepts it.
    fn write(&mut self, n: usize) {
        if self.known_owner(n) != n || self.nodes[n].is_paused {
            return;
        }
        assert_eq!(self.owner(), n, "two nodes take writes");
        self.next += 1;
        let id = self.next;
        self.nodes[n].keys.insert(id);
        self.acked.insert(id);
        let is_tapped = |link: &Link| link.ends[0] == n && link.are_open[0] && link.keys_sent > 0;
        if let Some(i) = self.links.iter().position(is_tapped) {
            self.send(i, id);
        }
    }

    fn send(&mut self, i: usize, id: u64) {
        let now = self.now();
        let link = &mut self.links[i];
        link.forth.push_back(Item::Data(id));
        link.streamed += 1;
        let (n, job, position) = (link.ends[0], link.job, link.streamed);
        let jobs = &mut self.nodes[n].jobs;
        jobs.source(job, now, |it| it.on_streamed(position, 0, now));
        self.drive(n);
    }

    fn start(&mut self, from: usize, to: usize) -> bool {
        if from == to || self.known_owner(from) != from {
            return false;
        }
        self.next += 1;
        let mut job = [7; 20];
        job[12..].copy_from_slice(&self.next.to_be_bytes());
        let (now, target) = (self.now(), (shard_id(to), node_id(to)));
        let started = self.nodes[from]
            .jobs
            .start(JobId(job), slots(), target, now);
        self.drive(from);
        started.is_ok()
    }

    /// Performs one event on a random link.
    fn deliver(&mut self) {
        if self.links.is_empty() {
            return;
        }
        let (i, forth) = (self.below(self.links.len()), self.below(2) == 0);
        let now = self.now();
        let link = &mut self.links[i];
        let (job, [from, to]) = (link.job, link.ends);
        if forth {
            match link.forth.pop_front() {
                Some(_) if !link.are_open[1] => {}
                Some(item) => self.arrive(i, item),
                None if link.are_open[1] && (link.is_cut || !link.are_open[0]) => {
                    link.are_open[1] = false;
                    self.nodes[to].jobs.on_target_link_down(job, now);
                }
                None => {}
            }
            self.drive(to);
        } else {
            let jobs = &mut self.nodes[from].jobs;
            match link.back.pop_front() {
                Some(_) if !link.are_open[0] => {}
                Some(Back::Established(reply)) => {
                    jobs.source(job, now, |it| it.on_establish_reply(reply, now));
                }
                Some(Back::Message(message)) => jobs.on_source_message(job, message, now),
                None if link.are_open[0] && (link.is_cut || !link.are_open[1]) => {
                    link.are_open[0] = false;
                    jobs.source(job, now, |it| it.on_link_down("reset", now));
                }
                None => {}
            }
            self.drive(from);
        }
        self.links.retain(|link| link.are_open.contains(&true));
    }

    fn arrive(&mut self, i: usize, item: Item) {
        let now = self.now();
        let link = &mut self.links[i];
        let (job, [from, to]) = (link.job, link.ends);
        let node = &mut self.nodes[to];
        match item {
            Item::Establish => {
                let source = (shard_id(from), node_id(from));
                if let Err(error) = node.jobs.establish(job, slots(), source, now) {
                    link.back.push_back(Back::Established(Err(error)));
                    link.are_open[1] = false;
                }
            }
            Item::Data(id) => {
                let takes = |job| {
                    node.jobs
                        .target_job(job)
                        .is_some_and(|it| it.state().takes_data())
                };
                if takes(job) {
                    node.staged.insert(id);
                    link.executed += 1;
                    let executed = link.executed;
                    node.jobs
                        .target(job, now, |it| it.on_committed(executed, now));
                }
            }
            Item::Message(message) => {
                let executed = link.executed;
                node.jobs
                    .target(job, now, |it| it.on_message(message, executed, now));
            }
        }
    }

    /// Advances each snapshot that may advance by one key.
    fn snapshot_step(&mut self) {
        for i in 0..self.links.len() {
            let now = self.now();
            let (job, n) = (self.links[i].job, self.links[i].ends[0]);
            let job_of = self.nodes[n].jobs.source_job(job);
            if !job_of.is_some_and(|it| it.wants_snapshot_step()) {
                continue;
            }
            if let Some(id) = self.links[i].snapshot.pop_front() {
                self.send(i, id);
            }
            let Some(link) = self.links.get_mut(i) else {
                return;
            };
            let (done, sent) = (link.snapshot.is_empty(), link.keys_sent);
            let jobs = &mut self.nodes[n].jobs;
            jobs.source(job, now, |it| it.on_snapshot_progress(sent, done, now));
            self.drive(n);
        }
    }

    fn link(&mut self, job: JobId) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.job == job)
    }

    fn drive(&mut self, n: usize) {
        while let Some(action) = self.nodes[n].jobs.poll_action() {
            let now = self.now();
            match action {
                PlainAction::Source(job, action) => self.drive_source(n, job, action),
                PlainAction::Target(job, action) => match action {
                    TargetAction::ReplyEstablish(reply) => {
                        if let Some(link) = self.link(job) {
                            link.back.push_back(Back::Established(reply));
                        }
                    }
                    TargetAction::Send(message) => {
                        if let Some(link) = self.link(job) {
                            link.back.push_back(Back::Message(message));
                        }
                    }
                    TargetAction::CloseLink => {
                        if let Some(link) = self.link(job) {
                            link.are_open[1] = false;
                        }
                    }
                    TargetAction::Finished(_) => {}
                    TargetAction::Propose(_) | TargetAction::Ask { .. } => panic!("{action:?}"),
                },
                PlainAction::Grant(granted, to) => {
                    assert!(granted == slots() && to != node_id(n));
                    self.nodes[n].is_granted = true;
                }
                PlainAction::EndGrant(_) => self.nodes[n].is_granted = false,
                PlainAction::Claim(job, claimed) => {
                    assert_eq!(claimed, slots());
                    let source = self.owner();
                    let is_granted = self.nodes[source].is_granted && self.nodes[source].is_paused;
                    assert!(is_granted, "the source takes writes by now");
                    while self.nodes[n].heard < self.claims.len() {
                        self.nodes[n].heard += 1;
                    }
                    self.claims.push((n, self.now_ms));
                    self.nodes[n].heard += 1;
                    self.nodes[n].keys = std::mem::take(&mut self.nodes[n].staged);
                    self.moves += 1;
                    self.nodes[n].jobs.on_claimed(job, true, now);
                    let owner = Some(node_id(n));
                    self.nodes[n].jobs.on_view(true, |_| owner, now);
                }
                PlainAction::Drop(job, _) => {
                    self.nodes[n].staged.clear();
                    self.nodes[n].jobs.on_dropped(job, now);
                }
            }
        }
    }

    fn drive_source(&mut self, n: usize, job: JobId, action: SourceAction) {
        let now = self.now();
        match action {
            SourceAction::Connect(node) => {
                let to = usize::from(node.0[0]) - 1;
                self.links.push(Link {
                    job,
                    ends: [n, to],
                    are_open: [true; 2],
                    is_cut: false,
                    forth: VecDeque::new(),
                    back: VecDeque::new(),
                    snapshot: VecDeque::new(),
                    keys_sent: 0,
                    streamed: 0,
                    executed: 0,
                });
                self.nodes[n]
                    .jobs
                    .source(job, now, |it| it.on_connected(now));
            }
            SourceAction::Establish => {
                if let Some(link) = self.link(job) {
                    link.forth.push_back(Item::Establish);
                }
            }
            SourceAction::BeginSnapshot => {
                let keys: VecDeque<u64> = self.nodes[n].keys.iter().copied().collect();
                let count = keys.len() as u64;
                if let Some(link) = self.link(job) {
                    // A nonzero `keys_sent` means that new writes are streamed too.
                    (link.snapshot, link.keys_sent) = (keys, 1);
                }
                let jobs = &mut self.nodes[n].jobs;
                jobs.source(job, now, |it| it.on_snapshot_begun(count, now));
            }
            SourceAction::Send(message) => {
                if let Some(link) = self.link(job) {
                    link.forth.push_back(Item::Message(message));
                }
            }
            SourceAction::Pause => {
                self.nodes[n].is_paused = true;
                let position = self.link(job).map_or(0, |link| link.streamed);
                let jobs = &mut self.nodes[n].jobs;
                jobs.source(job, now, |it| it.on_paused(position, now));
            }
            SourceAction::Resume => self.nodes[n].is_paused = false,
            SourceAction::CloseLink => {
                if let Some(link) = self.link(job) {
                    link.are_open[0] = false;
                }
            }
            SourceAction::Finished(_) => {}
            SourceAction::Propose(_) | SourceAction::Deliver(_) => panic!("{action:?}"),
        }
    }

    fn step(&mut self) {
        let (n, other) = (self.below(NODES), self.below(NODES));
        let now = self.now();
        match self.below(100) {
            0..40 => self.deliver(),
            40..55 => self.write(n),
            55..70 => self.snapshot_step(),
            70..75 => {
                let owner = self.owner();
                self.start(owner, other);
            }
            75..80 => self.hear(n),
            80 if !self.links.is_empty() => {
                let i = self.below(self.links.len());
                self.links[i].is_cut = true;
            }
            81 => {
                let _ = self.nodes[n].jobs.cancel_all(now);
                self.drive(n);
            }
            // A flush is blocked while writes are paused.
            82 if !self.nodes[n].is_paused => {
                if self.known_owner(n) == n {
                    self.acked.clear();
                }
                self.nodes[n].keys.clear();
                self.nodes[n].staged.clear();
                self.nodes[n].jobs.on_flushed(now);
                self.drive(n);
            }
            83 => self.pass(3000),
            84..88 => self.pass(400),
            _ => self.pass(20),
        }
        let owner = self.owner();
        let lost = self.acked.difference(&self.nodes[owner].keys).next();
        assert_eq!(lost, None, "{owner} lacks a write");
    }

    /// Runs the jobs to completion without further faults.
    fn settle(&mut self) {
        for _ in 0..1000 {
            self.deliver();
            self.snapshot_step();
            self.pass(20);
        }
    }
}

#[test]
fn no_write_is_lost_and_every_move_ends() {
    let given = std::env::var("HOLDFAST_SEEDS").ok();
    let seeds = given.and_then(|text| {
        let (from, to) = text.split_once("..")?;
        Some(from.parse().ok()?..to.parse().ok()?)
    });
    let mut moves = 0;
    for seed in seeds.unwrap_or(0..300) {
        println!("seed {seed}");
        let mut world = World::new(seed);
        (0..1000).for_each(|_| world.step());
        world.settle();
        for (n, node) in world.nodes.iter().enumerate() {
            let is_busy = node.jobs.is_exporting() || node.jobs.is_importing();
            assert!(!is_busy && !node.is_paused && !node.is_granted, "node {n}");
            assert!(node.staged.is_empty() && node.jobs.poll_timeout().is_none());
        }
        // No leftover state blocks the next migration.
        let (from, before) = (world.owner(), world.moves);
        assert!(world.start(from, (from + 1) % NODES));
        world.settle();
        assert_eq!(world.moves, before + 1);
        let keys = &world.nodes[(from + 1) % NODES].keys;
        assert!(world.acked.is_subset(keys));
        moves += world.moves;
    }
    assert!(moves > 600, "{moves} moves");
}
