//! The primary's side of Valkey's replication protocol. A replica receives an
//! RDB file and then the stream of effects, the replicable commands that writes produce.
//!
//! The stream consists of the bytes that `Executor::flush_effects` hands to the journal, and their
//! count is the replication offset. The most recent bytes are kept in a [`Backlog`], so that a
//! replica can resume after a brief disconnect. With no replicas and no backlog, effects are not
//! encoded at all.
//!
//! The leader of a durable shard can also have replicas, which are servers outside the shard. They
//! receive only committed effects, and need a full resync after a leader change.

mod backlog;
mod cluster;
mod cron;
mod dual_channel;
mod feed;
pub(crate) mod listing;
mod payloads;
pub(crate) mod serve;
mod stream;
mod sync;
mod transfer;

pub(crate) use cron::primary_cron;
pub(crate) use transfer::Transfer;

use crate::account::Charge;
use crate::connection::{Close, ConnId};
use crate::core::Core;
use crate::core::sinks::{Piece, Sink, SinkContext};
use crate::journal::JournalPos;
use crate::persistence::rdb::aux_fields::StreamStart;
use backlog::Backlog;
use dual_channel::Expected;
use holdfast_ids::NodeId;
use listing::address;
use std::collections::{BTreeMap, VecDeque};

/// The backlog exceeds its size by at most this much while a write is appended.
const TRIM_STEP_BYTES: usize = 1 << 20;

/// A replica's synchronization stage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The connection has only sent `REPLCONF` so far.
    #[default]
    Handshake,
    /// Waiting for an RDB transfer to start.
    Waiting,
    /// Receiving the RDB file. The stream continues from this offset.
    Receiving(u64),
    /// The whole file has been sent. The stream continues once the replica acknowledges it.
    Sent(u64),
    /// Receiving the file on another connection. The stream has been sent up to this offset.
    Loading(u64),
    /// Synchronized and receiving the stream.
    Online,
}

/// A replica connection, possibly still in its handshake.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplicaConn {
    pub stage: Stage,
    /// The 1-based order in which this replica started replicating.
    pub number: u64,
    /// The offset sent so far, while an online replica is catching up from the backlog.
    sent_offset: Option<u64>,
    /// The last acknowledged offset. `acked_at_s` is its time in Unix seconds.
    pub acked: u64,
    pub acked_at_s: u64,
    /// The replica's port and address, from `REPLCONF listening-port` and `ip-address`.
    pub port: u16,
    pub address: Option<String>,
    /// The offset that the replica has synced to disk, if it reports one.
    pub synced: Option<u64>,
    /// The replica's capabilities, from `REPLCONF capa eof` and `capa psync2`.
    pub takes_eof_mark: bool,
    pub capa_psync2: bool,
    /// The replica supports dual-channel synchronization.
    pub takes_dual_channel: bool,
    /// `REPLCONF version`, as `major << 16 | minor << 8 | patch`.
    pub version: u32,
    /// Set by `REPLCONF set-cluster-node-id`.
    pub node: Option<NodeId>,
    /// `REPLCONF rdb-only`: send only the RDB file, without the stream.
    pub rdb_only: bool,
    /// `REPLCONF rdb-filter-only`: omit the keys from the RDB file.
    pub without_keys: bool,
    /// The replica used `SYNC` and sends no acknowledgements.
    pub silent: bool,
    /// `REPLCONF rdb-channel`: this connection carries only the file, and another one carries the
    /// stream.
    pub is_file_channel: bool,
    /// `REPLCONF set-rdb-client-id`: the client ID of this replica's file channel.
    pub file_client: Option<u64>,
    /// Whether the log has warned that this replica may have rejected a payload.
    may_lack_keys: bool,
}

impl ReplicaConn {
    /// Returns the offset from which the backlog must be retained for this replica, if any.
    fn kept_from(&self) -> Option<u64> {
        match self.stage {
            Stage::Loading(from) => Some(from),
            Stage::Online => self.sent_offset,
            _ if self.rdb_only => None,
            Stage::Receiving(from) | Stage::Sent(from) => Some(from),
            Stage::Handshake | Stage::Waiting => None,
        }
    }

    /// Returns whether this is a real replica, rather than a tool that only wants the file or never
    /// acknowledges.
    fn is_replica(&self) -> bool {
        self.is_file_channel || !self.silent && !self.rdb_only
    }

    /// Returns whether the replica must send a heartbeat every second. One that does not is
    /// disconnected, since the stream is being retained for it.
    fn must_send_heartbeats(&self) -> bool {
        match self.stage {
            Stage::Online => !self.silent,
            Stage::Sent(_) => !self.silent && !self.rdb_only,
            _ => false,
        }
    }

    /// Returns the stage name as shown in `INFO`.
    pub fn state(&self) -> &'static str {
        match self.stage {
            Stage::Handshake | Stage::Waiting => "wait_bgsave",
            // Valkey also reports a diskless transfer this way, since the file is generated while
            // it is sent.
            Stage::Receiving(_) if self.takes_eof_mark => "wait_bgsave",
            Stage::Sent(_) if self.rdb_only => "rdb_transmitted",
            Stage::Receiving(_) | Stage::Sent(_) => "send_bulk",
            Stage::Loading(_) => "bg_transfer",
            Stage::Online => "online",
        }
    }

    /// Returns the connection type as shown in `INFO`.
    pub fn channel(&self) -> &'static str {
        match self.stage {
            _ if self.is_file_channel => "rdb-channel",
            Stage::Loading(_) => "main-channel",
            _ => "replica",
        }
    }
}

/// All replicas and the state of the replication stream.
#[derive(Default)]
pub struct Replicas {
    all: BTreeMap<ConnId, ReplicaConn>,
    /// Number of replicas that have started replicating so far.
    begun: u64,
    backlog: Option<Backlog>,
    /// The replication stream has just been created, and no replica has been told an offset in it
    /// yet.
    is_new: bool,
    /// Under `durability quorum`, the uncommitted effects with the end position of each entry.
    uncommitted: VecDeque<(JournalPos, Vec<u8>, Charge)>,
    id: String,
    /// The previous replication ID and the offset up to which it is valid.
    before: Option<StreamStart>,
    /// The database that the replication stream had selected, as recorded in the file loaded at
    /// startup. Cleared when the replication ID changes.
    pub(super) selected_before: Option<u16>,
    transfer: Option<Transfer>,
    /// Dual-channel replicas that have yet to request the stream, keyed by the client ID of their
    /// file channel.
    expected: BTreeMap<u64, Expected>,
    /// Seconds that a dual-channel replica may take to request the stream after it has received the
    /// RDB file.
    grace_s: u64,
    /// When to next feed lagging replicas from the backlog, on the monotonic clock.
    feeds_at_ms: Option<u64>,
    /// `DEBUG PAUSE-AFTER-FORK`: the process stops itself during each dual-channel synchronization.
    pauses: bool,
    /// Connections whose reply to `REPLCONF set-rdb-client-id` is delayed by
    /// `DEBUG PAUSE-AFTER-FORK` until the RDB file has been sent.
    unanswered: Vec<ConnId>,
    /// Cached number of shard members within the lag limit, for `min-replicas-to-write` under
    /// `durability quorum`.
    near_members: usize,
    /// A client is waiting for acknowledgements (`WAIT`).
    wants_acks: bool,
    pinged_at_ms: u64,
    /// When the last keepalive was sent to replicas waiting for a file.
    keepalive_at_ms: u64,
    none_since_ms: u64,
    pub(crate) syncs: SyncCounts,
}

/// The numbers of full, partial and rejected partial resyncs, for `INFO`.
#[derive(Default)]
pub(crate) struct SyncCounts {
    pub full: u64,
    pub partial: u64,
    pub refused: u64,
}

impl Replicas {
    /// Resets the synchronization counters.
    pub(crate) fn reset_stats(&mut self) {
        self.syncs = SyncCounts::default();
    }

    /// Creates the state with no replicas and the replication ID `id`.
    pub(crate) fn new(id: String) -> Self {
        Replicas {
            id,
            grace_s: dual_channel::GRACE_S,
            ..Replicas::default()
        }
    }

    /// Iterates over the replicas that are past the handshake, in connection ID order.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (ConnId, &ReplicaConn)> + Clone {
        self.all
            .iter()
            .filter(|(_, f)| f.stage != Stage::Handshake)
            .map(|(id, f)| (*id, f))
    }

    pub(crate) fn len(&self) -> usize {
        self.iter().count()
    }

    /// Returns whether the backlog exists, so that effects are retained and sent.
    pub(crate) fn is_active(&self) -> bool {
        self.backlog.is_some()
    }

    /// Returns the state of a connection that is using `REPLCONF`, creating it if necessary.
    pub(crate) fn handshake(&mut self, id: ConnId) -> &mut ReplicaConn {
        self.all.entry(id).or_default()
    }

    /// Registers a connection as a replica. The caller must set its stage.
    fn begin(&mut self, id: ConnId) -> &mut ReplicaConn {
        self.begun += 1;
        let number = self.begun;
        let replica = self.handshake(id);
        replica.number = number;
        replica
    }

    /// Restricts a `SYNC` client to the RDB file, which may be all that it wants:
    /// `valkey-cli --cluster backup` sends a bare `SYNC`. Returns `false` if the replica already
    /// has the file or needs the stream.
    fn limit_to_file(&mut self, id: ConnId) -> bool {
        let has_yet_to_get_it = |stage| matches!(stage, Stage::Waiting | Stage::Receiving(_));
        let replica = self.all.get_mut(&id);
        let backup = replica.filter(|f| f.silent && has_yet_to_get_it(f.stage));
        backup.map(|f| f.rdb_only = true).is_some()
    }

    /// Returns the replica for a connection, if it is past the handshake.
    pub(crate) fn get_mut(&mut self, id: ConnId) -> Option<&mut ReplicaConn> {
        let replica = self.all.get_mut(&id);
        replica.filter(|f| f.stage != Stage::Handshake)
    }

    /// Appends a chunk to the backlog and sends it to all caught-up replicas. The others get it
    /// from the backlog later.
    fn feed(&mut self, piece: &Piece<'_>, context: &mut SinkContext<'_>) {
        let Some(backlog) = &self.backlog else {
            return;
        };
        if backlog.len() == 0 {
            for client in self.expected.keys() {
                tracing::debug!(
                    "Dual channel replication: Attach replica rdb client {client} to repl buf block"
                );
            }
        }
        let start = backlog.end();
        // Trim after each step, so that the backlog does not hold all of a large write at once.
        for bytes in (piece.parts(piece.stream)).flat_map(|it| it.chunks(TRIM_STEP_BYTES)) {
            if let Some(backlog) = &mut self.backlog {
                backlog.push(bytes);
            }
            self.trim(context.settings.backlog_bytes);
        }
        debug_assert_eq!(self.backlog.as_ref().map(Backlog::end), Some(piece.end.0));
        for (id, f) in &self.all {
            if f.stage == Stage::Online
                && f.sent_offset.is_none()
                && let Some(c) = context.conns.get_mut(*id)
            {
                if let Some(blobs) = piece.blobs {
                    c.out.blobs.append(c.out.buf.len(), blobs.clone());
                }
                c.out.buf.extend_from_slice(piece.stream);
                context.stats.streamed_out += piece.end.0 - start;
                context.dirty.add(c);
            }
        }
    }

    /// Trims the backlog to its last `most` bytes, keeping whatever replicas still need.
    fn trim(&mut self, most: usize) {
        let Some(backlog) = &mut self.backlog else {
            return;
        };
        let lacking = self.all.values().filter_map(ReplicaConn::kept_from);
        let expected = self.expected.values().map(|it| it.from);
        backlog.trim(most, lacking.chain(expected).min());
    }

    /// Returns the backlog's first offset, 1-based as in the protocol, and its length.
    pub(crate) fn backlog(&self) -> Option<(u64, usize)> {
        let b = self.backlog.as_ref()?;
        Some((b.start() + 1, b.len()))
    }

    /// Reports the CPU time of the turn's background work, for pacing the transfer.
    pub(crate) fn learn(&mut self, cpu_us: u64) {
        if let Some(transfer) = &mut self.transfer {
            transfer.saving.learn(cpu_us);
        }
    }

    /// Returns the replication ID.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    pub(crate) fn before(&self) -> Option<&StreamStart> {
        self.before.as_ref()
    }

    /// Returns the RDB transfer in progress, if any.
    pub(crate) fn transfer(&self) -> Option<&Transfer> {
        self.transfer.as_ref()
    }

    pub(crate) fn feeds_at_ms(&self) -> Option<u64> {
        self.feeds_at_ms
    }

    /// Requests acknowledgements from all replicas at the end of the turn.
    pub(crate) fn ask_for_acks(&mut self) {
        self.wants_acks = true;
    }

    /// Applies `DEBUG PAUSE-AFTER-FORK`.
    pub(crate) fn set_pauses(&mut self, pauses: bool) {
        self.pauses = pauses;
    }

    /// Applies `DEBUG DELAY-RDB-CLIENT-FREE-SECONDS`.
    pub(crate) fn set_grace(&mut self, seconds: u64) {
        self.grace_s = seconds;
    }

    /// Returns whether a connection is a replica that is past the handshake.
    pub(crate) fn is_replica_link(&self, id: ConnId) -> bool {
        let replica = self.all.get(&id);
        replica.is_some_and(|f| f.stage != Stage::Handshake)
    }

    /// Returns whether a connection is an online replica.
    pub(crate) fn is_online(&self, id: ConnId) -> bool {
        let replica = self.all.get(&id);
        replica.is_some_and(|f| f.stage == Stage::Online)
    }

    /// Returns whether every replica has acknowledged the whole stream. A replica that is still
    /// receiving or loading its RDB file has not, because it lacks the writes since the snapshot.
    ///
    /// Always `true` under `durability quorum`. The Raft log keeps the writes there, and these
    /// replicas resynchronize with the next leader.
    pub(crate) fn replicas_are_caught_up(&self, core: &Core) -> bool {
        let end = core.shard.journal.position().0;
        let has_all = |f: &ReplicaConn| f.stage == Stage::Online && f.acked >= end;
        let mut replicas = self.iter().filter(|(_, f)| f.is_replica());
        core.settings.mode.is_durable()
            || self.expected.is_empty() && replicas.all(|(_, f)| has_all(f))
    }

    /// Returns whether some online replica has acknowledged `upto`, or there are no online
    /// replicas.
    pub(crate) fn is_on_replica(&self, upto: JournalPos) -> bool {
        let online = self.all.values();
        let online = online.filter(|f| f.stage == Stage::Online && !f.silent);
        let furthest = online.map(|f| f.acked).max();
        furthest.is_none_or(|acked| acked >= upto.0)
    }

    /// Returns whether fewer replicas are within the lag limit than `min-replicas-to-write`
    /// requires.
    pub(crate) fn lacks_replicas(&self, core: &Core) -> bool {
        self.good_replicas(core) < core.settings.replicas_min
    }

    /// Returns the number of replicas that count for `min-replicas-to-write`. In a durable shard,
    /// these are the other data nodes.
    pub(crate) fn good_replicas(&self, core: &Core) -> usize {
        if core.settings.mode.is_durable() {
            return self.near_members;
        }
        let now_s = core.now.unix_us / 1_000_000;
        let near = |f: &&ReplicaConn| {
            f.stage == Stage::Online
                && now_s.saturating_sub(f.acked_at_s) <= core.settings.replica_lag_max_s
        };
        self.all.values().filter(near).count()
    }

    /// Returns the replica at this address, if any, as a failover target.
    pub(crate) fn replica_at(&self, core: &Core, host: &str, port: u16) -> Option<ConnId> {
        let here = |(id, f): &(ConnId, &ReplicaConn)| {
            f.port == port && address(core, *id, f).eq_ignore_ascii_case(host)
        };
        self.iter().find(here).map(|(id, _)| id)
    }

    /// Returns the number of replicas that have synced the stream to disk up to `upto`.
    pub(crate) fn count_synced(&self, upto: JournalPos) -> usize {
        let has_synced = |f: &ReplicaConn| f.synced >= Some(upto.0);
        self.iter().filter(|(_, f)| has_synced(f)).count()
    }
}

impl Sink for Replicas {
    fn take(&mut self, piece: &mut Piece<'_>, context: &mut SinkContext<'_>) {
        if piece.stream.is_empty() || !self.is_active() {
            return;
        }
        match context.settings.mode.is_durable() {
            true => {
                let bytes = holdfast_heap::block_bytes(piece.stream.len());
                let charge = self.backlog.as_ref().map(|it| it.charge_beside(bytes));
                let effects = (piece.end, piece.stream.to_vec(), charge.unwrap_or_default());
                self.uncommitted.push_back(effects);
            }
            false => self.feed(piece, context),
        }
    }

    fn on_durable(&mut self, upto: JournalPos, context: &mut SinkContext<'_>) {
        while self.uncommitted.front().is_some_and(|it| it.0 <= upto)
            && let Some((end, bytes, _charge)) = self.uncommitted.pop_front()
        {
            let piece = Piece::new(&bytes);
            self.feed(&Piece { end, ..piece }, context);
        }
    }

    /// Called when the replication stream is interrupted. Disconnects the replicas, which then need
    /// a full resync. Clients that only want an RDB file for a backup keep receiving it.
    fn on_break(&mut self, context: &mut SinkContext<'_>) {
        self.uncommitted.clear();
        self.backlog = None;
        let all = self.iter().filter(|(_, f)| !f.rdb_only);
        for id in all.map(|(id, _)| id).collect::<Vec<ConnId>>() {
            if !self.limit_to_file(id)
                && let Some(c) = context.conns.get_mut(id)
            {
                c.close_when(Close::Now);
                context.dirty.add(c);
            }
        }
    }
}
