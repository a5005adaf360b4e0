//! Followers of a node under `durability async`: connections that are sent an RDB file and then the effects, by Valkey's
//! replication protocol.
//!
//! What they are sent is the bytes that [`Executor::flush_effects`] hands to the journal; their count is the
//! replication offset. The last ones are kept in a [`Backlog`], so that a follower that was away for a moment goes on
//! where it was. Without followers and backlog no effects are encoded at all.
//!
//! The leader of a durable shard has followers as well: servers that are no members of it. They get
//! what is committed, and begin anew with the next leader.

mod backlog;
mod dual_channel;
mod feed;
pub(crate) mod shown;
mod transfer;

pub(crate) use transfer::Transfer;

use crate::connection::{Close, ConnId, ReplyMode};
use crate::core::Ending;
use crate::executor::Executor;
use crate::following::StreamStart;
use crate::journal::JournalPos;
use crate::sessions::describe::client_for_log;
use crate::sinks::{Around, Piece, Sink};
use backlog::Backlog;
use dual_channel::Expected;
use holdfast_ids::NodeId;
use holdfast_raft_log::planted::planted;
use holdfast_resp::write;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How often those that wait for a file hear of this node.
const NUDGE_MS: u64 = 1000;
/// For each so many bytes of data a file waits a second for others that need it, too. To send them
/// takes several.
const BYTES_A_SECOND: u64 = 512 << 20;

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
    pub(crate) id: String,
    /// What it was called before, and up to which offset it was the same.
    pub(crate) before: Option<StreamStart>,
    /// The database that the stream had selected when this node was started, as long as it has no other history.
    pub(crate) selected_before: Option<u16>,
    pub(crate) transfer: Option<Transfer>,
    /// Replicas that have yet to ask for what is behind their file, by the client that gets the
    /// file.
    expected: BTreeMap<u64, Expected>,
    /// For how many seconds more they are expected once they have it.
    pub(crate) grace_s: u64,
    /// When followers that lack a part of the stream are given more of it, by the monotonic clock.
    pub(crate) feeds_at_ms: Option<u64>,
    /// `DEBUG PAUSE-AFTER-FORK`: the process stops itself in each full synchronization on two
    /// connections.
    pub(crate) pauses: bool,
    /// Connections that are answered behind that.
    unanswered: Vec<ConnId>,
    /// Under `durability quorum`, with `min-replicas-to-write`: how many replicas of the shard were
    /// near when it was looked last.
    near_members: usize,
    /// Somebody waits for acknowledgements (`WAIT`).
    pub(crate) wants_acks: bool,
    pinged_at_ms: u64,
    /// When those that wait for a file last heard of this node.
    nudged_at_ms: u64,
    none_since_ms: u64,
    pub(crate) full: u64,
    pub(crate) partial: u64,
    pub(crate) refused: u64,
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
}

impl Sink for Followers {
    fn take(&mut self, piece: &mut Piece<'_>, around: &mut Around<'_>) {
        if piece.stream.is_empty() || !self.is_active() {
            return;
        }
        match around.settings.quorum {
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
}

impl Executor {
    /// Whether a connection follows.
    pub(crate) fn is_follower(&self, id: ConnId) -> bool {
        self.followers
            .all
            .get(&id)
            .is_some_and(|f| f.stage != Stage::Handshake)
    }

    /// Whether a connection is sent the stream.
    pub(crate) fn is_online(&self, id: ConnId) -> bool {
        let follower = self.followers.all.get(&id);
        follower.is_some_and(|f| f.stage == Stage::Online)
    }

    /// `SYNC` and `PSYNC`: `asked` is the stream's name and the offset of the next byte, counted from 1.
    pub(crate) fn follow(&mut self, id: ConnId, asked: Option<(&[u8], i64)>) {
        self.flush_effects();
        let now_s = self.core.now.unix_us / 1_000_000;
        if let Some((name, offset)) = asked {
            if self.goes_on(id, name, offset) {
                return;
            }
            self.followers.refused += u64::from(!name.starts_with(b"?"));
            if self.followers.handshake(id).takes_dual_channel {
                tracing::info!(
                    "Dual channel replication: The replica is capable of dual channel synchronization, and partial \
                     sync isn't possible. Full sync will continue with dedicated RDB channel."
                );
                return write::simple(self.core.out(id), "DUALCHANNELSYNC");
            }
        }
        self.followers.full += 1;
        let follower = self.followers.begin(id);
        follower.stage = Stage::Waiting;
        follower.silent = asked.is_none();
        follower.acked_at_s = now_s;
        if self.followers.transfer.is_some() {
            tracing::info!("Current BGSAVE has socket target. Waiting for next BGSAVE for SYNC");
        }
        // A backup of a durable shard needs no stream.
        if !self.core.settings.quorum || !self.followers.handshake(id).rdb_only {
            self.begin_stream();
        }
        if let Some(c) = self.core.conns.get_mut(id) {
            c.reply = ReplyMode::Off;
            c.follows = true;
        }
    }

    /// Sends a follower what it has missed, if that is still there.
    fn goes_on(&mut self, id: ConnId, name: &[u8], offset: i64) -> bool {
        let wanted = u64::try_from(offset).ok().and_then(|n| n.checked_sub(1));
        let (Some(from), Some(backlog)) = (wanted, &self.followers.backlog) else {
            return false;
        };
        let was_called = |before: &StreamStart| {
            let shared = from <= before.offset || planted("own_keys_kept");
            name.eq_ignore_ascii_case(before.id.as_bytes()) && shared
        };
        let is_known = name.eq_ignore_ascii_case(self.followers.id.as_bytes())
            || self.followers.before.as_ref().is_some_and(was_called);
        let (first, last) = (backlog.start() + 1, backlog.end());
        if !is_known {
            tracing::info!(
                "Partial resynchronization not accepted: the replica asked for '{}' from {offset}, \
                 and there is '{}' from {first} to {last}",
                String::from_utf8_lossy(name),
                self.followers.id
            );
            return false;
        }
        if from < backlog.start() || from > backlog.end() {
            let peer = self.core.conns.get(id).map(|c| c.info.peer_name());
            tracing::info!(
                "Unable to partial resync with replica {} for lack of backlog (Replica request was {}:{offset}, \
                 and I can only reply with the range [{first}, {last}]).",
                peer.unwrap_or_default(),
                String::from_utf8_lossy(name)
            );
            return false;
        }
        let file_client = self.followers.expected_by(id);
        let Some(c) = self.core.conns.get_mut(id) else {
            return true;
        };
        let line = match self.followers.all.get(&id) {
            Some(f) if f.takes_new_id => format!("+CONTINUE {}\r\n", self.followers.id),
            _ => "+CONTINUE\r\n".into(),
        };
        c.out.buf.extend_from_slice(line.as_bytes());
        let missing = backlog.end() - from;
        tracing::info!(
            "Partial resynchronization request accepted. Sending {missing} bytes of backlog starting from offset \
             {offset}."
        );
        self.followers.partial += 1;
        let now_s = self.core.now.unix_us / 1_000_000;
        let follower = self.followers.begin(id);
        follower.acked_at_s = now_s;
        (follower.stage, follower.given) = match file_client {
            Some(_) => (Stage::Loading(from), None),
            None => (Stage::Online, Some(from)),
        };
        if let Some(client) = file_client {
            // From now on the stream is kept for this connection.
            self.followers.expected.remove(&client);
        }
        // Its line stands already.
        self.suppress_replies(id);
        true
    }

    /// What the connection's commands say from now on is not sent; what is in its buffer is.
    fn suppress_replies(&mut self, id: ConnId) {
        self.core.current.note_push();
        if let Some(c) = self.core.conns.get_mut(id) {
            c.reply = ReplyMode::Off;
            c.follows = true;
        }
        self.core.mark_dirty(id);
    }

    /// Has effects encoded and kept from now on.
    fn begin_stream(&mut self) {
        if self.followers.backlog.is_some() {
            return;
        }
        let is_plain = self.core.shard.journal.plain().is_some();
        if !is_plain && self.core.shard.journal.serving().is_none() {
            return;
        }
        // The stream begins behind them.
        self.followers.uncommitted.clear();
        self.followers.backlog = Some(Backlog::new(self.core.shard.journal.position().0));
        self.followers.is_new = true;
        self.encode_effects();
        self.core.fx.reset_stream();
        // A new stream needs a new name: whoever knew the old one knows nothing of this.
        self.followers.id = self.core.random_id();
        self.followers.before = None;
        self.followers.pinged_at_ms = self.core.now.mono_ms();
        tracing::info!(
            "Replication backlog created, my new replication ID is '{}'",
            self.followers.id
        );
    }

    pub(crate) fn end_stream(&mut self) {
        self.flush_effects();
        self.followers.backlog = None;
        self.followers.before = None;
        self.encode_effects();
    }

    /// Has effects encoded while anybody wants them: also slots that are on their way. A replica's followers are
    /// sent what it was sent itself. Only its append-only file gets what clients write there.
    pub(crate) fn encode_effects(&mut self) {
        let is_logged = self.log.wants_effects();
        let wanted = match self.core.follows() {
            true => is_logged && !self.core.settings.replica_read_only,
            false => is_logged || self.followers.is_active() || self.migrates(),
        };
        if let Some(journal) = self.core.shard.journal.plain() {
            journal.set_wants_effects(wanted);
            self.core.fx.set_enabled(wanted);
        }
    }

    fn set_position(&mut self, offset: u64) {
        if let Some(journal) = self.core.shard.journal.plain() {
            journal.set_position(JournalPos(offset));
        }
    }

    /// This node's data are those of a stream of another primary.
    pub(crate) fn adopt_stream(&mut self, start: StreamStart) {
        self.set_position(start.offset);
        self.followers.backlog = Some(Backlog::new(start.offset));
        self.followers.is_new = false;
        self.followers.id = start.id;
        self.followers.before = None;
        self.followers.none_since_ms = self.core.now.mono_ms();
    }

    /// The stream goes on under another name. Followers come back at once, and learn it.
    pub(crate) fn rename_stream(&mut self, id: String) {
        let offset = self.core.shard.journal.position().0;
        let id = std::mem::replace(&mut self.followers.id, id);
        let goes_on = self.followers.is_active();
        self.followers.before = goes_on.then_some(StreamStart { id, offset });
        self.followers.selected_before = None;
        self.drop_followers();
    }

    /// What this node executes from now on is a history of its own. Whoever has what was before can go on with it.
    pub(crate) fn begin_history(&mut self) {
        let id = self.core.random_id();
        if self.followers.is_active() {
            let (offset, old) = (self.core.shard.journal.position().0 + 1, &self.followers.id);
            tracing::info!(
                "Setting secondary replication ID to {old}, valid up to offset: {offset}. New replication ID is {id}"
            );
        }
        self.rename_stream(id);
        self.followers.none_since_ms = self.core.now.mono_ms();
    }

    /// Closes the connections of all followers.
    pub(crate) fn drop_followers(&mut self) {
        self.give_up_transfer();
        self.followers.expected.clear();
        let all: Vec<ConnId> = self.followers.iter().map(|(id, _)| id).collect();
        for id in all {
            self.core.close_client(id, Close::Now);
        }
    }

    /// Goes on with the stream that the file names from which this node has started.
    pub(crate) fn go_on_with_history(&mut self) {
        let Some((start, db)) = self.persist.take_history() else {
            return;
        };
        self.select_streamed_db(db);
        self.followers.selected_before = Some(db);
        let id = match self.core.follows() {
            true => start.id.clone(),
            false => self.core.random_id(),
        };
        let before = (!self.core.follows()).then(|| start.clone());
        self.adopt_stream(StreamStart { id, ..start });
        self.followers.before = before;
        self.encode_effects();
    }

    /// What the primary has sent, and was executed, goes on to this node's followers. Those of a durable shard read its log.
    pub(crate) fn feed_on(&mut self, bytes: &[u8]) {
        self.feed_on_as(bytes, bytes);
    }

    /// [`Executor::feed_on`] where the append-only file is to have something else in its place.
    pub(crate) fn feed_on_as(&mut self, bytes: &[u8], logged: &[u8]) {
        if !bytes.is_empty() && !self.core.settings.quorum {
            self.pour(Piece {
                file: logged,
                ..Piece::new(bytes)
            });
        }
    }

    /// This node leads its durable shard no more. Whoever has followed it begins anew with the next
    /// leader. Backups go on.
    pub(crate) fn end_committed_stream(&mut self) {
        if !self.core.settings.quorum {
            return;
        }
        self.followers.uncommitted.clear();
        self.followers.backlog = None;
        let all = self.followers.iter().filter(|(_, f)| !f.rdb_only);
        for id in all.map(|(id, _)| id).collect::<Vec<ConnId>>() {
            if !self.followers.limit_to_file(id) {
                self.core.close_client(id, Close::Now);
            }
        }
    }

    /// Puts something of ours into the stream, unless that is a primary's.
    pub(crate) fn append_to_stream(&mut self, argv: &[&[u8]]) {
        if !self.core.follows() {
            self.core.fx.propagate_bare(argv);
        }
        self.flush_effects();
    }

    /// Whether nothing of ours may be put into the stream. Whoever is about to take over waits for
    /// its end. And a leader that hands a durable shard over must execute nothing that is not logged
    /// any more: it would have to build its memory anew. A primary that ends may have said who takes
    /// its place, and nothing comes behind that.
    pub(crate) fn is_stream_still(&self) -> bool {
        self.following.is_taken_over()
            || self.core.settings.quorum && self.core.shard.served.is_paused()
            || self.core.ending() != Ending::Running
    }

    /// The part of a turn's end that is the followers'.
    pub(crate) fn followers_turn(&mut self) {
        if !self.is_stream_still()
            && std::mem::take(&mut self.followers.wants_acks)
            && self.followers.is_active()
            && self.followers.len() > 0
            && !self.core.follows()
        {
            self.append_to_stream(&[b"REPLCONF", b"GETACK", b"*"]);
        }
        if self.followers.transfer.is_none() && self.is_transfer_due() {
            self.begin_transfer();
        }
        if self.followers.transfer.is_some() {
            self.transfer_turn();
        }
    }

    /// Whether followers wait for a file, and no more need be waited for that could share it.
    fn is_transfer_due(&self) -> bool {
        if self.awaits_base() && !self.is_copy() && !self.log.base_has_failed() {
            // Clients' writes wait for the base. Each of its steps would give keys to this file as
            // well, and the slowest follower would decide how long they wait.
            return false;
        }
        let waiting = self.followers.all.values();
        let waiting = waiting.filter(|f| f.stage == Stage::Waiting);
        let Some(first_s) = waiting.clone().map(|f| f.acked_at_s).min() else {
            return false;
        };
        // Whoever comes a moment later has to wait until this file is sent. When a primary is back,
        // all of its replicas come within a second or two. Where there is little data, that is no
        // reason to wait.
        let most_s = self.core.config.size("repl-diskless-sync-delay") as u64;
        let delay_s = match self.core.config.is_given("repl-diskless-sync-delay") {
            true => most_s,
            false => most_s.min(self.core.used_memory() / BYTES_A_SECOND),
        };
        let enough = self.core.config.size("repl-diskless-sync-max-replicas");
        let now_s = self.core.now.unix_us / 1_000_000;
        // If the clock was put back since, it would be long before it says that the time is over.
        let was_put_back = now_s < first_s;
        was_put_back || now_s - first_s >= delay_s || enough > 0 && waiting.count() >= enough
    }

    /// Sends the follower the stream from `from` on.
    fn put_online(&mut self, id: ConnId, from: u64) {
        let now_s = self.core.now.unix_us / 1_000_000;
        if self.followers.all.get(&id).is_some_and(|f| f.rdb_only) {
            return self.core.close_client(id, Close::AfterReplies);
        }
        let (Some(follower), Some(backlog)) =
            (self.followers.all.get_mut(&id), &self.followers.backlog)
        else {
            return;
        };
        if from < backlog.start() || from > backlog.end() {
            // It had asked for the file alone, and has changed its mind.
            return self.core.close_client(id, Close::Now);
        }
        follower.stage = Stage::Online;
        // Not now: the command under way may be its own, whose replies are not sent.
        follower.given = Some(from);
        follower.acked_at_s = now_s;
        tracing::info!("Synchronization with replica succeeded");
        if self.core.shard.journal.position().0 == 0 && !self.core.follows() {
            // An offset of zero says that nothing was ever written.
            self.append_to_stream(&[b"PING"]);
        }
    }

    /// `REPLCONF ACK`.
    pub(crate) fn on_follower_ack(&mut self, id: ConnId, offset: u64, synced: Option<u64>) {
        let now_s = self.core.now.unix_us / 1_000_000;
        let Some(follower) = self.followers.get_mut(id) else {
            return;
        };
        follower.acked = follower.acked.max(offset);
        if let Some(synced) = synced {
            follower.synced = synced;
            follower.says_synced = true;
        }
        follower.acked_at_s = now_s;
        if let Stage::Ending(from) | Stage::Loading(from) = follower.stage {
            self.put_online(id, from);
        }
        self.tell_acks();
    }

    /// Whether every replica has all of the stream. One that still gets its file, or loads it, has
    /// not: what was written since the file was begun may be nowhere else. Nobody waits for those
    /// of a durable shard, which begin anew with its next leader.
    pub(crate) fn followers_are_level(&self) -> bool {
        let end = self.core.shard.journal.position().0;
        let has_all = |f: &Follower| f.stage == Stage::Online && f.acked >= end;
        let mut replicas = self.followers.iter().filter(|(_, f)| f.is_replica());
        self.core.settings.quorum
            || self.followers.expected.is_empty() && replicas.all(|(_, f)| has_all(f))
    }

    /// Whether one of those that get the stream has it up to there, or there are none.
    pub(crate) fn is_on_follower(&self, upto: JournalPos) -> bool {
        let online = self.followers.all.values();
        let online = online.filter(|f| f.stage == Stage::Online && !f.silent);
        let furthest = online.map(|f| f.acked).max();
        furthest.is_none_or(|acked| acked >= upto.0)
    }

    /// `WAIT` counts by the journal.
    fn tell_acks(&mut self) {
        let acks = self
            .followers
            .all
            .values()
            .filter(|f| f.stage == Stage::Online)
            .map(|f| f.acked)
            .collect();
        if let Some(journal) = self.core.shard.journal.plain() {
            journal.set_acks(acks);
        }
    }

    /// A follower has sent a command that is answered. Its connection has no place for replies.
    #[cold]
    pub(crate) fn on_reply_to_follower(&mut self, id: ConnId, reply: &[u8]) {
        let name = match self.core.conns.get(id).map(|c| c.last_command) {
            None | Some(u16::MAX) => "<unknown>".to_owned(),
            Some(n) => self.core.table.entry(n).full_name.clone(),
        };
        if let Some(error) = reply.strip_prefix(b"-") {
            self.core.stats.unexpected_errors += 1;
            tracing::error!(
                "== CRITICAL == This primary is sending an error to its replica: '{}' after processing the command \
                 '{name}'",
                String::from_utf8_lossy(error).trim_end()
            );
        }
        let client = client_for_log(&self.core, &self.access.users, id);
        tracing::warn!("Replica generated a reply to command '{name}', disconnecting it: {client}");
        self.core.close_client(id, Close::Now);
    }

    /// The connection is gone.
    pub(crate) fn forget_follower(&mut self, id: ConnId) {
        if let Some(gone) = self.followers.all.remove(&id) {
            if gone.stage != Stage::Handshake
                && !gone.rdb_only
                && let Some(c) = self.core.conns.get(id)
            {
                tracing::info!("Connection with replica {} lost.", c.info.peer_name());
            }
            self.end_file_channel(id, &gone);
            self.followers.trim(self.core.settings.backlog_bytes);
            self.tell_acks();
            if self.followers.len() == 0 {
                self.followers.none_since_ms = self.core.now.mono_ms();
            }
        }
    }

    /// Whether fewer followers are near than `min-replicas-to-write` asks for.
    pub(crate) fn lacks_followers(&self) -> bool {
        self.good_followers() < self.core.settings.replicas_min
    }

    /// How many followers are near enough to count for `min-replicas-to-write`. In a durable shard
    /// its data nodes count.
    pub(crate) fn good_followers(&self) -> usize {
        if self.core.settings.quorum {
            return self.followers.near_members;
        }
        let now_s = self.core.now.unix_us / 1_000_000;
        let near = |f: &&Follower| {
            f.stage == Stage::Online
                && now_s.saturating_sub(f.acked_at_s) <= self.core.settings.replica_lag_max_s
        };
        self.followers.all.values().filter(near).count()
    }

    /// On the primary of a durable shard: counts its replicas that are near. To ask the log with
    /// each write would take too long.
    pub(crate) fn count_near_members(&mut self) {
        if !self.core.settings.quorum || self.core.settings.replicas_min == 0 {
            return;
        }
        let limit = Duration::from_secs(self.core.settings.replica_lag_max_s);
        let members = self.core.shard.journal.replicas().into_iter();
        let near = members.filter(|member| member.acked.is_some() && member.silent <= limit);
        self.followers.near_members = near.count();
    }

    /// An empty line each second says to those that wait long for a file that this node is there.
    fn nudge_waiting(&mut self) {
        let (now_ms, now_s) = (self.core.now.mono_ms(), self.core.now.unix_us / 1_000_000);
        if now_ms.saturating_sub(self.followers.nudged_at_ms) < NUDGE_MS {
            return;
        }
        self.followers.nudged_at_ms = now_ms;
        for (id, follower) in &self.followers.all {
            if follower.stage == Stage::Waiting
                && now_s.saturating_sub(follower.acked_at_s) > 1
                && let Some(c) = self.core.conns.get_mut(*id)
            {
                c.out.buf.push(b'\n');
                self.core.dirty.add(c);
            }
        }
    }

    /// What is due some times a second.
    pub(crate) fn followers_cron(&mut self) {
        if !self.followers.is_active() {
            return;
        }
        self.expected_cron();
        self.nudge_waiting();
        if let Some(backlog) = &mut self.followers.backlog {
            backlog.free_some();
        }
        let now = self.core.now.mono_ms();
        if self.followers.len() == 0 {
            let ttl_ms = self.core.config.size("repl-backlog-ttl") as u64 * 1000;
            // Others of the same primary may go on with this node later.
            if ttl_ms > 0
                && self.followers.expected.is_empty()
                && !self.core.follows()
                && now.saturating_sub(self.followers.none_since_ms) > ttl_ms
            {
                tracing::info!("Replication backlog freed without connected replicas.");
                self.end_stream();
                // Nobody counts what is written from now on. Whoever compares offsets must not
                // believe that nothing is.
                self.followers.id = self.core.random_id();
            }
            return;
        }
        let period_ms = self.core.config.size("repl-ping-replica-period") as u64 * 1000;
        let is_due = now.saturating_sub(self.followers.pinged_at_ms) >= period_ms;
        if is_due && !self.core.follows() && !self.is_stream_still() {
            self.followers.pinged_at_ms = now;
            self.append_to_stream(&[b"PING"]);
        }
        let now_s = self.core.now.unix_us / 1_000_000;
        let timeout_s = self.core.config.size("repl-timeout") as u64;
        let limit = self.core.settings.output_replica.hard_bytes as u64;
        let end = self.core.shard.journal.position().0;
        let mut doomed = Vec::new();
        for (id, f) in &self.followers.all {
            let mut silent_s = now_s.saturating_sub(f.acked_at_s);
            if let Some(c) = self.core.conns.get(*id) {
                // While it loads its file it sends empty lines.
                silent_s = silent_s.min(now.saturating_sub(c.last_seen_ms) / 1000);
            }
            let late = f.is_to_answer() && silent_s > timeout_s;
            // The stream is kept for it alone.
            let behind = f
                .kept_from()
                .is_some_and(|from| limit > 0 && end.saturating_sub(from) > limit);
            if late || behind {
                doomed.push((*id, behind));
            }
        }
        for (id, behind) in doomed {
            // Only a durable shard limits what a snapshot holds for somebody who reads slowly.
            if behind && self.core.settings.quorum && self.followers.limit_to_file(id) {
                continue;
            }
            if behind {
                self.core.stats.output_limit_disconnections += 1;
                self.core.warn_output_limit(id);
            } else {
                tracing::warn!("Disconnecting timedout replica");
            }
            self.core.close_client(id, Close::Now);
        }
    }
}
