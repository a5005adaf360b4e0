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
use super::{Following, Stage, StreamStart, Upstream};
use crate::connection::ConnId;
use crate::core::Core;
use crate::core::files::Loaded;
use crate::durable::journal::PART_BYTES;
use crate::durable::{MIB, modules};
use crate::journal::JournalPos;
use crate::persist::load::SyncEnd;
use crate::routing::{NOT_LEADING, is_local};
use holdfast_engine::{ApplyState, LoadBatch, LoggedArgument, ValueRef};
use holdfast_ids::SLOTS;
use holdfast_raft_log::Moment;
use holdfast_raft_log::planted::planted;
use holdfast_rdb::DumpCodec;
use holdfast_resp::format_i64;
use holdfast_shard::entry::Level;
use holdfast_shard::origin::{Origin, Reached};
use holdfast_shard::replica::RecordId;
use holdfast_shard::unit::{Place, Span, long_words, refer_around};
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::path::PathBuf;

/// Bytes that are proposed and not committed beyond which nothing more is taken from the primary.
const IN_FLIGHT_BYTES_MAX: u64 = if cfg!(madsim) { 32 << 10 } else { 8 << 20 };
/// A longer value of the primary's file is logged in parts. In one go it could be more than the log
/// takes in flight: the leadership would end, and the next leader begin anew, with the same file.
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
pub(crate) struct LongKey {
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
            is_unrelated: self.is_unrelated,
        }
    }

    /// Whether the data are a part of the primary's file.
    pub fn is_partial(&self) -> bool {
        self.reached == Reached::Part
    }
}

impl Following {
    /// Why the shard cannot follow `host`, or stop following, as the text of the error.
    /// `kept_from_flushes`: why its keys cannot be deleted.
    pub(crate) fn kept_from_following(
        &self,
        core: &Core,
        host: Option<&str>,
        kept_from_flushes: Option<&'static str>,
    ) -> Option<&'static str> {
        // Clients that have waited for a rebuild go on a moment before the leadership begins. Then the
        // node would follow whom the log says, and that is not committed yet.
        let leads = core.leads();
        if !leads || core.shard.journal.serving().is_none() {
            return Some(NOT_LEADING);
        }
        if core.is_executing_transaction() {
            return Some("ERR REPLICAOF is not allowed in a transaction under durability quorum");
        }
        if host == Some("") {
            return Some(NO_HOST);
        }
        let is_spread = core.shard.routing.as_ref().is_some_and(|it| it.is_spread());
        if is_spread && host.is_some_and(is_local) {
            return Some(IS_LOCAL);
        }
        if host.is_none() || self.upstream.is_some() {
            return None;
        }
        if core.shard.journal.level() < Some(Level::ORIGINS) {
            return Some(
                "ERR This shard can follow a primary when all of its members have the newest version",
            );
        }
        if let Some(text) = kept_from_flushes {
            return Some(text);
        }
        // A staging that is on its way into the log would delete keys that the primary has sent.
        let records = core
            .shard
            .journal
            .quorum()
            .map(|it| it.replica().pending_records());
        let is_changing = records.is_some_and(|records| !records.is_empty());
        let slots = core.shard.journal.slots()?;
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
        let is_used = !slots.owned().is_empty() || !core.settings.mode.is_cluster();
        (is_used && !core.is_known_empty()).then_some(IN_USE)
    }

    /// Why `REPLICAOF NO ONE` is not taken unless that is insisted on, as the text of the error.
    ///
    /// Clients would not find what the shard lacks of its primary's data. Next, an operator has the
    /// old primary follow the shard: that would lose it there, too.
    pub(crate) fn kept_from_leading(&self, core: &Core) -> Option<&'static str> {
        let up = self
            .upstream
            .as_deref()
            .filter(|_| core.settings.mode.is_durable())?;
        match up.reached {
            Reached::Nothing | Reached::Part => Some(NOT_COPIED),
            // The data are of another history, or the primary has yet to say whether they are.
            _ if up.is_unrelated || up.stage == Stage::Handshake => Some(NOT_COPIED),
            Reached::Place { refused: 1.., .. } => Some(NOT_EQUAL),
            Reached::Place { .. } => has_keys_of_others(core).then_some(NOT_SHOWN),
        }
    }

    /// Forgets the primary. Returns how far its stream was executed.
    pub(crate) fn take_reached(&mut self) -> Reached {
        let before = self.upstream.take();
        before.map_or(Reached::Nothing, |up| up.reached)
    }

    /// The shard has no primary any more. Returns whether its data are a part of that one's file.
    pub(crate) fn stop_following(&mut self, core: &mut Core) -> Option<bool> {
        let up = self.unlink(core)?;
        if let Reached::Place { refused: 1.., .. } = up.reached {
            tracing::warn!("Some of the primary's commands were refused: data are missing here");
        }
        Some(up.is_partial())
    }

    /// Where the server is that the shard follows, if this node leads the shard.
    pub(crate) fn followed(&self, core: &Core) -> Option<(String, u16)> {
        let up = self.upstream.as_deref();
        up.filter(|_| core.settings.mode.is_durable())
            .map(|up| (up.host.clone(), up.port))
    }

    /// Why no command gives the shard slots, or takes them, while it follows a primary.
    pub(crate) fn kept_from_slots(&self, core: &Core, record: &SlotRecord) -> Option<String> {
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
        let (host, port) = self.followed(core)?;
        Some(format!(
            "This shard follows the primary at {host}:{port}. {way}"
        ))
    }

    /// Whether the shard has its primary's stream up to this end, and could take that one's place.
    ///
    /// # Errors
    /// Why it never could, as a text.
    pub(crate) fn has_reached(&self, core: &Core, end: &StreamStart) -> Result<bool, String> {
        if core.shard.journal.serving().is_none() {
            return Err(NOT_LEADING.into());
        }
        // Others could make this one fail. The shard would have neither slots nor a primary then.
        let records = core
            .shard
            .journal
            .quorum()
            .map(|it| it.replica().pending_records());
        let is_alone = records.is_none_or(|records| records.is_empty());
        let reached = self.upstream.as_deref().map(|up| &up.reached);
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
        Ok(*offset >= end.offset && !core.shard.served.is_paused() && is_alone)
    }

    /// Has the primary that the log names.
    pub(crate) fn set_origin(&mut self, core: &mut Core, origin: Origin) {
        let Origin {
            host,
            port,
            reached,
            is_unrelated,
        } = origin;
        self.links += 1;
        let mut up = Upstream::new(host, port, self.links, core.now.mono_ms());
        if let Reached::Place { db, .. } = &reached {
            up.stream.db = *db;
        }
        up.journaled = reached.offset();
        up.reached = reached;
        up.is_unrelated = is_unrelated;
        self.upstream = Some(Box::new(up));
        self.show_upstream(core);
    }

    /// The primary goes on with its stream where this node is, under this name if it has a new one.
    pub(crate) fn go_on_logged(&mut self, id: Option<String>) {
        if let (Some(up), Some(id)) = (self.upstream.as_deref_mut(), id)
            && let Reached::Place { stream, .. } = &mut up.reached
            && *stream != id
        {
            tracing::info!("Primary replication ID changed to {id}");
            *stream = id;
        }
    }

    /// So many bytes of the primary's stream have been executed, and nothing of their effects is in the journal yet.
    #[inline]
    pub(crate) fn note_streamed(&mut self, bytes: usize, selected: u16) {
        if let Some(up) = self.upstream.as_deref_mut()
            && let Reached::Place { offset, db, .. } = &mut up.reached
        {
            *offset += bytes as u64;
            *db = selected;
        }
    }

    /// The shard cannot do what its primary did. It must not take the primary's place like that,
    /// whoever leads it then.
    pub(crate) fn note_refused(&mut self) {
        if let Some(up) = self.upstream.as_deref_mut()
            && let Reached::Place { refused, .. } = &mut up.reached
        {
            *refused += 1;
        }
    }

    /// Effects are about to be journaled: their entry is to say where in the primary's stream they end.
    pub(crate) fn note_origin(&mut self, core: &mut Core) {
        if let Some(up) = self.upstream.as_deref_mut() {
            let before = std::mem::replace(&mut up.journaled, up.reached.offset());
            let mut origin = up.origin();
            if let Reached::Place { offset, .. } = &mut origin.reached
                && before > 0
                && planted("place_logged_late")
            {
                // The mistake: only the next entry says how far this one leads.
                *offset = before;
            }
            core.shard.journal.note_origin(Some(origin));
        }
    }

    /// The primary has sent something without effects: it is to be acknowledged all the same.
    pub(crate) fn log_progress(&self, core: &mut Core) {
        let up = self.upstream.as_deref();
        let is_news = up.is_some_and(|up| up.reached.offset() != up.journaled);
        if core.settings.mode.is_durable() && is_news && core.fx.is_empty() {
            core.fx.propagate_bare(&[b"PING"]);
        }
    }

    /// How far this node has its primary's stream. Under `durability quorum`: how far that is committed.
    pub(crate) fn stream_offset(&self, core: &Core) -> u64 {
        if !core.settings.mode.is_durable() {
            return core.shard.journal.position().0;
        }
        if planted("copied_before_commit") {
            return self.executed_offset(core);
        }
        let durable = core.shard.journal.durable();
        let is_of_another = |up: &Upstream| durable < up.named_from;
        if self.upstream.as_deref().is_some_and(is_of_another) {
            return 0;
        }
        let origin = core.shard.journal.origin();
        origin.map_or(0, |origin| origin.reached.offset())
    }

    /// How far it has executed that stream.
    pub(crate) fn executed_offset(&self, core: &Core) -> u64 {
        match self.upstream.as_deref() {
            Some(up) if core.settings.mode.is_durable() => up.reached.offset(),
            _ => core.shard.journal.position().0,
        }
    }

    /// A piece of the primary's file has come. Returns whether the link is still wanted.
    pub(crate) fn note_piece(&mut self, core: &Core, link: u64) -> bool {
        let now_ms = core.now.mono_ms();
        self.linked(link).map(|up| up.heard_ms = now_ms).is_some()
    }

    /// The data are a part of the primary's file from now on.
    pub(crate) fn begin_logged_file(&mut self) {
        if let Some(up) = self.upstream.as_deref_mut() {
            up.stream = Incoming::default();
            up.reached = Reached::Part;
        }
    }

    /// The data are all of the primary's file. Its stream goes on at `start`.
    pub(crate) fn end_logged_file(&mut self, start: &StreamStart) {
        if let Some(up) = self.upstream.as_deref_mut() {
            up.reached = Reached::Place {
                stream: start.id.clone(),
                offset: start.offset,
                db: up.stream.db,
                refused: 0,
            };
            up.stage = Stage::Connected;
            up.down_since_ms = None;
            up.note_file();
        }
    }

    /// The journal has the place in this primary's stream.
    pub(crate) fn note_logged_place(&mut self, core: &Core, link: u64) {
        let position = core.shard.journal.position();
        if let Some(up) = self.linked(link) {
            up.named_from = position;
        }
    }

    /// Puts keys in, each as an effect. `Executor::log_long_keys` logs those with long values.
    pub(crate) fn log_keys(
        &mut self,
        core: &mut Core,
        batch: &mut LoadBatch,
    ) -> Result<(), String> {
        let codec = DumpCodec::default();
        let mut long = Vec::new();
        let takes_modules = core.shard.journal.logs_modules();
        let mut takes_all = true;
        let fx = &mut core.fx;
        let loaded = core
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
        core.fx
            .add_dirty(loaded.map_err(|error| format!("{error:?}"))?);
        if !takes_all {
            return Err(modules::NOT_YET.into());
        }
        if let Some(up) = self.upstream.as_deref_mut() {
            up.long.extend(long);
        }
        Ok(())
    }

    /// The next key that the log has yet to take.
    pub(crate) fn pop_long_key(&mut self) -> Option<LongKey> {
        self.upstream.as_deref_mut()?.long.pop_front()
    }

    pub(crate) fn put_back_long_key(&mut self, key: LongKey) {
        if let Some(up) = self.upstream.as_deref_mut() {
            up.long.push_front(key);
        }
    }

    /// The leadership is another one, maybe of the same term. The units that were begun before are over,
    /// and no member could apply an entry that names them.
    pub(crate) fn restart_long_keys(&mut self) {
        let up = self.upstream.as_deref_mut();
        for key in up.into_iter().flat_map(|up| &mut up.long) {
            (key.unit, key.place) = (None, Place::default());
        }
    }

    /// The rest of the primary's file does not come. The log could not be cut while a unit is open.
    pub(crate) fn drop_long_keys(&mut self, core: &mut Core) {
        let up = self.upstream.as_deref_mut();
        let long = up.map(|up| std::mem::take(&mut up.long));
        for unit in long.iter().flatten().filter_map(|key| key.unit) {
            core.shard.journal.abort_unit(unit);
        }
    }
}

/// Whether `holdfast migrate` is refused only because the shard has keys.
pub(crate) fn is_moving_clients(core: &Core, id: ConnId, reason: &str) -> bool {
    let moves = (core.conns.get(id)).is_some_and(|c| c.identity.name().starts_with(MOVES_CLIENTS));
    // Another shard would have keys that the server to be followed lacks.
    let slots = core.shard.journal.slots().map(|slots| slots.owned().len());
    let has_all = !core.settings.mode.is_cluster() || slots == Some(SLOTS.into());
    reason == IN_USE && moves && has_all
}

/// Why `REPLICAOF host port` is not taken by a shard without slots, as the text of the error.
/// Such a shard follows primaries of its cluster only (`Executor::replicate_by_log`), and
/// gets their slots.
pub(crate) fn kept_without_slots(core: &Core) -> Option<&'static str> {
    let has_none = |slots: &ShardSlots| slots.owned().is_empty();
    let lacks = core.settings.mode.is_cluster() && core.shard.journal.slots().is_some_and(has_none);
    lacks.then_some(NO_SLOTS)
}

/// Whether a shard that has slots also has keys of others. A shard without any follows a
/// primary of its cluster. If that is lost, an operator gives the shard its slots afterwards.
fn has_keys_of_others(core: &Core) -> bool {
    let slots = core.shard.journal.slots();
    let slots = slots.filter(|it| core.settings.mode.is_cluster() && !it.owned().is_empty());
    slots.is_some_and(|slots| {
        let mut others = (0..SLOTS).filter(|slot| !slots.owns(*slot));
        others.any(|slot| core.engine.slot_count(slot) > 0)
    })
}

/// Whether the shard's log says that the shard follows this server, by an entry up to `upto`.
/// Without that, entries of another leader may have come to the same position.
pub(crate) fn is_logged_to_follow(core: &Core, host: &str, port: u16, upto: JournalPos) -> bool {
    let origin = core.shard.journal.origin();
    let is_it = origin.is_some_and(|it| it.host == host && it.port == port);
    is_it && core.shard.journal.durable() >= upto
}

/// Whether this node will hear what becomes of a slot record that it has proposed. Not if
/// another node has led the shard since, also if this one leads again.
pub(crate) fn awaits_outcome(core: &Core, record: RecordId) -> bool {
    let journal = core.shard.journal.quorum();
    let replica = journal.map(|journal| journal.replica());
    replica.is_some_and(|it| it.serving().is_some() && it.pending_records().contains(&record))
}

/// Whether the log has room for more of what the primary sends. Not while writes wait, since another node is about to lead.
pub(crate) fn has_room_in_log(core: &Core) -> bool {
    let journal = core.shard.journal.quorum();
    let in_flight = journal.map_or(0, |journal| journal.replica().pending_bytes().0);
    !core.shard.served.is_paused() && in_flight < IN_FLIGHT_BYTES_MAX
}

/// Where the primary's file is kept until the log has its data.
pub(super) fn logged_file(core: &Core) -> PathBuf {
    core.config.path(FILE)
}

/// Has the log take a key's text, as far as there is room. Returns its unit when that was all.
pub(crate) fn log_long_key(core: &mut Core, key: &mut LongKey) -> Option<u64> {
    // Without one the leadership has ended, and the news of it is on its way.
    key.unit = key.unit.or_else(|| core.shard.journal.begin_unit());
    let unit = key.unit?;
    while has_room_in_log(core) {
        let mut part = Vec::with_capacity(PART_BYTES);
        key.place.read(&key.command[..], PART_BYTES, &mut part);
        if part.is_empty() {
            return Some(unit);
        }
        if !core.shard.journal.append_part(unit, part) {
            return None;
        }
    }
    None
}

/// The log has the text of the command. One small entry has it take effect.
/// Returns which parts of its effect the log has already.
pub(crate) fn end_long_key(core: &mut Core, key: &LongKey) -> Vec<Span> {
    let text = &key.command[..];
    let words = long_words(text, LONG_BYTES);
    let logged = words.map(|(word, from)| LoggedArgument::new(word, from));
    core.fx.set_logged(logged.collect());
    let argv: Vec<&[u8]> = key.command.iter().flatten().map(Vec::as_slice).collect();
    // As on all other members.
    let mut state = ApplyState::default();
    state.db = key.db;
    let applied = (core.engine).apply_one(&argv, &mut state, core.now.unix_ms());
    applied.expect("a value that this node has encoded itself");
    core.fx.propagate(key.db, &argv);
    core.fx.add_dirty(1);
    core.fx.set_logged(Vec::new());
    refer_around(core.fx.bytes(), core.fx.omitted(), text)
}
