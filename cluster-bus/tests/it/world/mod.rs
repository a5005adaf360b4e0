//! A test harness: several buses, a zero-latency network between them, and a shared clock.

// No single test binary uses all of these helpers.

use holdfast_cluster_bus::wire::{MessageType, decode, type_of};
use holdfast_cluster_bus::{Action, Bus, BusConfig, LinkId, NodesConf, Now, Reach};
use holdfast_ids::{NodeId, ShardId, SlotSet};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub struct World {
    pub now: Now,
    pub buses: Vec<Bus>,
    /// How far each node's wall clock is ahead, in milliseconds.
    pub ahead_ms: BTreeMap<usize, u64>,
    /// Nodes whose process is not running.
    pub dead: BTreeSet<usize>,
    /// Pairs of nodes that cannot reach each other, with the smaller index first.
    pub cut: BTreeSet<(usize, usize)>,
    /// Nodes whose process gets no CPU time. Messages to them are queued.
    pub starved: BTreeSet<usize>,
    /// The node at each address. Addresses differ only in their ports.
    places: Vec<usize>,
    /// The address at which one node connects to another, if it is not 127.0.0.1.
    pub networks: BTreeMap<(usize, usize), &'static str>,
    /// The nodes behind NAT, each with the only address that leads to it, and its source address.
    pub translated: BTreeMap<usize, [&'static str; 2]>,
    /// Maps each connection endpoint to its peer endpoint.
    ends: BTreeMap<(usize, LinkId), (usize, LinkId)>,
    /// The `nodes.conf` that each node last wrote.
    pub disks: Vec<String>,
    /// The `nodes.conf` that each node last synced, which survives a power failure.
    synced: Vec<String>,
    /// The epochs in which each node has voted.
    votes: BTreeSet<(usize, u64)>,
    pub lost: Vec<(usize, SlotSet)>,
    pub published: Vec<(usize, Vec<u8>)>,
    pub failovers: Vec<(usize, NodeId)>,
    /// The primary that each node's executor replicates.
    pub sources: Vec<Option<usize>>,
    /// Each node's replication offset.
    pub offsets: Vec<u64>,
    /// When each node last received its primary's replication stream.
    heard: Vec<Option<u64>>,
    /// Replicas that do not receive their primary's replication stream.
    pub lagging: BTreeSet<usize>,
    /// Nodes whose writes are paused.
    pub paused: BTreeSet<usize>,
    /// For each node, the lineage numbers that it can prove to have, newest first. A lineage number
    /// identifies a copy of a shard, and changes when an operator rebuilds the shard.
    pub secrets: Vec<Vec<u64>>,
    /// If `Some`, records every action in order.
    pub log: Option<Vec<String>>,
    packets: VecDeque<(usize, LinkId, bytes::Bytes)>,
}

pub fn config(n: usize) -> BusConfig {
    BusConfig {
        node_timeout_ms: 2000,
        port: 7000 + n as u16,
        bus_port: 17000 + n as u16,
        ..BusConfig::default()
    }
}

pub fn name(n: usize) -> NodeId {
    NodeId(id_bytes(n + 1))
}

pub fn shard(n: usize) -> ShardId {
    ShardId(id_bytes(n + 0x81))
}

fn id_bytes(number: usize) -> [u8; 20] {
    let mut bytes = [number as u8; 20];
    bytes[19] ^= (number >> 8) as u8;
    bytes
}

impl World {
    pub fn new(nodes: usize, cfg: impl Fn(usize) -> BusConfig) -> World {
        let now = Now {
            mono_ms: 1_000_000,
            unix_ms: 1_700_000_000_000,
        };
        World {
            now,
            buses: (0..nodes)
                .map(|n| Bus::new(cfg(n), name(n), shard(n), n as u64 * 77, now))
                .collect(),
            ahead_ms: BTreeMap::new(),
            dead: BTreeSet::new(),
            cut: BTreeSet::new(),
            starved: BTreeSet::new(),
            places: (0..nodes).collect(),
            networks: BTreeMap::new(),
            translated: BTreeMap::new(),
            ends: BTreeMap::new(),
            disks: vec![String::new(); nodes],
            synced: vec![String::new(); nodes],
            votes: BTreeSet::new(),
            lost: Vec::new(),
            published: Vec::new(),
            failovers: Vec::new(),
            sources: vec![None; nodes],
            offsets: vec![0; nodes],
            heard: vec![None; nodes],
            lagging: BTreeSet::new(),
            paused: BTreeSet::new(),
            secrets: vec![Vec::new(); nodes],
            log: None,
            packets: VecDeque::new(),
        }
    }

    /// Builds a converged cluster of primaries that share the slots evenly.
    pub fn settled(nodes: usize, cfg: impl Fn(usize) -> BusConfig) -> World {
        let mut world = World::new(nodes, cfg);
        for n in 0..nodes {
            let per = 16384 / nodes;
            let end = if n + 1 == nodes {
                16383
            } else {
                (n + 1) * per - 1
            };
            let slots = SlotSet::from_ranges([((n * per) as u16, end as u16)]);
            world.buses[n].add_slots(&slots, world.now).unwrap();
        }
        world.meet_all();
        world.run(8000);
        for bus in &world.buses {
            assert!(
                bus.is_ok(),
                "{}",
                bus.describe_all(Reach::default(), world.now)
            );
        }
        world
    }

    pub fn meet_all(&mut self) {
        for n in 1..self.buses.len() {
            self.meet(0, n);
        }
    }

    pub fn meet(&mut self, a: usize, b: usize) {
        let (now, port) = (self.now, 7000 + b as u16);
        let ip = self.translated.get(&b).map_or("127.0.0.1", |it| it[0]);
        let met = self.buses[a].meet(ip, port, port + 10000, now);
        met.unwrap();
    }

    pub fn reachable(&self, a: usize, b: usize) -> bool {
        !self.dead.contains(&a)
            && !self.dead.contains(&b)
            && !self.cut.contains(&(a.min(b), a.max(b)))
    }

    /// Returns the time according to the clocks of node `n`.
    fn time_of(&self, n: usize) -> Now {
        Now {
            unix_ms: self.now.unix_ms + self.ahead_ms.get(&n).copied().unwrap_or(0),
            ..self.now
        }
    }

    /// Advances the simulation by `ms` milliseconds.
    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now.mono_ms += 100;
            self.now.unix_ms += 100;
            for n in 0..self.buses.len() {
                if !self.dead.contains(&n) && !self.starved.contains(&n) {
                    self.replicate(n);
                    let now = self.time_of(n);
                    self.buses[n].on_tick(now);
                }
            }
            self.settle();
            for n in 0..self.buses.len() {
                self.ask_for_line(n);
            }
        }
    }

    pub fn set_lines(&mut self, n: usize, lines: &[u64]) {
        self.secrets[n] = lines.to_vec();
        self.buses[n].set_lines(lines.to_vec());
    }

    /// Simulates the check that node `n` runs when a peer claims to belong to a separately rebuilt
    /// copy of its shard. The claim counts as proven if the two nodes have a common entry in
    /// `secrets`. Reports the result to the bus of `n`.
    fn ask_for_line(&mut self, n: usize) {
        let Some(node) = self.buses[n].other_line_at() else {
            return;
        };
        let other = (0..self.buses.len()).find(|k| name(*k) == node);
        let other = other.filter(|k| self.reachable(n, *k));
        let theirs = other.map(|k| &self.secrets[k][..]).unwrap_or_default();
        let is_proven = theirs.iter().any(|line| self.secrets[n].contains(line));
        let line = theirs.first().copied().filter(|_| is_proven);
        let ours = self.secrets[n][0];
        self.buses[n].on_line_proven(ours, node, line);
    }

    /// Copies the primary's offset to node `n` if it is a linked replica, and reports the
    /// replication state to its bus.
    fn replicate(&mut self, n: usize) {
        let now = self.now;
        let Some(primary) = self.sources[n] else {
            return self.buses[n].set_offset(self.offsets[n]);
        };
        let is_sent = self.reachable(n, primary) && self.sources[primary].is_none();
        let is_linked = is_sent && !self.lagging.contains(&n);
        if is_linked {
            (self.offsets[n], self.heard[n]) = (self.offsets[primary], Some(now.mono_ms));
        }
        let silent_ms = self.heard[n].map(|at| now.mono_ms - at);
        self.buses[n].set_linked(is_linked);
        self.buses[n].set_replica_state(self.offsets[n], silent_ms, now);
    }

    /// Simulates a full sync that flushes the data of replica `n` and then fails.
    pub fn discard_data(&mut self, n: usize) {
        self.lagging.insert(n);
        (self.offsets[n], self.heard[n]) = (0, None);
    }

    /// Simulates a client write. Returns `false` if the node is not a primary or its writes are
    /// paused.
    pub fn write(&mut self, n: usize) -> bool {
        let takes = self.sources[n].is_none() && !self.paused.contains(&n);
        self.offsets[n] += u64::from(takes);
        takes
    }

    /// Performs all pending actions and delivers all messages, without advancing time.
    pub fn settle(&mut self) {
        for n in 0..self.buses.len() {
            self.carry_out(n);
        }
        let mut unread = VecDeque::new();
        while let Some((n, link, packet)) = self.packets.pop_front() {
            if let Some((to, _)) = self.ends.get(&(n, link))
                && self.starved.contains(to)
            {
                unread.push_back((n, link, packet));
                continue;
            }
            if let Some((to, end)) = self.ends.get(&(n, link)).copied()
                && self.reachable(n, to)
            {
                let now = self.time_of(to);
                // Errors are expected: messages from unknown nodes are dropped.
                let _ = self.buses[to].on_packet(end, &packet, now);
                self.carry_out(to);
            }
        }
        self.packets = unread;
    }

    /// Like [`World::settle`], but a node handles all queued messages before it acts, as a busy
    /// server does.
    pub fn settle_in_batches(&mut self) {
        loop {
            (0..self.buses.len()).for_each(|n| self.carry_out(n));
            let packets = self.packets.drain(..);
            let routed =
                packets.filter_map(|(n, link, it)| Some((n, *self.ends.get(&(n, link))?, it)));
            let mut routed = Vec::from_iter(routed);
            if routed.is_empty() {
                return;
            }
            routed.sort_by_key(|(_, (to, _), _)| *to);
            for (n, (to, end), packet) in routed {
                if self.reachable(n, to) {
                    let now = self.time_of(to);
                    let _ = self.buses[to].on_packet(end, &packet, now);
                }
            }
        }
    }

    fn carry_out(&mut self, n: usize) {
        if self.dead.contains(&n) {
            return;
        }
        let now = self.time_of(n);
        while let Some(action) = self.buses[n].poll_action(now) {
            if let Some(log) = &mut self.log {
                log.push(format!("{n} {action:?}"));
            }
            match action {
                Action::Connect {
                    link, host, port, ..
                } => {
                    let to = self.places[usize::from(port) - 17000];
                    let now = self.now;
                    let public = self.translated.get(&to).map(|it| it[0]);
                    let source = self.translated.get(&n).map_or("127.0.0.1", |it| it[1]);
                    if self.reachable(n, to) && public.is_none_or(|it| it == host) {
                        let local = self.networks.get(&(n, to)).copied();
                        let local = local.unwrap_or("127.0.0.1");
                        let end = self.buses[to].on_accepted(source, local, now);
                        self.ends.insert((n, link), (to, end));
                        self.ends.insert((to, end), (n, link));
                        self.buses[n].on_connected(
                            link,
                            public.unwrap_or("127.0.0.1"),
                            "127.0.0.1",
                            now,
                        );
                    } else if self.dead.contains(&to) {
                        self.buses[n].on_disconnected(link, now);
                    }
                }
                Action::Send { link, packet } => {
                    self.note_vote(n, &packet);
                    self.packets.push_back((n, link, packet));
                }
                Action::Close { link } => self.hang_up(n, link),
                Action::Persist { text, sync } => {
                    if sync {
                        self.synced[n].clone_from(&text);
                    }
                    self.disks[n] = text;
                }
                Action::ViewChanged => {}
                Action::FailoverRequested { replica } => self.failovers.push((n, replica)),
                Action::Publish { message, .. } => self.published.push((n, message.to_vec())),
                Action::SlotsLost { slots } => self.lost.push((n, slots)),
                Action::FollowPrimary {
                    port, is_foreign, ..
                } => {
                    self.sources[n] = Some(self.places[usize::from(port) - 7000]);
                    if is_foreign {
                        (self.offsets[n], self.heard[n]) = (0, None);
                    }
                }
                Action::StopFollowing { drop_data } => {
                    self.sources[n] = None;
                    if drop_data {
                        self.offsets[n] = 0;
                    }
                }
                Action::PauseWrites { pause, .. } => {
                    self.paused.insert(n);
                    let (offset, now) = (self.offsets[n], self.now);
                    self.buses[n].on_writes_paused(pause, offset, now);
                }
                Action::ResumeWrites => {
                    self.paused.remove(&n);
                }
            }
        }
    }

    /// Asserts that no node votes twice in an epoch, even across a power failure. Otherwise two
    /// candidates could both win a majority.
    fn note_vote(&mut self, n: usize, packet: &[u8]) {
        if type_of(packet) != Some(MessageType::FailoverAuthAck) {
            return;
        }
        let header = decode(packet).unwrap().header.unwrap();
        let epoch = header.current_epoch;
        assert!(self.votes.insert((n, epoch)), "{n} votes twice in {epoch}");
        let last = NodesConf::parse(&self.synced[n]).unwrap().last_vote_epoch;
        assert_eq!(last, epoch, "{n} may forget its vote");
    }

    fn hang_up(&mut self, n: usize, link: LinkId) {
        if let Some((to, end)) = self.ends.remove(&(n, link)) {
            self.ends.remove(&(to, end));
            let now = self.now;
            self.buses[to].on_disconnected(end, now);
        }
    }

    /// Makes the connections between two nodes drop all data, without notifying either end.
    pub fn half_open(&mut self, a: usize, b: usize) {
        let pair = [(a, b), (b, a)];
        self.ends
            .retain(|(from, _), (to, _)| !pair.contains(&(*from, *to)));
    }

    /// Drops node `n`'s pending messages, and all that it sends later on the same connections.
    pub fn lose_pending(&mut self, n: usize) {
        while let Some(action) = self.buses[n].poll_action(self.now) {
            if let Action::Send { link, .. } = action {
                self.ends.remove(&(n, link));
            }
        }
    }

    /// Returns the number of working connections between two nodes.
    pub fn links(&self, a: usize, b: usize) -> usize {
        let ends = self.ends.iter();
        ends.filter(|((from, _), (to, _))| (*from, *to) == (a, b))
            .count()
    }

    pub fn kill(&mut self, n: usize) {
        self.dead.insert(n);
        let links: Vec<_> = self
            .ends
            .range((n, LinkId(0))..(n + 1, LinkId(0)))
            .map(|(end, _)| *end)
            .collect();
        for (node, link) in links {
            self.hang_up(node, link);
        }
    }

    /// Kills a node and discards its unsynced writes.
    pub fn power_off(&mut self, n: usize) {
        self.kill(n);
        self.disks[n].clone_from(&self.synced[n]);
    }

    /// Swaps the addresses of two killed nodes.
    pub fn swap(&mut self, a: usize, b: usize) {
        let [of_a, of_b] = [a, b].map(|n| self.buses[n].config().clone());
        let place = |cfg: &BusConfig| usize::from(cfg.port) - 7000;
        self.places.swap(place(&of_a), place(&of_b));
        let at = |own: &BusConfig, other: &BusConfig| BusConfig {
            port: other.port,
            bus_port: other.bus_port,
            ..own.clone()
        };
        self.buses[a].reconfigure(at(&of_a, &of_b));
        self.buses[b].reconfigure(at(&of_b, &of_a));
    }

    /// Restarts a killed node from its `nodes.conf`.
    pub fn restart(&mut self, n: usize) {
        let conf = NodesConf::parse(&self.disks[n]).unwrap();
        let cfg = self.buses[n].config().clone();
        self.buses[n] = Bus::restore(cfg, &conf, self.now.mono_ms, self.now);
        // The replication source is persisted only in `nodes.conf`, so the executor starts without
        // one.
        (self.sources[n], self.heard[n]) = (None, None);
        self.paused.remove(&n);
        self.dead.remove(&n);
    }

    /// Returns the owner of `slot` in the view of node `n`.
    pub fn owner(&self, n: usize, slot: u16) -> Option<usize> {
        let id = self.buses[n].slot_owner(slot)?;
        (0..self.buses.len()).find(|other| name(*other) == id)
    }

    /// Asserts that all live nodes agree on this owner.
    pub fn agreed(&self, slot: u16, owner: usize) {
        for n in (0..self.buses.len()).filter(|n| !self.dead.contains(n)) {
            assert_eq!(
                self.owner(n, slot),
                Some(owner),
                "node {n}:\n{}",
                self.buses[n].describe_all(Reach::default(), self.now)
            );
        }
    }
}
