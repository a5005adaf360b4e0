//! The leader of a durable shard as a replica: what the primary sends goes into the shard's log.
//!
//! The link is that of any replica. What it brings is executed here, and its effects are logged as those of
//! clients are. So every member has them. Each entry also says up to where in the primary's stream its
//! effects lead ([`holdfast_shard::origin`]). Three rules follow:
//!
//! 1. The next leader asks the primary for what is behind the committed entries: nothing is applied twice,
//!    and nothing is left out.
//! 2. The primary is told the committed offset only.
//! 3. A file of the primary's replaces the shard's data key by key. While only some of its keys are in the
//!    log nobody may read, and whoever goes on begins with a new file.
//!
//! Clients' writes are refused meanwhile, and nothing expires, is evicted or moves to another shard by
//! itself: only the primary changes the data.

use super::stream::Incoming;
use super::{SCRIPT_FIELD, Stage, StreamAt, StreamStart, Upstream};
use crate::connection::ConnId;
use crate::core::control::ToControl;
use crate::core::files::Loaded;
use crate::durable::journal::PART_BYTES;
use crate::durable::{MIB, modules};
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::migrate::exec::PauseId;
use crate::persist::load::SyncEnd;
use crate::routing::{NOT_LEADING, is_local};
use holdfast_engine::catalog::Kind;
use holdfast_engine::{ApplyState, LoadBatch, LoggedArgument, ValueRef};
use holdfast_ids::{SLOTS, SlotRanges};
use holdfast_raft_log::planted::planted;
use holdfast_raft_log::{Clock, Moment};
use holdfast_rdb::DumpCodec;
use holdfast_resp::format_i64;
use holdfast_shard::entry::Level;
use holdfast_shard::origin::{Origin, Reached};
use holdfast_shard::replica::RecordId;
use holdfast_shard::unit::{Place, long_words, refer_around};
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::path::PathBuf;

/// Bytes that are proposed and not committed beyond which nothing more is taken from the primary.
const IN_FLIGHT_BYTES_MAX: u64 = if cfg!(madsim) { 32 << 10 } else { 8 << 20 };
/// A longer value of the primary's file is logged in parts. In one go it could be more than the log
/// takes in flight: the office would end, and the next leader begin anew, with the same file.
const LONG_BYTES: usize = MIB;
/// Where the primary's file is while it comes and is read.
const FILE: &str = "primary.rdb";

/// Why a server is not followed by a local address. The log has that address, and whoever leads
/// next would copy what is there on its own machine.
const IS_LOCAL: &str = "ERR The nodes of this shard are on several machines, and any of them may \
                        have to go on with this. Give an address by which all of them reach the \
                        server";

/// Why nobody is followed without a name. In the log that means that the shard follows nobody, so
/// the next leader would take writes, maybe with a part of the keys.
const NO_HOST: &str = "ERR Invalid master host";

/// Why `REPLICAOF NO ONE` is not taken. What insists has other words: who is told that it is too
/// early says the same again.
const NOT_COPIED: &str = "ERR This shard does not have its primary's data yet. A server that \
                          followed it now would lose its keys. Wait for master_link_status:up. \
                          REPLICAOF NO-ONE FORCE goes on without the data";
/// The same, for a shard that could not do all that its primary did.
const NOT_EQUAL: &str = "ERR This shard has refused some of its primary's commands, as its log \
                         says. A server that followed it now would lose what these have written. \
                         REPLICAOF NO-ONE FORCE goes on without that";
/// The same, for a shard that lacks slots of its primary's keys.
const NOT_SHOWN: &str = "ERR This shard has keys of its primary whose slots it does not own. \
                         Clients would not find them, and a server that followed the shard now \
                         would lose them. REPLICAOF NO-ONE FORCE goes on, and hides them";

/// Why `REPLICAOF host port` is not taken by a shard with keys.
const IN_USE: &str = "ERR This shard serves clients, and its keys would be replaced. If they can go, \
                      say FLUSHALL first";

/// What `holdfast migrate` calls its connection to a server whose clients are about to go to another one.
const MOVES_CLIENTS: &[u8] = b"holdfast-migrate-";

/// Why `REPLICAOF host port` is not taken by a shard without slots.
const NO_SLOTS: &str = "ERR This shard has no slots: it would refuse all clients when it stops \
                        following. Say FLUSHALL and CLUSTER ADDSLOTSRANGE 0 16383 first. To take \
                        the place of a primary of its cluster, say CLUSTER REPLICATE instead";

/// What became of a piece of the primary's file.
#[derive(Debug)]
pub enum Taken {
    /// It is on its way into the log. If it had keys, here is their memory.
    Piece(Option<LoadBatch>),
    /// Here it is again, for later: the log is behind.
    Later(Loaded),
    /// The file is over.
    End(SyncEnd),
}

/// A primary whose clients wait until this shard takes its place.
#[derive(Clone, Debug)]
pub struct PausedPrimary {
    /// Its host and port.
    pub place: (String, u16),
    /// Where its stream ends.
    pub end: StreamStart,
    /// This node's clock says then that they may not wait much longer.
    pub until: Moment,
}

/// A key of the primary's file with a long value, on its way into the log. The engine gets it when
/// the log has all of it: memory that is ahead of the log must never pass for what the log says.
#[derive(Debug)]
pub(super) struct LongKey {
    db: u16,
    /// The command that makes it.
    command: [Vec<Vec<u8>>; 1],
    /// The unit that gets the command's text, once it has begun,
    unit: Option<u64>,
    /// and how far it has that.
    place: Place,
}

impl LongKey {
    fn new(db: u16, key: &[u8], ttl: &[u8], payload: Vec<u8>) -> LongKey {
        let words: [&[u8]; 5] = [b"RESTORE", key, ttl, b"REPLACE", b"ABSTTL"];
        let mut command = Vec::from(words.map(<[u8]>::to_vec));
        command.insert(3, payload);
        LongKey {
            db,
            command: [command],
            unit: None,
            place: Place::default(),
        }
    }
}

impl Upstream {
    /// What the log is to say of it.
    pub fn origin(&self) -> Origin {
        Origin {
            host: self.host.clone(),
            port: self.port,
            reached: self.reached.clone(),
            is_stranger: self.is_stranger,
        }
    }

    /// Whether the data are a part of the primary's file.
    pub fn is_partial(&self) -> bool {
        self.reached == Reached::Part
    }
}

impl Executor {
    /// Why `REPLICAOF` is not taken under `durability quorum`, as the text of the error. `host`:
    /// whom the shard would follow; `None` for `REPLICAOF NO ONE`.
    pub(crate) fn kept_from_following(&mut self, host: Option<&str>) -> Option<&'static str> {
        // Clients that have waited for a rebuild go on a moment before the office begins. Then the
        // node would follow whom the log says, and that is not committed yet.
        let leads = self.core.leads();
        if !leads || self.core.shard.journal.serving().is_none() {
            return Some(NOT_LEADING);
        }
        if self.core.is_executing_transaction() {
            return Some("ERR REPLICAOF is not allowed in a transaction under durability quorum");
        }
        if host == Some("") {
            return Some(NO_HOST);
        }
        let is_spread = self
            .core
            .shard
            .routing
            .as_ref()
            .is_some_and(|it| it.is_spread());
        if is_spread && host.is_some_and(is_local) {
            return Some(IS_LOCAL);
        }
        if host.is_none() || self.following.upstream.is_some() {
            return None;
        }
        if self.core.shard.journal.level() < Some(Level::ORIGINS) {
            return Some(
                "ERR This shard can follow a primary when all of its members have the newest version",
            );
        }
        if let Some(text) = self.kept_from_flushes() {
            return Some(text);
        }
        // A staging that is on its way into the log would delete keys that the primary has sent.
        let records = self.quorum().map(|it| it.replica().pending_records());
        let is_changing = records.is_some_and(|records| !records.is_empty());
        let slots = self.core.shard.journal.slots()?;
        let moves = is_changing
            || !slots.stagings().is_empty()
            || !slots.claims().is_empty()
            || !slots.exports().is_empty()
            // Keys that have come by hand are nowhere else.
            || slots.all_importing().next().is_some()
            || slots.handed_off().values().any(|job| !job.slots.is_empty());
        if moves {
            return Some("ERR Slots are on their way to this shard or away from it");
        }
        // Outside of a cluster there are no slots, and clients use all keys.
        let is_used = !slots.owned().is_empty() || !self.core.settings.cluster_enabled;
        (is_used && !self.core.is_known_empty()).then_some(IN_USE)
    }

    /// Whether that reason does not count: writes wait, and `holdfast migrate` has compared the keys
    /// with those of the server that is to be followed.
    pub(crate) fn gives_keys_up(&mut self, id: ConnId, reason: &str) -> bool {
        let moves = (self.core.conns.get(id)).is_some_and(|c| c.name.starts_with(MOVES_CLIENTS));
        // Another shard would have keys that the server to be followed lacks.
        let slots = self
            .core
            .shard
            .journal
            .slots()
            .map(|slots| slots.owned().len());
        let has_all = !self.core.settings.cluster_enabled || slots == Some(SLOTS.into());
        reason == IN_USE && moves && has_all && self.is_paused_by_clients()
    }

    /// Why `REPLICAOF host port` is not taken by a shard without slots, as the text of the error.
    /// Such a shard follows primaries of its cluster only ([`Executor::replicate_by_log`]), and
    /// gets their slots.
    pub(crate) fn kept_without_slots(&self) -> Option<&'static str> {
        let has_none = |slots: &ShardSlots| slots.owned().is_empty();
        let lacks = self.core.settings.cluster_enabled
            && self.core.shard.journal.slots().is_some_and(has_none);
        lacks.then_some(NO_SLOTS)
    }

    /// Why `REPLICAOF NO ONE` is not taken unless that is insisted on, as the text of the error.
    ///
    /// Clients would not find what the shard lacks of its primary's data. Next, an operator has the
    /// old primary follow the shard: that would lose it there, too.
    pub(crate) fn kept_from_leading(&self) -> Option<&'static str> {
        let up = self
            .following
            .upstream
            .as_deref()
            .filter(|_| self.core.settings.quorum)?;
        match up.reached {
            Reached::Nothing | Reached::Part => Some(NOT_COPIED),
            // The data are of another history, or the primary has yet to say whether they are.
            _ if up.is_stranger || up.stage == Stage::Handshake => Some(NOT_COPIED),
            Reached::Place { refused: 1.., .. } => Some(NOT_EQUAL),
            Reached::Place { .. } => self.has_keys_of_others().then_some(NOT_SHOWN),
        }
    }

    /// Whether a shard that has slots also has keys of others. A shard without any follows a
    /// primary of its cluster. If that is lost, an operator gives the shard its slots afterwards.
    fn has_keys_of_others(&self) -> bool {
        let slots = self.core.shard.journal.slots();
        let slots = slots.filter(|it| self.core.settings.cluster_enabled && !it.owned().is_empty());
        slots.is_some_and(|slots| {
            let mut others = (0..SLOTS).filter(|slot| !slots.owns(*slot));
            others.any(|slot| self.core.engine.slot_count(slot) > 0)
        })
    }

    /// `REPLICAOF host port`. What the shard has of an earlier primary may be of use with this one.
    /// `is_stranger`: nobody knows yet whether it is.
    pub(super) fn follow_by_log(&mut self, host: String, port: u16, is_stranger: bool) {
        self.drop_long_keys();
        self.flush_effects();
        let before = self.following.upstream.take();
        let reached = before.map_or(Reached::Nothing, |up| up.reached);
        self.link_to(Origin {
            host,
            port,
            reached,
            is_stranger,
        });
        self.unblock_for_replica();
        self.log_origin();
        self.migrate_on_office();
    }

    /// `REPLICAOF NO ONE`: the shard goes on with what it has. Returns whether it followed a primary.
    pub(super) fn lead_by_log(&mut self) -> bool {
        self.drop_long_keys();
        // What has been executed of the stream is logged with its place.
        self.flush_effects();
        let Some(up) = self.following.upstream.take() else {
            return false;
        };
        self.core.control.send(ToControl::Follow(None));
        if let Reached::Place { refused: 1.., .. } = up.reached {
            tracing::warn!("Some of the primary's commands were refused: data are missing here");
        }
        if up.is_partial() {
            self.empty_logged_data();
        }
        self.core.shard.journal.note_origin(None);
        self.log_origin();
        self.show_upstream();
        self.show_role();
        self.migrate_on_office();
        self.retry_parked();
        true
    }

    /// Where the server is that the shard follows, if this node leads the shard.
    pub fn followed(&self) -> Option<(String, u16)> {
        let up = self.following.upstream.as_deref();
        up.filter(|_| self.core.settings.quorum)
            .map(|up| (up.host.clone(), up.port))
    }

    /// `CLUSTER REPLICATE` of a primary without a log, on the leader of a shard that has nothing
    /// yet. Returns the position up to which the log has to be durable for that.
    ///
    /// # Errors
    /// Why it cannot be, as the text of the error.
    pub fn replicate_by_log(
        &mut self,
        host: String,
        port: u16,
    ) -> Result<JournalPos, &'static str> {
        if let Some(text) = self.kept_from_following(Some(&host)) {
            return Err(text);
        }
        let owns_slots = |slots: &ShardSlots| !slots.owned().is_empty();
        let is_used = self.core.shard.journal.slots().is_some_and(owns_slots)
            || self.following.upstream.is_none() && !self.core.is_known_empty();
        if is_used {
            return Err("ERR To set a master the node must be empty and without assigned slots.");
        }
        if self.followed().as_ref() != Some(&(host.clone(), port)) {
            tracing::info!("This shard follows the primary at {host}:{port}");
            self.replica_of(host, port);
        }
        Ok(self.core.shard.journal.position())
    }

    /// Whether the shard's log says that the shard follows this server, by an entry up to `upto`.
    /// Without that, entries of another leader may have come to the same position.
    pub fn is_logged_to_follow(&self, host: &str, port: u16, upto: JournalPos) -> bool {
        let origin = self.core.shard.journal.origin();
        let is_it = origin.is_some_and(|it| it.host == host && it.port == port);
        is_it && self.core.shard.journal.durable() >= upto
    }

    /// Why no command gives the shard slots, or takes them, while it follows a primary or ends, as
    /// a text.
    ///
    /// With a primary, slots that come may be that one's. It deletes their keys once it hears who
    /// has them. The deletions come with its stream, and the shard would lose the keys as well. Of
    /// slots that go, clients would not find the keys once the shard follows nobody.
    pub fn kept_from_slots(&self, record: &SlotRecord) -> Option<String> {
        if self.is_paused_for(PauseId::End) {
            return Some("This node is leaving its shard. Try again later".into());
        }
        let way = match record {
            SlotRecord::Assign { .. }
            | SlotRecord::Take { .. }
            | SlotRecord::SetImporting { .. } => {
                "To take that one's place, say CLUSTER FAILOVER here. If it is lost for good, say \
                 REPLICAOF NO ONE first"
            }
            SlotRecord::Unassign { .. } => {
                "Without its slots it could not serve that one's keys: say REPLICAOF NO ONE first"
            }
            _ => return None,
        };
        let (host, port) = self.followed()?;
        Some(format!(
            "This shard follows the primary at {host}:{port}. {way}"
        ))
    }

    /// The primary that the shard follows has been replaced by another node of its own shard, which
    /// has the same data.
    pub fn follow_successor(&mut self, from: &(String, u16), to: (String, u16)) {
        if self.followed().as_ref() == Some(from) {
            let (host, port) = to;
            tracing::info!("The primary at {}:{} leads no more", from.0, from.1);
            tracing::info!("This shard follows the primary at {host}:{port}");
            // It has the same data as the one before.
            let is_stranger = self
                .following
                .upstream
                .as_deref()
                .is_some_and(|up| up.is_stranger);
            self.follow_by_log(host, port, is_stranger);
        }
    }

    /// Whether the shard could take the place of the primary that it follows, whose stream ends
    /// there. If not, this node has yet to execute that stream, or to hear of other changes of the
    /// slots.
    ///
    /// # Errors
    /// Why it never could, as a text.
    pub fn may_succeed_primary(&mut self, end: &StreamStart) -> Result<bool, String> {
        self.flush_effects();
        if self.core.shard.journal.serving().is_none() {
            return Err(NOT_LEADING.into());
        }
        // Others could make this one fail. The shard would have neither slots nor a primary then.
        let records = self.quorum().map(|it| it.replica().pending_records());
        let is_alone = records.is_none_or(|records| records.is_empty());
        let reached = self.following.upstream.as_deref().map(|up| &up.reached);
        let Some(Reached::Place {
            stream,
            offset,
            refused,
            ..
        }) = reached
        else {
            return Err("This shard does not have a primary's data".into());
        };
        if *refused > 0 {
            return Err(format!(
                "{refused} of the primary's commands were refused here, as the log says. To begin \
                 anew, say REPLICAOF NO-ONE FORCE, FLUSHALL and CLUSTER REPLICATE"
            ));
        }
        if *stream != end.id {
            return Err("The primary has begun another history".into());
        }
        Ok(*offset >= end.offset && !self.core.shard.served.is_paused() && is_alone)
    }

    /// The same as long as that one's clients wait, and nobody else takes its place.
    ///
    /// # Errors
    /// As there.
    pub(crate) fn may_succeed_paused(&mut self, old: &PausedPrimary) -> Result<bool, String> {
        if self
            .followed()
            .is_some_and(|followed| followed != old.place)
        {
            return Err("Another node has taken the primary's place. Try again".into());
        }
        // It may have been busy for long, or cut off from the others.
        let is_paused = Clock::here().now() < old.until;
        Ok(is_paused
            && self.core.shard.journal.lease_valid()
            && self.may_succeed_primary(&old.end)?)
    }

    /// The shard takes the place of the primary that it follows, which takes no writes any more.
    /// One entry says both: the slots are the shard's, and it follows nobody. If the entry is lost
    /// with this node, the next leader goes on following. `None`: it has to wait, see
    /// [`Executor::may_succeed_primary`].
    ///
    /// # Errors
    /// Why it cannot be, as a text.
    pub fn succeed_primary(
        &mut self,
        end: &StreamStart,
        slots: &SlotRanges,
        taken: u64,
    ) -> Result<Option<RecordId>, String> {
        if !self.may_succeed_primary(end)? {
            return Ok(None);
        }
        let slots = slots.clone();
        let record = SlotRecord::Assign { slots, taken };
        let checked = self
            .core
            .shard
            .journal
            .slots()
            .map(|slots| slots.check(&record));
        if let Some(Err(error)) = checked {
            return Err(error.to_string());
        }
        self.following.upstream = None;
        self.core.control.send(ToControl::Follow(None));
        self.core.shard.journal.note_origin(None);
        let Some(proposed) = self.propose_record(record) else {
            self.follow_as_logged();
            return Err(NOT_LEADING.into());
        };
        self.show_upstream();
        self.show_role();
        self.migrate_on_office();
        Ok(Some(proposed))
    }

    /// Whether this node will hear what becomes of a slot record that it has proposed. Not if
    /// another node has led the shard since, also if this one leads again.
    pub fn awaits_outcome(&self, record: RecordId) -> bool {
        let journal = self.quorum();
        let replica = journal.map(|journal| journal.replica());
        replica.is_some_and(|it| it.serving().is_some() && it.pending_records().contains(&record))
    }

    /// This node leads its shard from now on, or does no longer. The leader follows whom the log says, from where
    /// the committed data end. One that was removed speaks for no shard, and follows nobody.
    pub(crate) fn follow_as_logged(&mut self) {
        if !self.core.settings.quorum {
            return;
        }
        let leads = self.core.shard.journal.serving().is_some();
        let origin = self.core.shard.journal.origin().filter(|_| leads).cloned();
        if let Some(origin) = origin {
            self.link_to(origin);
        } else if self.following.upstream.take().is_some() {
            self.core.control.send(ToControl::Follow(None));
            self.show_upstream();
        }
    }

    fn link_to(&mut self, origin: Origin) {
        let Origin {
            host,
            port,
            reached,
            is_stranger,
        } = origin;
        // As whoever asks from now on: see `SYNC`.
        self.end_committed_stream();
        self.following.links += 1;
        let mut up = Upstream::new(host, port, self.following.links, self.core.now.mono_ms());
        if let Reached::Place { db, .. } = &reached {
            up.stream.db = *db;
        }
        up.journaled = reached.offset();
        up.reached = reached;
        up.is_stranger = is_stranger;
        self.following.upstream = Some(Box::new(up));
        self.show_upstream();
        self.show_role();
        self.begin_link();
    }

    /// The primary goes on with its stream where this node is, under this name if it has a new one.
    pub(super) fn go_on_logged(&mut self, id: Option<String>) {
        if let (Some(up), Some(id)) = (self.following.upstream.as_deref_mut(), id)
            && let Reached::Place { stream, .. } = &mut up.reached
            && *stream != id
        {
            tracing::info!("Primary replication ID changed to {id}");
            *stream = id;
        }
    }

    /// So many bytes of the primary's stream have been executed, and nothing of their effects is in the journal yet.
    #[inline]
    pub(super) fn note_streamed(&mut self, bytes: usize, selected: u16) {
        if let Some(up) = self.following.upstream.as_deref_mut()
            && let Reached::Place { offset, db, .. } = &mut up.reached
        {
            *offset += bytes as u64;
            *db = selected;
        }
    }

    /// The shard cannot do what its primary did. It must not take the primary's place like that,
    /// whoever leads it then.
    pub(super) fn note_refused(&mut self) {
        if let Some(up) = self.following.upstream.as_deref_mut()
            && let Reached::Place { refused, .. } = &mut up.reached
        {
            *refused += 1;
        }
    }

    /// Effects are about to be journaled: their entry is to say where in the primary's stream they end.
    pub(crate) fn note_origin(&mut self) {
        if let Some(up) = self.following.upstream.as_deref_mut() {
            let before = std::mem::replace(&mut up.journaled, up.reached.offset());
            let mut origin = up.origin();
            if let Reached::Place { offset, .. } = &mut origin.reached
                && before > 0
                && planted("place_logged_late")
            {
                // The mistake: only the next entry says how far this one leads.
                *offset = before;
            }
            self.core.shard.journal.note_origin(Some(origin));
        }
    }

    /// Has the log say whom the shard follows, and how far it is, although no data change. Effects carry that, and this one is
    /// passed over by whoever applies it.
    fn log_origin(&mut self) {
        self.core.fx.propagate_bare(&[b"PING"]);
        self.note_background_writes();
        self.flush_effects();
    }

    /// The primary has sent something without effects: it is to be acknowledged all the same.
    pub(super) fn log_progress(&mut self) {
        let up = self.following.upstream.as_deref();
        let is_news = up.is_some_and(|up| up.reached.offset() != up.journaled);
        if self.core.settings.quorum && is_news && self.core.fx.is_empty() {
            self.core.fx.propagate_bare(&[b"PING"]);
        }
    }

    /// Whether the log has room for more of what the primary sends. Not while writes wait, since another node is about to lead.
    pub(super) fn has_room_in_log(&self) -> bool {
        let journal = self.quorum();
        let in_flight = journal.map_or(0, |journal| journal.replica().pending_bytes().0);
        !self.core.shard.served.is_paused() && in_flight < IN_FLIGHT_BYTES_MAX
    }

    /// How far this node has its primary's stream. Under `durability quorum`: how far that is committed.
    pub(crate) fn stream_offset(&self) -> u64 {
        if !self.core.settings.quorum {
            return self.core.shard.journal.position().0;
        }
        if planted("copied_before_commit") {
            return self.executed_offset();
        }
        let durable = self.core.shard.journal.durable();
        let is_of_another = |up: &Upstream| durable < up.named_from;
        if self
            .following
            .upstream
            .as_deref()
            .is_some_and(is_of_another)
        {
            return 0;
        }
        let origin = self.core.shard.journal.origin();
        origin.map_or(0, |origin| origin.reached.offset())
    }

    /// How far it has executed that stream.
    pub(crate) fn executed_offset(&self) -> u64 {
        match self.following.upstream.as_deref() {
            Some(up) if self.core.settings.quorum => up.reached.offset(),
            _ => self.core.shard.journal.position().0,
        }
    }

    /// The same for the link.
    pub(super) fn place_in_stream(&mut self, is_asked_for: bool) -> StreamAt {
        let offset = self.kept_offset();
        StreamAt {
            offset,
            executed: self.executed_offset(),
            synced: match self.core.settings.quorum {
                // What is committed is on the disks of a majority.
                true => Some(offset),
                false => self.log.synced().map(|synced| synced.0),
            },
            is_asked_for,
            is_held: self.scripts.is_paused()
                || self.is_paused_by_clients()
                || match self.core.settings.quorum {
                    true => !self.has_room_in_log(),
                    false => self.holds_stream(),
                },
        }
    }

    /// Where the primary's file is kept until the log has its data.
    pub(super) fn logged_file(&self) -> PathBuf {
        self.core.config.path(FILE)
    }

    /// Takes a piece of the primary's file into the log. The stream goes on at `start` behind the file.
    pub fn log_file_piece(&mut self, link: u64, piece: Loaded, start: &StreamStart) -> Taken {
        let now_ms = self.core.now.mono_ms();
        if self.linked(link).is_none() {
            return Taken::End(SyncEnd::GivenUp);
        }
        if !self.log_long_keys() || !self.has_room_in_log() {
            return Taken::Later(piece);
        }
        let Some(up) = self.linked(link) else {
            return Taken::End(SyncEnd::GivenUp);
        };
        up.heard_ms = now_ms;
        match piece {
            Loaded::Accepted => {
                tracing::info!("PRIMARY <-> REPLICA sync: Flushing old data");
                up.stream = Incoming::default();
                up.reached = Reached::Part;
                self.empty_logged_data();
            }
            Loaded::Aux(name, value) if name == b"repl-stream-db" => {
                let db = std::str::from_utf8(&value).ok();
                up.stream.db = db.and_then(|n| n.parse().ok()).unwrap_or(0);
            }
            Loaded::Aux(name, body) if name == SCRIPT_FIELD.as_bytes() => {
                self.keep_script_of_file(&body);
            }
            Loaded::Definition(kind, text) => {
                if self.put_definition(kind, &text).is_err() {
                    return Taken::End(SyncEnd::Failed);
                }
                self.core.fx.propagate(0, &kind.load(&text));
            }
            Loaded::Keys(mut batch) => {
                if let Err(error) = self.log_keys(&mut batch) {
                    tracing::error!("The primary's file cannot be loaded: {error}");
                    return Taken::End(SyncEnd::Failed);
                }
                return Taken::Piece(Some(batch));
            }
            Loaded::Failed(failure) => {
                failure.log();
                return Taken::End(SyncEnd::Failed);
            }
            Loaded::End => {
                up.reached = Reached::Place {
                    stream: start.id.clone(),
                    offset: start.offset,
                    db: up.stream.db,
                    refused: 0,
                };
                up.stage = Stage::Connected;
                up.down_since_ms = None;
                up.note_file();
                // All keys are others now, and none of them is committed for sure.
                self.core.engine.note_replaced();
                self.core.fx.note_flush_all();
                // Readers may wait for streams that have come with the file.
                self.listeners
                    .waiting
                    .signal_exchanged(&mut self.core, &[None]);
                self.log_origin();
                let position = self.core.shard.journal.position();
                if let Some(up) = self.linked(link) {
                    up.named_from = position;
                }
                tracing::info!("PRIMARY <-> REPLICA sync: Finished with success");
                return Taken::End(SyncEnd::Loaded);
            }
            // Slots on their way are the primary's matter.
            Loaded::Aux(..)
            | Loaded::Expect { .. }
            | Loaded::EmptyKey(_)
            | Loaded::SlotImport(..) => {}
        }
        Taken::Piece(None)
    }

    /// All keys and definitions of the shard go.
    fn empty_logged_data(&mut self) {
        self.core.execute_quietly(0, &[b"FLUSHALL"]);
        self.core.engine.catalog.clear_all();
        self.scripts.forget_functions();
        for kind in Kind::ALL {
            self.core.fx.propagate(0, &kind.flush());
        }
        self.note_background_writes();
    }

    /// Puts keys in, each as an effect. [`Executor::log_long_keys`] logs those with long values.
    fn log_keys(&mut self, batch: &mut LoadBatch) -> Result<(), String> {
        let codec = DumpCodec::default();
        let mut long = Vec::new();
        let takes_modules = self.core.shard.journal.logs_modules();
        let mut takes_all = true;
        let fx = &mut self.core.fx;
        let loaded = self
            .core
            .engine
            .load_shown(batch, |db, key, expire_at_ms, value| {
                if !takes_modules && matches!(value, ValueRef::Boxed(_)) {
                    takes_all = false;
                    return false;
                }
                let expiry = i64::try_from(expire_at_ms.unwrap_or(0)).unwrap_or(i64::MAX);
                let (ttl, payload) = (format_i64(expiry), codec.encode(value));
                if payload.len() > LONG_BYTES {
                    long.push(LongKey::new(db, key, ttl.as_bytes(), payload));
                    return false;
                }
                let argv: [&[u8]; 6] = [
                    b"RESTORE",
                    key,
                    ttl.as_bytes(),
                    &payload,
                    b"REPLACE",
                    b"ABSTTL",
                ];
                fx.propagate(db, &argv);
                true
            });
        self.core
            .fx
            .add_dirty(loaded.map_err(|error| format!("{error:?}"))?);
        if !takes_all {
            return Err(modules::NOT_YET.into());
        }
        if let Some(up) = self.following.upstream.as_deref_mut() {
            up.long.extend(long);
        }
        Ok(())
    }

    /// Has the log take the long keys, as far as there is room. Whether that was all.
    fn log_long_keys(&mut self) -> bool {
        loop {
            let up = self.following.upstream.as_deref_mut();
            let Some(mut key) = up.and_then(|up| up.long.pop_front()) else {
                return true;
            };
            if !self.log_long_key(&mut key) {
                if let Some(up) = self.following.upstream.as_deref_mut() {
                    up.long.push_front(key);
                }
                return false;
            }
        }
    }

    fn log_long_key(&mut self, key: &mut LongKey) -> bool {
        // Without one the office has ended, and the news of it is on its way.
        key.unit = key.unit.or_else(|| self.core.shard.journal.begin_unit());
        let Some(unit) = key.unit else {
            return false;
        };
        while self.has_room_in_log() {
            let mut part = Vec::with_capacity(PART_BYTES);
            key.place.read(&key.command[..], PART_BYTES, &mut part);
            if part.is_empty() {
                self.end_long_key(key, unit);
                return true;
            }
            if !self.core.shard.journal.append_part(unit, part) {
                return false;
            }
        }
        false
    }

    /// The office is another one, maybe of the same term. The units that were begun before are over,
    /// and no member could apply an entry that names them.
    pub(crate) fn restart_long_keys(&mut self) {
        let up = self.following.upstream.as_deref_mut();
        for key in up.into_iter().flat_map(|up| &mut up.long) {
            (key.unit, key.place) = (None, Place::default());
        }
    }

    /// The log has the text of the command. One small entry has it take effect.
    fn end_long_key(&mut self, key: &LongKey, unit: u64) {
        // The entry is to have this effect alone.
        self.flush_effects();
        let text = &key.command[..];
        let words = long_words(text, LONG_BYTES);
        let logged = words.map(|(word, from)| LoggedArgument::new(word, from));
        self.core.fx.set_logged(logged.collect());
        let argv: Vec<&[u8]> = key.command.iter().flatten().map(Vec::as_slice).collect();
        // As on all other members.
        let mut state = ApplyState::default();
        state.db = key.db;
        let applied = (self.core.engine).apply_one(&argv, &mut state, self.core.now.unix_ms());
        applied.expect("a value that this node has encoded itself");
        self.core.fx.propagate(key.db, &argv);
        self.core.fx.add_dirty(1);
        self.core.fx.set_logged(Vec::new());
        let spans = refer_around(self.core.fx.bytes(), self.core.fx.omitted(), text);
        self.pour_effects(Some((unit, &spans[..])));
    }

    /// The rest of the primary's file does not come. The log could not be cut while a unit is open.
    pub(super) fn drop_long_keys(&mut self) {
        let up = self.following.upstream.as_deref_mut();
        let long = up.map(|up| std::mem::take(&mut up.long));
        for unit in long.iter().flatten().filter_map(|key| key.unit) {
            self.core.shard.journal.abort_unit(unit);
        }
    }
}
