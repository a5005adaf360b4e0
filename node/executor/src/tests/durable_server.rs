//! A durable server for tests. Its nodes run in one process, and the test delivers their messages
//! in chunks of any size.

mod recovery;

use super::Test;
use crate::connection::ConnId;
use crate::connection::forwarded_client::LinkId;
use crate::core::routing::{Endpoint, Routing};
use crate::forwarding::messages::{FromLinks, ToLinks};
use crate::forwarding::proxy::{KnownNode, greeting};
use crate::mailbox::ToExecutor;
use holdfast_ids::{NodeId, SLOTS, ShardId, ShardRole};
use holdfast_raft_log::Credentials;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The index of the node that [`Server::add_proxy`] adds.
pub(crate) const PROXY: usize = 3;

pub(crate) fn name(node: usize) -> NodeId {
    NodeId([node as u8 + 1; 20])
}

pub(crate) fn endpoints() -> Vec<Endpoint> {
    let endpoint = |node| Endpoint {
        node: name(node),
        ip: "127.0.0.1".into(),
        host: "127.0.0.1".into(),
        host_v6: "::1".into(),
        port: 7000 + node as u16,
        tls_port: 0,
    };
    (0..3).map(endpoint).collect()
}

pub(crate) struct Node {
    pub t: Test,
    links: mpsc::UnboundedReceiver<ToLinks>,
    pub is_alive: bool,
    /// Whether the node rejects incoming links.
    pub refuses: bool,
    /// Whether the node accepts links although it is not alive, as during a long command.
    pub is_busy: bool,
    /// The number of attempts to open a link to this node.
    pub dialled: usize,
    /// The user of a proxy, whose password is `own`. Any user but `default` is restricted.
    proxy_user: Option<&'static str>,
}

impl Node {
    fn new(mut t: Test) -> Node {
        let (tx, links) = mpsc::unbounded_channel();
        t.ex.set_links(tx);
        Node {
            t,
            links,
            is_alive: true,
            refuses: false,
            is_busy: false,
            dialled: 0,
            proxy_user: None,
        }
    }
}

/// The two ends of a link, each as a node index and that node's link id.
type Wire = [(usize, LinkId); 2];

pub(crate) struct Server {
    pub nodes: Vec<Node>,
    wires: Vec<Wire>,
    accepted: u64,
    /// The senders and receivers between which no bytes move.
    stalled: Vec<(usize, usize)>,
    /// The messages that wait for that reason, with their senders.
    backlog: Vec<(usize, ToLinks)>,
    /// Size of the chunks in which bytes are delivered.
    pub piece: usize,
    /// Whether writes are committed immediately.
    pub commits: bool,
}

impl Server {
    /// Creates three nodes, with the first as leader.
    pub fn new() -> Server {
        let mut server = Server::starting();
        server.elect(0);
        server.run();
        server
    }

    /// Creates three nodes that do not know a primary yet.
    pub fn starting() -> Server {
        let mut server = Server::of(&[("durable-nodes", "a:1 b:1 c:1")]);
        for node in &mut server.nodes {
            node.t.ex.on_role(ShardRole::Replica, 0);
        }
        server
    }

    /// Creates three nodes with the given directives, each the leader of its own shard.
    pub fn of(directives: &[(&str, &str)]) -> Server {
        let node = |_| {
            let common = [("durability", "quorum"), ("durability-timeout", "1000")];
            Node::new(Test::with(true, &[&common[..], directives].concat()))
        };
        Server {
            nodes: (0..3).map(node).collect(),
            wires: Vec::new(),
            accepted: 0,
            stalled: Vec::new(),
            backlog: Vec::new(),
            piece: usize::MAX,
            commits: true,
        }
    }

    /// Notifies all live nodes that `leader` is the leader.
    pub fn elect(&mut self, leader: usize) {
        for (i, node) in self.nodes.iter_mut().enumerate().take(PROXY) {
            if !node.is_alive {
                continue;
            }
            let owned = (0..SLOTS).map(|slot| (slot, leader));
            let mut routing = Routing::new(name(i), endpoints(), owned);
            (routing.state_ok, routing.shard) = (true, (0..3).map(name).collect());
            let ex = &mut node.t.ex;
            ex.core
                .note_leader(i == leader, (i != leader).then(|| name(leader)));
            let role = match i == leader {
                true => ShardRole::Primary,
                false => ShardRole::Replica,
            };
            ex.on_role(role, 1);
            ex.on_message(ToExecutor::Routing(Arc::new(routing)));
        }
    }

    /// Starts a proxy that knows all nodes.
    pub fn add_proxy(&mut self, user: &'static str, reads_replicas: bool) {
        let mut proxy = Node::new(Test::new(false));
        proxy.proxy_user = Some(user);
        proxy
            .t
            .ex
            .become_proxy(false, reads_replicas.then(String::new));
        let is_cluster = self.nodes[0].t.ex.core.settings.mode.is_cluster();
        let known = endpoints().into_iter().map(|it| KnownNode {
            site: 0,
            id: it.node,
            shard: ShardId(if is_cluster { it.node.0 } else { [9; 20] }),
            host: it.host,
            port: it.port,
        });
        proxy.t.ex.forwarding.set_known_nodes(0, known.collect());
        self.nodes.push(proxy);
        self.settle();
        self.wait(200);
    }

    /// Stalls the links between these senders and receivers, and resumes all others.
    pub fn stall(&mut self, pairs: &[(usize, usize)]) {
        self.stalled = pairs.into();
        for (from, message) in std::mem::take(&mut self.backlog) {
            self.carry(from, message);
        }
        self.settle();
    }

    /// Returns the links that `from` has opened to `to`, by their IDs at `from`.
    pub fn links(&self, from: usize, to: usize) -> Vec<LinkId> {
        let wires = self.wires.iter();
        let between = wires.filter(|it| (it[0].0, it[1].0) == (from, to));
        between.map(|it| it[0].1).collect()
    }

    /// Returns the number of bytes that wait on stalled links.
    pub fn backlog_bytes(&self) -> usize {
        let sizes = self.backlog.iter().map(|(_, message)| match message {
            ToLinks::Send { bytes, .. } => bytes.len(),
            ToLinks::Dial { .. } | ToLinks::Close { .. } => 0,
        });
        sizes.sum()
    }

    /// Breaks all links without notifying their ends.
    pub fn break_links_silently(&mut self) {
        self.wires.clear();
    }

    /// Simulates the death of a node's process.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].is_alive = false;
        for wire in self.wires.clone() {
            if wire.iter().any(|(end, _)| *end == node) {
                self.cut(wire);
            }
        }
    }

    /// Cuts a node off while `meanwhile` runs. It keeps its state, and then reconnects.
    pub fn partition(&mut self, node: usize, meanwhile: impl FnOnce(&mut Server)) {
        for wire in self.wires.clone() {
            if wire.iter().any(|(end, _)| *end == node) {
                self.cut(wire);
            }
        }
        self.nodes[node].is_alive = false;
        meanwhile(self);
        self.nodes[node].is_alive = true;
    }

    fn cut(&mut self, wire: Wire) {
        self.wires.retain(|other| *other != wire);
        for (node, link) in wire {
            self.tell(node, FromLinks::Lost { link });
        }
    }

    fn tell(&mut self, node: usize, news: FromLinks) {
        let node = &mut self.nodes[node];
        if node.is_alive {
            node.t.ex.on_message(ToExecutor::Forwarding(news));
        }
    }

    fn end_of(&self, node: usize, link: LinkId) -> Option<(Wire, (usize, LinkId))> {
        let wire = self
            .wires
            .iter()
            .find(|wire| wire.contains(&(node, link)))?;
        let other = wire.iter().find(|end| **end != (node, link))?;
        Some((*wire, *other))
    }

    /// Runs turns on all nodes until no message is in flight.
    pub fn run(&mut self) {
        for _ in 0..1000 {
            let mut is_done = true;
            for i in 0..self.nodes.len() {
                let node = &mut self.nodes[i];
                if !node.is_alive {
                    continue;
                }
                node.t.pass(0);
                if self.commits && node.t.ex.core.leads() {
                    node.t.commit_all();
                    node.t.pass(0);
                }
                node.t.ex.take_dirty(&mut Vec::new());
                while let Ok(message) = self.nodes[i].links.try_recv() {
                    is_done = false;
                    self.carry(i, message);
                }
                is_done &= !self.nodes[i].t.ex.forwarding.has_loopback_data();
            }
            if is_done {
                return;
            }
        }
        panic!("there is no end");
    }

    fn carry(&mut self, from: usize, message: ToLinks) {
        if let ToLinks::Send { link, .. } = message
            && let Some((_, (to, _))) = self.end_of(from, link)
            && self.stalled.contains(&(from, to))
        {
            return self.backlog.push((from, message));
        }
        match message {
            ToLinks::Dial { link, node } => {
                let link = LinkId::Dialled(link);
                let to = (0..3).find(|i| name(*i) == node).expect("a node");
                self.nodes[to].dialled += 1;
                if !self.nodes[to].is_alive && !self.nodes[to].is_busy {
                    return self.tell(from, FromLinks::Lost { link });
                }
                if self.nodes[to].refuses {
                    return self.tell(from, FromLinks::Refused { link });
                }
                self.accepted += 1;
                let accepted = match self.nodes[from].proxy_user {
                    None | Some("default") => LinkId::Accepted(self.accepted),
                    Some(_) => LinkId::restricted(self.accepted),
                };
                let wire = [(from, link), (to, accepted)];
                self.wires.push(wire);
                for (node, link) in wire {
                    self.tell(node, FromLinks::Open { link });
                }
                if let Some(user) = self.nodes[from].proxy_user {
                    let (user, password) = (user.into(), "own".into());
                    let (link, bytes) = (accepted, greeting(node, &Credentials { user, password }));
                    self.tell(to, FromLinks::Bytes { link, bytes });
                }
            }
            ToLinks::Send { link, bytes, .. } => {
                if let Some((_, (node, link))) = self.end_of(from, link) {
                    for piece in bytes.chunks(self.piece) {
                        let bytes = piece.to_vec();
                        self.tell(node, FromLinks::Bytes { link, bytes });
                    }
                }
            }
            ToLinks::Close { link } => {
                if let Some((wire, (node, link))) = self.end_of(from, link) {
                    self.wires.retain(|other| *other != wire);
                    self.tell(node, FromLinks::Lost { link });
                }
            }
        }
    }

    pub fn pass(&mut self, ms: u64) {
        for node in self.nodes.iter_mut().filter(|node| node.is_alive) {
            node.t.pass(ms);
        }
        self.run();
    }

    /// Like [`Server::run`], but includes the turns in which parked commands are retried.
    fn settle(&mut self) {
        (0..4).for_each(|_| self.run());
    }

    /// Lets time pass in steps that are too short to look like a pause of the nodes.
    pub fn wait(&mut self, ms: u64) {
        (0..ms / 10).for_each(|_| self.pass(10));
    }

    /// Sends commands that are separated by `; `, and returns the client's output as one line.
    pub fn say(&mut self, client: (usize, ConnId), commands: &str) -> String {
        self.send(client, &(commands.replace("; ", "\n") + "\n"));
        self.output(client)
    }

    /// Like [`Server::say`], on a new connection.
    pub fn say_at(&mut self, node: usize, commands: &str) -> String {
        let client = self.connect(node);
        self.say(client, commands)
    }

    /// Returns a client's output as one line.
    pub fn output(&mut self, client: (usize, ConnId)) -> String {
        self.settle();
        self.read(client).trim_end().replace('\n', " ")
    }

    pub fn connect(&mut self, node: usize) -> (usize, ConnId) {
        (node, self.nodes[node].t.connect())
    }

    pub fn send(&mut self, (node, id): (usize, ConnId), lines: &str) {
        let ex = &mut self.nodes[node].t.ex;
        ex.on_bytes(id, lines.replace('\n', "\r\n").as_bytes());
    }

    pub fn read(&mut self, (node, id): (usize, ConnId)) -> String {
        self.nodes[node].t.read(id)
    }

    /// Sends commands and returns their replies.
    pub fn ask(&mut self, client: (usize, ConnId), lines: &str) -> String {
        self.send(client, lines);
        self.run();
        self.read(client)
    }

    pub fn is_closed(&self, (node, id): (usize, ConnId)) -> bool {
        let c = self.nodes[node].t.ex.core.conns.get(id);
        c.is_none_or(|c| c.close != crate::connection::Close::Open)
    }
}
