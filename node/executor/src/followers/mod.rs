//! Followers of a node: connections that are sent an RDB file and then the effects, by Valkey's replication protocol.
//! The leader of a durable shard sends committed effects only.
//!
//! What they are sent is the bytes that `Executor::flush_effects` hands to the journal; their count is the
//! replication offset. The last ones are kept in a [`Backlog`], so that a follower that was away for a moment goes on
//! where it was. Without followers and backlog no effects are encoded at all.
//!
//! The leader of a durable shard has followers as well: servers that are no members of it. They get
//! what is committed, and begin anew with the next leader.

mod backlog;
mod cluster;
mod cron;
mod dual_channel;
mod feed;
pub(crate) mod shown;
mod stream;
mod sync;
pub(crate) mod transfer;

pub(crate) use transfer::Transfer;

use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::following::StreamStart;
use crate::journal::JournalPos;
use crate::sinks::{Around, Piece, Sink};
use backlog::Backlog;
use dual_channel::Expected;
use holdfast_ids::NodeId;
use shown::address;
use std::collections::{BTreeMap, VecDeque};

/// How far a follower is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It has only said who it is so far.
    Handshake,
    /// The file is still to be begun.
    Waiting,
    /// The file is under way; the stream goes on behind this offset.
    Receiving(u64),
    /// It has the file, and is to say so before the stream goes on.
    Ending(u64),
    /// It gets the file on another connection. It has been given the stream up to this offset.
    Loading(u64),
    /// It gets the stream, and loads nothing more.
    Online,
}

/// A connection that follows, or is about to.
#[derive(Debug, Clone)]
pub(crate) struct Follower {
    pub stage: Stage,
    /// How many had begun to follow when it did, itself included.
    pub number: u64,
    /// Online: up to where it has been given the stream, as long as that comes out of the backlog.
    given: Option<u64>,
    /// What it has acknowledged, and when, in seconds.
    pub acked: u64,
    pub acked_at_s: u64,
    /// `REPLCONF listening-port`, `ip-address`
    pub port: u16,
    pub address: Option<String>,
    /// What it has on its disk, if it says that.
    pub synced: u64,
    pub says_synced: bool,
    /// `REPLCONF capa`
    pub takes_eof_mark: bool,
    pub takes_new_id: bool,
    /// It can fetch the file on another connection.
    pub takes_dual_channel: bool,
    /// `REPLCONF version`, as `major << 16 | minor << 8 | patch`.
    pub version: u32,
    /// `REPLCONF set-cluster-node-id`
    pub node: Option<NodeId>,
    /// `REPLCONF rdb-only`: nothing is sent behind the file.
    pub rdb_only: bool,
    /// `REPLCONF rdb-filter-only`: the file has no keys.
    pub without_keys: bool,
    /// It came by `SYNC` and acknowledges nothing.
    pub silent: bool,
    /// `REPLCONF rdb-channel`: another connection of the replica gets the stream.
    pub is_file_channel: bool,
    /// `REPLCONF set-rdb-client-id`: the client on whose connection the file comes.
    pub file_client: Option<u64>,
}

impl Follower {
    fn new() -> Self {
        Follower {
            stage: Stage::Handshake,
            number: 0,
            given: None,
            acked: 0,
            acked_at_s: 0,
            port: 0,
            address: None,
            synced: 0,
            says_synced: false,
            takes_eof_mark: false,
            takes_new_id: false,
            takes_dual_channel: false,
            version: 0,
            node: None,
            rdb_only: false,
            without_keys: false,
            silent: false,
            is_file_channel: false,
            file_client: None,
        }
    }

    /// Where its stream begins that it is not sent yet.
    fn kept_from(&self) -> Option<u64> {
        match self.stage {
            Stage::Loading(from) => Some(from),
            Stage::Online => self.given,
            _ if self.rdb_only => None,
            Stage::Receiving(from) | Stage::Ending(from) => Some(from),
            Stage::Handshake | Stage::Waiting => None,
        }
    }

    /// Whether a replica is behind it, and no tool that wants a file only or acknowledges nothing.
    fn is_replica(&self) -> bool {
        self.is_file_channel || !self.silent && !self.rdb_only
    }

    /// Whether it is to say each second that it is there. Otherwise it is given up, since the
    /// stream is kept for it.
    fn is_to_answer(&self) -> bool {
        match self.stage {
            Stage::Online => !self.silent,
            Stage::Ending(_) => !self.silent && !self.rdb_only,
            _ => false,
        }
    }

    /// The word for its stage, as `INFO` has it.
    pub fn state(&self) -> &'static str {
        match self.stage {
            Stage::Handshake | Stage::Waiting => "wait_bgsave",
            // In Valkey, too, such a file is made while it is sent.
            Stage::Receiving(_) if self.takes_eof_mark => "wait_bgsave",
            Stage::Ending(_) if self.rdb_only => "rdb_transmitted",
            Stage::Receiving(_) | Stage::Ending(_) => "send_bulk",
            Stage::Loading(_) => "bg_transfer",
            Stage::Online => "online",
        }
    }

    /// What it is sent, as `INFO` has it.
    pub fn channel(&self) -> &'static str {
        match self.stage {
            _ if self.is_file_channel => "rdb-channel",
            Stage::Loading(_) => "main-channel",
            _ => "replica",
        }
    }
}

/// All followers, and the stream.
pub struct Followers {
    all: BTreeMap<ConnId, Follower>,
    /// How many have begun to follow so far.
    begun: u64,
    backlog: Option<Backlog>,
    /// Nobody has been told of a place in the stream yet.
    is_new: bool,
    /// Under `durability quorum`: effects that are not committed, and where each entry of them
    /// ends.
    uncommitted: VecDeque<(JournalPos, Vec<u8>)>,
    id: String,
    /// What it was called before, and up to which offset it was the same.
    before: Option<StreamStart>,
    /// The database that the stream had selected when this node was started, as long as it has no other history.
    selected_before: Option<u16>,
    transfer: Option<Transfer>,
    /// Replicas that have yet to ask for what is behind their file, by the client that gets the
    /// file.
    expected: BTreeMap<u64, Expected>,
    /// For how many seconds more they are expected once they have it.
    grace_s: u64,
    /// When followers that lack a part of the stream are given more of it, by the monotonic clock.
    feeds_at_ms: Option<u64>,
    /// `DEBUG PAUSE-AFTER-FORK`: the process stops itself in each full synchronization on two
    /// connections.
    pauses: bool,
    /// Connections that are answered behind that.
    unanswered: Vec<ConnId>,
    /// Under `durability quorum`, with `min-replicas-to-write`: how many replicas of the shard were
    /// near when it was looked last.
    near_members: usize,
    /// Somebody waits for acknowledgements (`WAIT`).
    wants_acks: bool,
    pinged_at_ms: u64,
    /// When those that wait for a file last heard of this node.
    nudged_at_ms: u64,
    none_since_ms: u64,
    full: u64,
    partial: u64,
    refused: u64,
}

impl Followers {
    /// Begins to count anew.
    pub(crate) fn reset_stats(&mut self) {
        self.full = 0;
        self.partial = 0;
        self.refused = 0;
    }

    /// Nobody follows yet; the stream has this name.
    pub(crate) fn new(id: String) -> Self {
        Followers {
            all: BTreeMap::new(),
            begun: 0,
            backlog: None,
            is_new: false,
            uncommitted: VecDeque::new(),
            id,
            before: None,
            selected_before: None,
            transfer: None,
            expected: BTreeMap::new(),
            grace_s: dual_channel::GRACE_S,
            feeds_at_ms: None,
            pauses: false,
            unanswered: Vec::new(),
            near_members: 0,
            wants_acks: false,
            pinged_at_ms: 0,
            nudged_at_ms: 0,
            none_since_ms: 0,
            full: 0,
            partial: 0,
            refused: 0,
        }
    }

    /// Those that follow, in order of their connections.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (ConnId, &Follower)> + Clone {
        self.all
            .iter()
            .filter(|(_, f)| f.stage != Stage::Handshake)
            .map(|(id, f)| (*id, f))
    }

    pub(crate) fn len(&self) -> usize {
        self.iter().count()
    }

    /// Whether effects are kept and sent.
    pub(crate) fn is_active(&self) -> bool {
        self.backlog.is_some()
    }

    /// What is known of a connection that has used `REPLCONF`.
    pub(crate) fn handshake(&mut self, id: ConnId) -> &mut Follower {
        self.all.entry(id).or_insert_with(Follower::new)
    }

    /// A connection begins to follow. Its stage is still to be set.
    fn begin(&mut self, id: ConnId) -> &mut Follower {
        self.begun += 1;
        let number = self.begun;
        let follower = self.handshake(id);
        follower.number = number;
        follower
    }

    /// Has a follower be sent no more than its file, if that may be all that it wants: `valkey-cli --cluster backup` says `SYNC`, and no
    /// more. `false`: it has the file, or needs the stream.
    fn limit_to_file(&mut self, id: ConnId) -> bool {
        let has_yet_to_get_it = |stage| matches!(stage, Stage::Waiting | Stage::Receiving(_));
        let follower = self.all.get_mut(&id);
        let backup = follower.filter(|f| f.silent && has_yet_to_get_it(f.stage));
        backup.map(|f| f.rdb_only = true).is_some()
    }

    /// A connection, if it follows.
    pub(crate) fn get_mut(&mut self, id: ConnId) -> Option<&mut Follower> {
        self.all
            .get_mut(&id)
            .filter(|f| f.stage != Stage::Handshake)
    }

    /// What the backlog takes of memory, but for the last `most` bytes of the stream.
    pub(crate) fn bytes_beyond(&self, most: usize) -> usize {
        let backlog = self.backlog.as_ref();
        backlog.map_or(0, |b| b.memory() - b.len().min(most))
    }

    /// Sends a piece to those that have all that comes before it. Others get it out of the backlog.
    fn feed(&mut self, bytes: &[u8], end: JournalPos, around: &mut Around<'_>) {
        let Some(backlog) = &mut self.backlog else {
            return;
        };
        if backlog.len() == 0 {
            for client in self.expected.keys() {
                tracing::debug!(
                    "Dual channel replication: Attach replica rdb client {client} to repl buf block"
                );
            }
        }
        backlog.push(bytes);
        debug_assert_eq!(backlog.end(), end.0);
        self.trim(around.settings.backlog_bytes);
        for (id, f) in &self.all {
            if f.stage == Stage::Online
                && f.given.is_none()
                && let Some(c) = around.conns.get_mut(*id)
            {
                c.out.buf.extend_from_slice(bytes);
                around.stats.streamed_out += bytes.len() as u64;
                around.dirty.add(c);
            }
        }
    }

    /// Keeps no more of the stream than the last `most` bytes, and what followers lack.
    fn trim(&mut self, most: usize) {
        let Some(backlog) = &mut self.backlog else {
            return;
        };
        let lacking = self.all.values().filter_map(Follower::kept_from);
        let expected = self.expected.values().map(|it| it.from);
        backlog.trim(most, lacking.chain(expected).min());
    }

    /// First offset kept, counted from 1 as the protocol does, and how many bytes.
    pub(crate) fn backlog(&self) -> Option<(u64, usize)> {
        let b = self.backlog.as_ref()?;
        Some((b.start() + 1, b.len()))
    }

    /// The turn's own work took so long.
    pub(crate) fn learn(&mut self, cpu_us: u64) {
        if let Some(transfer) = &mut self.transfer {
            transfer.learn(cpu_us);
        }
    }

    /// The stream's name.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    pub(crate) fn before(&self) -> Option<&StreamStart> {
        self.before.as_ref()
    }

    pub(crate) fn selected_before(&self) -> Option<u16> {
        self.selected_before
    }

    /// The file that is being sent.
    pub(crate) fn transfer(&self) -> Option<&Transfer> {
        self.transfer.as_ref()
    }

    pub(crate) fn feeds_at_ms(&self) -> Option<u64> {
        self.feeds_at_ms
    }

    /// Full synchronizations, for `INFO`.
    pub(crate) fn full(&self) -> u64 {
        self.full
    }

    /// Partial ones.
    pub(crate) fn partial(&self) -> u64 {
        self.partial
    }

    /// Partial ones that were refused.
    pub(crate) fn refused(&self) -> u64 {
        self.refused
    }

    /// Has followers asked for acknowledgements with the end of the turn.
    pub(crate) fn ask_for_acks(&mut self) {
        self.wants_acks = true;
    }

    /// `DEBUG PAUSE-AFTER-FORK`
    pub(crate) fn set_pauses(&mut self, pauses: bool) {
        self.pauses = pauses;
    }

    /// `DEBUG DELAY-RDB-CLIENT-FREE-SECONDS`
    pub(crate) fn set_grace(&mut self, seconds: u64) {
        self.grace_s = seconds;
    }

    /// Whether a connection follows.
    pub(crate) fn is_follower(&self, id: ConnId) -> bool {
        self.all
            .get(&id)
            .is_some_and(|f| f.stage != Stage::Handshake)
    }

    /// Whether a connection is sent the stream.
    pub(crate) fn is_online(&self, id: ConnId) -> bool {
        let follower = self.all.get(&id);
        follower.is_some_and(|f| f.stage == Stage::Online)
    }

    /// Whether every replica has all of the stream. One that still gets its file, or loads it, has
    /// not: what was written since the file was begun may be nowhere else. Nobody waits for those
    /// of a durable shard, which begin anew with its next leader.
    pub(crate) fn followers_are_level(&self, core: &Core) -> bool {
        let end = core.shard.journal.position().0;
        let has_all = |f: &Follower| f.stage == Stage::Online && f.acked >= end;
        let mut replicas = self.iter().filter(|(_, f)| f.is_replica());
        core.settings.mode.is_durable()
            || self.expected.is_empty() && replicas.all(|(_, f)| has_all(f))
    }

    /// Whether one of those that get the stream has it up to there, or there are none.
    pub(crate) fn is_on_follower(&self, upto: JournalPos) -> bool {
        let online = self.all.values();
        let online = online.filter(|f| f.stage == Stage::Online && !f.silent);
        let furthest = online.map(|f| f.acked).max();
        furthest.is_none_or(|acked| acked >= upto.0)
    }

    /// Whether fewer followers are near than `min-replicas-to-write` asks for.
    pub(crate) fn lacks_followers(&self, core: &Core) -> bool {
        self.good_followers(core) < core.settings.replicas_min
    }

    /// How many followers are near enough to count for `min-replicas-to-write`. In a durable shard
    /// its data nodes count.
    pub(crate) fn good_followers(&self, core: &Core) -> usize {
        if core.settings.mode.is_durable() {
            return self.near_members;
        }
        let now_s = core.now.unix_us / 1_000_000;
        let near = |f: &&Follower| {
            f.stage == Stage::Online
                && now_s.saturating_sub(f.acked_at_s) <= core.settings.replica_lag_max_s
        };
        self.all.values().filter(near).count()
    }

    /// A follower that can take over, if there is one at this address.
    pub(crate) fn follower_at(&self, core: &Core, host: &str, port: u16) -> Option<ConnId> {
        let here = |(id, f): &(ConnId, &crate::followers::Follower)| {
            f.port == port && address(core, *id, f).eq_ignore_ascii_case(host)
        };
        self.iter().find(here).map(|(id, _)| id)
    }

    /// How many followers have the stream on their disks up to there.
    pub(crate) fn count_synced(&self, upto: JournalPos) -> usize {
        let others = self
            .iter()
            .filter(|(_, f)| f.synced >= upto.0 && f.says_synced);
        others.count()
    }
}

impl Sink for Followers {
    fn take(&mut self, piece: &mut Piece<'_>, around: &mut Around<'_>) {
        if piece.stream.is_empty() || !self.is_active() {
            return;
        }
        match around.settings.mode.is_durable() {
            true => {
                let effects = (piece.end, piece.stream.to_vec());
                self.uncommitted.push_back(effects);
            }
            false => self.feed(piece.stream, piece.end, around),
        }
    }

    fn on_durable(&mut self, upto: JournalPos, around: &mut Around<'_>) {
        let is_committed = |(end, _): &(JournalPos, Vec<u8>)| *end <= upto;
        while self.uncommitted.front().is_some_and(is_committed) {
            if let Some((end, bytes)) = self.uncommitted.pop_front() {
                self.feed(&bytes, end, around);
            }
        }
    }

    /// Replicas need a full synchronization. Backups go on.
    fn on_break(&mut self, around: &mut Around<'_>) {
        self.uncommitted.clear();
        self.backlog = None;
        let all = self.iter().filter(|(_, f)| !f.rdb_only);
        for id in all.map(|(id, _)| id).collect::<Vec<ConnId>>() {
            if !self.limit_to_file(id)
                && let Some(c) = around.conns.get_mut(id)
            {
                c.close_when(Close::Now);
                around.dirty.add(c);
            }
        }
    }
}
