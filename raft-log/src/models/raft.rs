//! The abstract Raft that all models share, for up to four nodes.
//!
//! It has openraft's ballots, so a term can have several leaders, and joint consensus. A request
//! and its response are one step. Any step may be put off forever, which covers message loss,
//! partitions and stopped nodes, but messages are in flight only where a model adds them. A deposed
//! leader continues until it accepts a higher ballot. There are no pre-votes and no snapshots.

use super::require;

pub const NODES: usize = 4;
/// The name of the property that [`Raft::is_safe`] checks.
pub const SAFE: &str = "no committed entry can be lost";

/// A set of nodes, with one bit for each.
pub type Set = u8;

pub fn has(set: Set, node: usize) -> bool {
    set & (1 << node) != 0
}

pub fn nodes_of(set: Set) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |node| has(set, *node))
}

pub fn set_of(is_in: impl Fn(usize) -> bool) -> Set {
    let bit = |node| u8::from(is_in(node)) << node;
    bit(0) | bit(1) | bit(2) | bit(3)
}

/// A term in the upper five bits, and the candidate's number plus one in the lower three.
pub type Ballot = u8;

pub fn ballot(term: u8, node: usize) -> Ballot {
    term * 8 + node as u8 + 1
}

pub fn term(ballot: Ballot) -> u8 {
    ballot / 8
}

/// The voters. The two sets differ only in a joint configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Config {
    pub old: Set,
    pub new: Set,
}

impl Config {
    pub fn of(voters: Set) -> Config {
        let (old, new) = (voters, voters);
        Config { old, new }
    }

    pub fn voters(self) -> Set {
        self.old | self.new
    }

    pub fn is_joint(self) -> bool {
        self.old != self.new
    }

    pub fn is_quorum(self, nodes: Set) -> bool {
        let is_majority = |of: Set| (of & nodes).count_ones() * 2 > of.count_ones();
        is_majority(self.old) && is_majority(self.new)
    }
}

/// The ballot of a log's last entry, and the log's length. Ordered like log ids.
pub type Last = (Ballot, u8);

/// Up to eight entries of 16 bits: the ballot, and the configuration in force from that entry on.
/// Packing them keeps the search fast without optimization.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Log(u128);

impl Log {
    pub fn end(self) -> u8 {
        8 - (self.0.leading_zeros() / 16) as u8
    }

    pub fn prefix(self, end: u8) -> Log {
        match end {
            8.. => self,
            _ => Log(self.0 & ((1 << (16 * end)) - 1)),
        }
    }

    /// Returns the length of the common prefix.
    pub fn shared(self, other: Log) -> u8 {
        match self.0 ^ other.0 {
            0 => self.end(),
            differing => (differing.trailing_zeros() / 16) as u8,
        }
    }

    pub fn contains(self, other: Log) -> bool {
        self.shared(other) == other.end()
    }

    pub fn last(self) -> Last {
        let end = self.end();
        ((self.0 >> (16 * end - 8)) as u8, end)
    }

    pub fn config(self) -> Config {
        let sets = (self.0 >> (16 * self.end() - 16)) as u8;
        let (old, new) = (sets >> 4, sets & 15);
        Config { old, new }
    }

    /// Returns the prefix that ends with the latest membership entry.
    pub fn up_to_config(self) -> Log {
        let before = self.prefix(self.end() - 1);
        match before.end() > 0 && before.config() == self.config() {
            true => before.up_to_config(),
            false => self,
        }
    }

    fn push(&mut self, ballot: Ballot, config: Config) {
        assert!(self.end() < 8, "the bounds allow too many entries");
        let entry = u16::from_be_bytes([ballot, (config.old << 4) | config.new]);
        self.0 |= u128::from(entry) << (16 * self.end());
    }
}

/// A leader's volatile state.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Leader {
    /// The number of entries that each node has acknowledged, and that the leader has synced.
    pub matched: [u8; NODES],
    pub commit: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Node {
    pub vote: Ballot,
    pub log: Log,
    pub leader: Option<Leader>,
}

impl Node {
    /// Returns the entries that this leader knows to be committed.
    pub fn committed(&self) -> Log {
        self.log.prefix(self.leader.expect("it leads").commit)
    }

    pub fn has_committed_own_entry(&self) -> bool {
        self.committed().last().0 == self.vote
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Raft {
    pub nodes: [Node; NODES],
    /// The longest log that any leader has committed.
    pub committed: Log,
    /// Whether two leaders have committed conflicting entries.
    has_diverged: bool,
}

impl Raft {
    /// Node 0 leads term 1, and all nodes have its first entry.
    pub fn new(voters: Set) -> Raft {
        let (vote, mut log, leader) = (ballot(1, 0), Log::default(), None);
        log.push(vote, Config::of(voters));
        let mut nodes = [Node { vote, log, leader }; NODES];
        nodes[0].leader = Some(Leader {
            matched: [1; NODES],
            commit: 1,
        });
        Raft {
            nodes,
            committed: log,
            has_diverged: false,
        }
    }

    pub fn leads(&self, node: usize) -> bool {
        self.nodes[node].leader.is_some()
    }

    /// Returns the most that `node` can know to be committed.
    pub fn applied(&self, node: usize) -> Log {
        let log = self.nodes[node].log;
        log.prefix(log.shared(self.committed))
    }

    /// Makes `node` accept another node's ballot, unless it has a higher one.
    pub fn follow(&mut self, node: usize, ballot: Ballot) -> Option<()> {
        let node = &mut self.nodes[node];
        require(ballot >= node.vote)?;
        (node.vote, node.leader) = (ballot, None);
        Some(())
    }

    /// Returns the nodes whose logs allow them to vote for `candidate`.
    pub fn supporters(&self, candidate: usize) -> Set {
        let last = self.nodes[candidate].log.last();
        set_of(|voter| self.nodes[voter].log.last() <= last)
    }

    /// Returns whether `voters` could elect `candidate` in a sufficiently high term.
    pub fn can_win(&self, candidate: usize, voters: Set) -> bool {
        let config = self.nodes[candidate].log.config();
        let may_stand = config.voters() | self.applied(candidate).config().voters();
        has(may_stand & voters, candidate) && config.is_quorum(voters & self.supporters(candidate))
    }

    /// Returns the minimal quorums that include `candidate`.
    pub fn quorums(&self, candidate: usize) -> impl Iterator<Item = Set> + use<> {
        let (config, own) = (self.nodes[candidate].log.config(), 1 << candidate);
        (1..16).filter(move |set: &Set| {
            let is_needed = |voter: usize| !config.is_quorum(set & !(1 << voter));
            set & own != 0 && config.is_quorum(*set) && nodes_of(set & !own).all(is_needed)
        })
    }

    /// Runs a whole election, in the lowest term that `voters` accept.
    pub fn elect(&mut self, candidate: usize, voters: Set) -> Option<()> {
        require(self.can_win(candidate, voters))?;
        let mut vote = ballot(term(self.nodes[candidate].vote) + 1, candidate);
        while nodes_of(voters).any(|voter| self.nodes[voter].vote >= vote) {
            vote = ballot(term(vote) + 1, candidate);
        }
        for voter in nodes_of(voters) {
            self.follow(voter, vote)?;
        }
        self.lead(candidate);
        Some(())
    }

    /// Makes an elected node the leader, which writes a blank entry.
    pub fn lead(&mut self, node: usize) {
        let (matched, commit) = ([0; NODES], self.applied(node).end());
        self.nodes[node].leader = Some(Leader { matched, commit });
        self.write(node);
    }

    pub fn write(&mut self, leader: usize) {
        self.reconfigure(leader, self.nodes[leader].log.config());
    }

    pub fn reconfigure(&mut self, leader: usize, config: Config) {
        let node = &mut self.nodes[leader];
        node.log.push(node.vote, config);
        self.acknowledge(leader, leader);
    }

    /// Appends an entry that can be replicated, but is not synced until the leader acknowledges it.
    pub fn write_unsynced(&mut self, leader: usize) {
        let node = &mut self.nodes[leader];
        node.log.push(node.vote, node.log.config());
    }

    /// Sends `follower` the first `count` entries that it lacks. Returns `None` if it refuses, or
    /// has acknowledged the whole log.
    pub fn replicate(&mut self, leader: usize, follower: usize, count: u8) -> Option<()> {
        let from = self.nodes[leader];
        let (shared, end) = (from.log.shared(self.nodes[follower].log), from.log.end());
        require(leader != follower && (from.leader?.matched[follower] < end || shared < end))?;
        self.follow(follower, from.vote)?;
        if count > 0 && shared < end {
            self.nodes[follower].log = from.log.prefix(shared + count);
        }
        self.acknowledge(leader, follower);
        Some(())
    }

    /// Tells `leader` that `node` has synced their common entries, and commits what a quorum has.
    pub fn acknowledge(&mut self, leader: usize, node: usize) {
        let Node { vote, log, .. } = self.nodes[leader];
        let end = log.shared(self.nodes[node].log);
        let state = self.nodes[leader].leader.as_mut().expect("it leads");
        state.matched[node] = end;
        for end in state.commit + 1..end + 1 {
            let (entries, holders) = (log.prefix(end), set_of(|it| state.matched[it] >= end));
            if entries.last().0 == vote && log.config().is_quorum(holders) {
                state.commit = end;
                match entries.contains(self.committed) {
                    true => self.committed = entries,
                    false => self.has_diverged |= !self.committed.contains(entries),
                }
            }
        }
    }

    /// Restarts a node, which loses its leadership and its unsynced entries.
    pub fn restart(&mut self, id: usize) {
        let node = &mut self.nodes[id];
        if let Some(leader) = node.leader.take() {
            node.log = node.log.prefix(leader.matched[id]);
        }
    }

    /// Returns whether every later leader has the committed entries. That includes the winner of
    /// one more election than the bounds allow. `willing` returns the nodes that the model lets
    /// vote for a candidate, including itself.
    pub fn is_safe(&self, willing: impl Fn(usize) -> Set) -> bool {
        let is_threat = |id: usize| {
            let node = &self.nodes[id];
            let is_later = node.leader.is_some() && node.vote > self.committed.last().0;
            !node.log.contains(self.committed)
                && (is_later || self.can_win(id, Set::MAX) && self.can_win(id, willing(id)))
        };
        !self.has_diverged && set_of(is_threat) == 0
    }
}
