//! Distributes the stream of effects (the replicable commands that writes produce) to all sinks.

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::sinks::{Piece, Sink, SinkContext};
use holdfast_engine::Engine;
use holdfast_shard::unit::Span;
use std::borrow::Cow;

impl Executor {
    pub(crate) fn end_stream(&mut self) {
        self.flush_effects();
        self.followers.end_stream();
        self.encode_effects();
    }

    /// Enables effect encoding only while there is a consumer: the append-only file, replicas or a
    /// slot migration.
    ///
    /// A replica relays its primary's stream to its own replicas unchanged. Client writes on a
    /// replica go only to its append-only file.
    pub(crate) fn encode_effects(&mut self) {
        let is_logged = self.aof.wants_effects();
        let wanted = match self.core.follows() {
            true => is_logged && !self.core.settings.replica_read_only,
            false => is_logged || self.followers.is_active() || self.migrate.migrates(),
        };
        if let Some(journal) = self.core.shard.journal.plain() {
            journal.set_wants_effects(wanted);
            self.core.fx.set_enabled(wanted);
        }
    }

    /// Relays executed bytes from the primary's stream to this node's sinks. Does nothing in a
    /// durable shard, whose followers read its log.
    pub(crate) fn feed_on(&mut self, bytes: &[u8]) {
        self.feed_on_as(bytes, bytes);
    }

    /// Like [`Executor::feed_on`], but writes `logged` to the append-only file instead of `bytes`.
    pub(crate) fn feed_on_as(&mut self, bytes: &[u8], logged: &[u8]) {
        if !bytes.is_empty() && !self.core.settings.mode.is_durable() {
            self.write_to_sinks(Piece {
                file: logged,
                ..Piece::new(bytes)
            });
        }
    }

    /// Appends a command to the replication stream, unless this node only relays a primary's
    /// stream.
    pub(crate) fn append_to_stream(&mut self, argv: &[&[u8]]) {
        if !self.core.follows() {
            self.core.fx.propagate_bare(argv);
        }
        self.flush_effects();
    }

    /// Writes the pending effects of client writes on this replica to the append-only file. Returns
    /// `false` if the effects are of another kind, or if a transaction or script is still open.
    pub(crate) fn log_own_effects(&mut self) -> bool {
        let Some(effects) = self.following.take_own_effects(&mut self.core) else {
            return false;
        };
        if !effects.is_empty() {
            self.write_to_sinks(Piece::of_file(&effects));
        }
        true
    }

    /// Delivers a chunk of the stream to all sinks.
    pub(crate) fn write_to_sinks(&mut self, mut piece: Piece<'_>) {
        self.each_sink(|sink, around| sink.take(&mut piece, around));
    }

    /// Calls [`Sink::on_break`] on all sinks. Only applies under `durability quorum`.
    pub(crate) fn break_stream(&mut self) {
        if self.core.settings.mode.is_durable() {
            self.each_sink(|sink, around| sink.on_break(around));
        }
    }

    pub(crate) fn each_sink(&mut self, mut tell: impl FnMut(&mut dyn Sink, &mut SinkContext<'_>)) {
        let mut around = SinkContext {
            now: self.core.now,
            settings: &self.core.settings,
            // A durable shard's log always uses the original command names, ignoring
            // `rename-command`.
            table: match self.core.shard.gated {
                true => self.core.own_table,
                false => self.core.table,
            },
            stats: &mut self.core.stats,
            conns: &mut self.core.conns,
            dirty: &mut self.core.dirty,
        };
        let sinks: [&mut dyn Sink; 4] = [
            &mut self.core.shard.journal,
            &mut self.migrate,
            &mut self.aof,
            &mut self.followers,
        ];
        for sink in sinks {
            tell(sink, &mut around);
        }
    }

    /// Appends the pending effects to the journal as one entry.
    pub fn flush_effects(&mut self) {
        if !self.log_own_effects() && !self.core.fx.is_empty() {
            self.append_effects(None);
        }
    }

    /// Like [`Executor::flush_effects`], where `unit` may be a log unit that already contains part
    /// of the effects.
    pub(crate) fn append_effects(&mut self, unit: Option<(u64, &[Span])>) {
        // The effects of a transaction or script are appended only as a whole.
        if self.core.fx.is_empty() || self.core.fx.is_in_unit() {
            return;
        }
        if cfg!(debug_assertions) && self.core.settings.mode.is_durable() {
            // Malformed effects would stop the other members.
            assert_eq!(Engine::check_effects(&self.core.fx.outline()), Ok(()));
        }
        if self.core.settings.mode.is_durable() && self.following.has_primary() {
            self.following.note_origin(&mut self.core);
        }
        let mut fx = std::mem::take(&mut self.core.fx);
        let file = match self.aof.wants_effects() {
            true => fx.for_file(),
            false => Cow::default(),
        };
        self.write_to_sinks(Piece {
            file: &file,
            unit,
            ..Piece::new(fx.bytes())
        });
        drop(file);
        fx.clear_turn();
        self.core.fx = fx;
        let waiting = self.core.holding.len();
        self.gathering.on_entry(waiting, self.core.now.mono_ms());
        if self.core.shard.gated {
            // Each entry of a shard's log must be self-contained.
            self.core.fx.reset_stream();
        }
    }

    /// Flushes this turn's effects into a log entry, so that later entries are ordered after them.
    pub fn flush_turn(&mut self) {
        self.flush_effects();
    }

    /// Releases the held replies that are now safe to send. The lease is checked at most once,
    /// after all commands of the turn have executed.
    ///
    /// If the quorum's round trip takes longer than the lease duration, the lease is never valid,
    /// but the quorum still follows this node and elects no other leader. Reads are then confirmed
    /// by the quorum's next acknowledgement instead.
    ///
    /// Returns the clients that the caller must resume, or `None` if no reply was held.
    pub(crate) fn release_replies(&mut self) -> Option<Vec<ConnId>> {
        self.listeners
            .channels
            .release_published(&mut self.core, &mut self.forwarding);
        if self.core.holding.len() == 0 {
            return None;
        }
        let durable = match self.core.shard.gated {
            true => self.core.shard.journal.durable(),
            false => self
                .aof
                .released_by_log(&self.core)
                .unwrap_or(JournalPos(u64::MAX)),
        };
        let by_lease = !self.core.settings.reads_ask_quorum;
        let (conns, journal) = (&mut self.core.conns, &mut *self.core.shard.journal);
        let resumable =
            self.core
                .holding
                .release(conns, journal, durable, by_lease, &mut self.core.dirty);
        Some(resumable)
    }
}
