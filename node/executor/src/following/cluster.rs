//! A node of a cluster under `durability async`: the cluster says whom it follows, and when writes wait for a takeover.

use crate::connection::State;
use crate::core::Pause;
use crate::core::control::{DeferredToken, ToControl};
use crate::executor::Executor;
use crate::followers;
use crate::followers::Follower;
use crate::migrate::exec::PauseId;
use bytes::Bytes;
use holdfast_ids::{NodeId, SLOTS, SlotRanges, SlotSet};
use holdfast_raft_log::planted::planted;
use holdfast_resp::{parse_i64, write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// What the control thread reads of this node's data and their stream.
#[derive(Debug, Default)]
pub struct StreamFacts {
    offset: AtomicU64,
    heard: AtomicU64,
    has_data: AtomicBool,
    can_take_over: AtomicBool,
    is_loading: AtomicBool,
}

impl StreamFacts {
    /// Bytes of the stream that this node has, or has written itself. 0: its data are of no stream,
    /// or not yet.
    pub fn offset(&self) -> u64 {
        self.offset.load(Ordering::Acquire)
    }

    /// Grows whenever something comes from the primary. 0: nothing ever did.
    pub fn heard(&self) -> u64 {
        self.heard.load(Ordering::Acquire)
    }

    /// A replica's data are those of a stream. It is at 0 until the primary sends something.
    pub fn has_data(&self) -> bool {
        self.has_data.load(Ordering::Acquire)
    }

    /// The primary's stream comes, and clients could write here at once if this node took the
    /// primary's place.
    pub fn can_take_over(&self) -> bool {
        self.can_take_over.load(Ordering::Acquire)
    }

    /// The primary's file has come as a whole, and is being loaded. It is given up if this node
    /// becomes a primary.
    pub fn is_loading(&self) -> bool {
        self.is_loading.load(Ordering::Acquire)
    }
}

/// The last version whose replicas do not take `CLUSTER SETSLOT` from their primary: 7.2.
const LAST_WITHOUT: u32 = 0x702ff;

/// The first version whose replicas take over when their primary says so: 9.0.
const FIRST_WITH_REPLICAID: u32 = 9 << 16;

/// The first version that has `CLUSTER FLUSHSLOT`: 9.0.
const FIRST_WITH_FLUSHSLOT: u32 = 9 << 16;

/// Writes wait, since a replica wants to take over (`CLUSTER FAILOVER`).
#[derive(Debug)]
pub(crate) struct Takeover {
    /// What `CLIENT PAUSE` has asked for.
    pub pause: Option<Pause>,
    until_ms: u64,
    /// Slots that went to other nodes meanwhile. Their keys go when it is over.
    lost: SlotSet,
}

impl Takeover {
    /// The stream must not go on, and the replica deletes these keys itself if it takes over.
    pub(crate) fn loses_later(&mut self, slots: &SlotSet) {
        self.lost.extend(slots);
    }
}

/// A command that is kept.
pub(super) fn owned(argv: &[&[u8]]) -> Vec<Bytes> {
    let words = argv.iter().map(|word| Bytes::copy_from_slice(word));
    words.collect()
}

impl Executor {
    /// Keeps the control thread informed from now on, there. After a change of the primary it is another place: what was true
    /// of the old data cannot be taken for news of the new ones.
    pub fn show_stream_in(&mut self, facts: Arc<StreamFacts>) {
        self.following.stream_facts = Some(facts);
        self.show_stream();
    }

    /// The part of a turn's end that is the cluster's.
    pub(crate) fn show_stream(&self) {
        let Some(facts) = &self.following.stream_facts else {
            return;
        };
        let has_data = self.followers.is_active();
        let offset = match self.core.follows() {
            true if !has_data => 0,
            // If the primary is lost, whoever has the most takes its place. Other replicas may have
            // less than this one has in memory.
            true if self.awaits_base() => self.stream_offset(),
            true => self.kept_offset(),
            // It reads nothing for anybody.
            false if self.core.is_cut_off() => 0,
            false => self.core.shard.journal.told_offset(),
        };
        let can_take_over = self.is_linked() && !self.awaits_base();
        facts.offset.store(offset, Ordering::Release);
        facts.has_data.store(has_data, Ordering::Release);
        facts.can_take_over.store(can_take_over, Ordering::Release);
        let is_loading = self.is_loading_kept_file();
        facts.is_loading.store(is_loading, Ordering::Release);
    }

    /// The primary's stream is there.
    pub(super) fn note_heard(&self) {
        if let Some(facts) = &self.following.stream_facts {
            facts.heard.fetch_add(1, Ordering::Release);
        }
    }

    /// The cluster has this node follow a primary. `is_foreign`: the data that are here are of another shard, whatever they say.
    pub fn follow_in_cluster(&mut self, host: String, port: u16, is_foreign: bool) {
        self.leave_plain_jobs();
        if is_foreign {
            self.drop_followers();
            self.end_stream();
        }
        self.replica_of(host, port);
    }

    /// The cluster has this node be a primary. `drop_data`: they are of a shard that it has left.
    pub fn lead_in_cluster(&mut self, drop_data: bool) {
        self.replica_of_nobody();
        if drop_data {
            self.drop_followers();
            self.empty_data();
            // Neither the append-only file nor the RDB file may bring them back.
            self.core.execute_quietly(0, &[b"FLUSHALL"]);
            self.flush_effects();
            self.persistence_on_flushall();
            self.end_stream();
        }
    }

    /// Has writes wait, and with them all that a primary does by itself. Returns where the stream ends.
    pub fn pause_for_takeover(&mut self, for_ms: u64) -> u64 {
        self.flush_effects();
        let until_ms = self.core.now.mono_ms().saturating_add(for_ms);
        // Writes may wait for something else of the server's own already.
        let own = self.pause_of_clients().map(|asked| *asked);
        let asked = own.unwrap_or_else(|| self.core.pause());
        let before = self.following.takeover.take();
        if !planted("takeover_without_pause") {
            self.begin_pause(until_ms, false);
        }
        self.following.takeover = Some(Box::new(Takeover {
            pause: asked,
            until_ms,
            lost: before.map_or_else(SlotSet::new, |before| before.lost),
        }));
        self.show_stream();
        self.core.shard.journal.position().0
    }

    /// The takeover has happened, or is given up.
    pub fn end_takeover_pause(&mut self) {
        let Some(takeover) = self.following.takeover.take() else {
            return;
        };
        match self.pause_of_clients() {
            // It goes on for another reason.
            Some(asked) => *asked = takeover.pause,
            None => self.core.end_own_pause(takeover.pause),
        }
        self.lose_slots(takeover.lost);
    }

    /// Should nobody say that it is over.
    pub(super) fn takeover_cron(&mut self) {
        let now_ms = self.core.now.mono_ms();
        if self
            .following
            .takeover
            .as_ref()
            .is_some_and(|t| t.until_ms <= now_ms)
        {
            self.end_takeover_pause();
        }
    }

    /// Hands a `CLUSTER SETSLOT` on before it is executed here: should this primary be lost, whoever takes its place knows of it.
    /// Returns the offset that says that a follower has it, and how many followers there are to say so.
    ///
    /// If none has the stream now, one that comes back may go on with it, and be elected later. It
    /// would not know which slots are open.
    ///
    /// `None`: nothing more may be sent. A replica that is about to take over was told where the
    /// stream ends, and would wait for that in vain.
    pub fn send_setslot(&mut self, argv: &[Bytes]) -> Option<(u64, usize)> {
        if self.is_stream_still() {
            return None;
        }
        let count = self.know_setslot().count();
        let is_online = |(_, f): (_, &Follower)| f.stage == followers::Stage::Online;
        let has_readers = count > 0 || !self.followers.iter().any(is_online);
        if has_readers && self.followers.is_active() {
            self.flush_effects();
            let mut bytes = Vec::new();
            write::command(&mut bytes, argv);
            // See `Executor::how_logged`.
            self.feed_on_as(&bytes, b"");
            // They are asked to acknowledge it, in the same turn.
            self.followers.wants_acks |= count > 0;
        }
        Some((self.core.shard.journal.position().0, count))
    }

    /// How many of those followers have acknowledged everything up to there. `None`: nobody wants
    /// to know any more, since the client is gone or this node follows itself.
    pub fn have_setslot(&mut self, upto: u64, client: DeferredToken) -> Option<usize> {
        let state = self.core.conns.get(client.conn).map(|c| &c.state);
        let waits = matches!(state, Some(State::Deferred(seq)) if *seq == client.seq);
        if !waits || self.core.follows() {
            return None;
        }
        Some(self.know_setslot().filter(|f| f.acked >= upto).count())
    }

    /// How many keys a slot has that a `SETSLOT` may be about to give to another node. Writes to it
    /// wait from now on, until [`PauseId::Command`] is over for this client. A key that came before
    /// others are sent there would stay here, and be seen by nobody.
    pub fn last_look(&mut self, slot: u16, client: DeferredToken) -> u64 {
        self.pause_slots(PauseId::Command(client), &SlotRanges::single(slot));
        self.core.keys_in_slot(slot)
    }

    fn know_setslot(&self) -> impl Iterator<Item = &Follower> {
        let knows = |f: &&Follower| f.stage == followers::Stage::Online && f.version > LAST_WITHOUT;
        self.followers.iter().map(|(_, f)| f).filter(knows)
    }

    /// Whether all copies can be told of a `CLUSTER FLUSHSLOT` by that command, as in Valkey. A
    /// shard's log and the targets of migrations take commands for keys only.
    pub(crate) fn copies_know_flushslot(&self) -> bool {
        // Whoever came by `SYNC` does not say what it is. It is no replica of our time.
        let mut replicas = self.followers.iter().map(|(_, f)| f).filter(|f| !f.silent);
        let has_old = replicas.any(|f| f.version < FIRST_WITH_FLUSHSLOT);
        !has_old && !self.core.settings.quorum && !self.migrates()
    }

    /// What followers are told with the file of which slots are open.
    pub(crate) fn open_slots_text(&self) -> Option<String> {
        let routing = self
            .core
            .shard
            .routing
            .as_deref()
            .filter(|_| !self.core.settings.quorum)?;
        let mut text = String::new();
        for (slot, from) in &routing.importing {
            text += &format!("{slot}<{from},");
        }
        for (slot, to) in &routing.migrating {
            text += &format!("{slot}>{},", to.node);
        }
        Some(text).filter(|text| !text.is_empty())
    }

    /// The same, read. What the file does not name is not open at the primary, whatever this node
    /// has heard before. A Valkey keeps such slots open.
    pub(crate) fn take_open_slots(&mut self, text: &[u8]) {
        if !self.core.settings.cluster_enabled || self.core.settings.quorum {
            return;
        }
        let (mut migrating, mut importing) = (Vec::new(), Vec::new());
        for part in text.split(|byte| *byte == b',') {
            let Some(at) = part.iter().position(|byte| matches!(byte, b'<' | b'>')) else {
                continue;
            };
            let slot = parse_i64(&part[..at]).and_then(|slot| u16::try_from(slot).ok());
            let slot = slot.filter(|slot| *slot < SLOTS);
            let node = NodeId::parse(&part[at + 1..]);
            let open = match part[at] {
                b'<' => &mut importing,
                _ => &mut migrating,
            };
            open.extend(slot.zip(node));
        }
        self.core.control.send(ToControl::OpenSlots {
            migrating,
            importing,
        });
    }

    /// The primary has executed a command that concerns the cluster.
    pub(super) fn hand_to_cluster(&mut self, argv: &[&[u8]]) {
        self.core.control.send(ToControl::OfPrimary(owned(argv)));
    }

    /// This primary is about to end: tells its replicas which of them is to take over at once.
    pub(crate) fn leave_slots_to_replica(&mut self) {
        if self.core.shard.routing.is_none() || self.core.settings.quorum || self.core.follows() {
            return;
        }
        if self.awaits_claim() {
            tracing::info!("Unable to perform auto failover on shutdown since slots are moving.");
            return;
        }
        let end = self.core.shard.journal.position().0;
        let all = self.followers.iter().map(|(_, f)| f);
        if all.clone().any(|f| f.version < FIRST_WITH_REPLICAID) {
            tracing::info!(
                "Unable to perform auto failover on shutdown since there are legacy replicas."
            );
            return;
        }
        let is_level = |f: &&Follower| f.stage == followers::Stage::Online && f.acked == end;
        let best = all.filter(is_level).filter_map(|f| f.node).next_back();
        let Some(best) = best else {
            tracing::info!("Unable to find a replica to perform the auto failover on shutdown.");
            return;
        };
        tracing::info!("Perform auto failover to replica {best} on shutdown.");
        let best = best.to_string();
        // Whatever still waits must not be written behind that.
        self.begin_pause(u64::MAX, false);
        self.append_to_stream(&[
            b"CLUSTER",
            b"FAILOVER",
            b"FORCE",
            b"REPLICAID",
            best.as_bytes(),
        ]);
    }
}
