//! Distributes the stream of effects (the replicable commands that writes produce) to all sinks.

use crate::change_stream::causes;
use crate::core::sinks::{Piece, Sink, SinkContext};
use crate::executor::Executor;
use holdfast_engine::Engine;
use holdfast_shard::unit::Span;
use std::borrow::Cow;

impl Executor {
    pub(crate) fn end_stream(&mut self) {
        self.flush_effects();
        self.replicas.end_stream(&mut self.core);
    }

    /// Passes bytes of the primary's replication stream, once executed, to this node's append-only
    /// file, replicas and other consumers. Does nothing under `durability quorum`, where other
    /// nodes get the writes from the Raft log.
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
    /// stream or is a standby.
    pub(crate) fn append_to_stream(&mut self, argv: &[&[u8]]) {
        if !self.core.follows() && !self.core.is_standby() {
            self.core.fx.propagate_bare(argv);
        }
        self.flush_effects();
    }

    /// On a writable replica, appends the local clients' pending writes to the append-only file.
    /// They are not sent to other replicas.
    ///
    /// Returns `false` and does nothing if the pending writes are not of that kind, or if a
    /// transaction or script is still running.
    pub(crate) fn log_own_effects(&mut self) -> bool {
        let Some(effects) = self.upstream.take_own_effects(&mut self.core) else {
            return false;
        };
        if !effects.is_empty() {
            self.write_to_sinks(Piece::of_file(&effects));
        }
        true
    }

    /// Delivers a chunk of the write stream to all of its consumers: the journal, slot migrations,
    /// the append-only file and replicas.
    pub(crate) fn write_to_sinks(&mut self, mut piece: Piece<'_>) {
        self.each_sink(|sink, around| sink.take(&mut piece, around));
    }

    /// Notifies all consumers of the write stream that it has been interrupted, because leadership
    /// was lost or slots have moved. Uncommitted writes may then never commit. Only applies under
    /// `durability quorum`.
    pub(crate) fn break_stream(&mut self) {
        if self.core.settings.mode.is_durable() {
            self.each_sink(|sink, around| sink.on_break(around));
        }
    }

    pub(crate) fn each_sink(&mut self, mut tell: impl FnMut(&mut dyn Sink, &mut SinkContext<'_>)) {
        let mut around = SinkContext {
            now: self.core.now,
            settings: &self.core.settings,
            // The Raft log always uses the original command names and ignores `rename-command`.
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
            &mut self.replicas,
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

    /// Appends the pending effects (the commands that replicate recent writes) to the journal as
    /// one entry.
    ///
    /// `unit` is set for a large write whose arguments were logged in advance. It holds the ID
    /// under which they were logged, and the byte spans from which the effects are assembled.
    pub(crate) fn append_effects(&mut self, unit: Option<(u64, &[Span])>) {
        // The effects of a transaction or script are appended only as a whole.
        if self.core.fx.is_empty() || self.core.fx.is_in_unit() {
            return;
        }
        if cfg!(debug_assertions) && self.core.settings.mode.is_durable() {
            // Malformed effects would stop the other members.
            assert_eq!(Engine::check_effects(&self.core.fx.outline()), Ok(()));
        }
        if self.core.settings.mode.is_durable() && self.core.role().has_primary() {
            self.upstream.note_origin(&mut self.core);
        }
        if self.core.shard.gated {
            self.core.attach_receipts(self.scripts.is_paused());
            if self.core.fx.causes().len() > 0
                && let Some(metadata) = self.core.shard.journal.next_metadata()
            {
                metadata.causes = causes::encode(self.core.fx.causes());
            }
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
        self.group_commit.on_entry(waiting, self.core.now.mono_us);
        if self.core.shard.gated {
            let end = self.core.shard.journal.position();
            self.group_commit.time_entry(end, self.core.now.mono_us);
            // Each Raft log entry must be applicable on its own, so make the next one begin with
            // its own `SELECT`.
            self.core.fx.reset_stream();
        }
    }

    /// Must be called after writes that no client command caused, such as expiry or eviction. Makes
    /// reads of those keys wait for the commit, and notifies watchers and other listeners.
    pub(crate) fn note_background_writes(&mut self) {
        if self.core.shard.gated {
            self.core.gate_touched();
        }
        self.after_effects();
    }
}
