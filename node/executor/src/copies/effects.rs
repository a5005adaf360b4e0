//! The stream of effects on its way to all sinks.

use crate::executor::Executor;
use crate::sinks::{Around, Piece, Sink};

impl Executor {
    pub(crate) fn end_stream(&mut self) {
        self.flush_effects();
        self.followers.end_stream();
        self.encode_effects();
    }

    /// Has effects encoded while anybody wants them: also slots that are on their way. A replica's followers are
    /// sent what it was sent itself. Only its append-only file gets what clients write there.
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

    /// What the primary has sent, and was executed, goes on to this node's followers. Those of a durable shard read its log.
    pub(crate) fn feed_on(&mut self, bytes: &[u8]) {
        self.feed_on_as(bytes, bytes);
    }

    /// [`Executor::feed_on`] where the append-only file is to have something else in its place.
    pub(crate) fn feed_on_as(&mut self, bytes: &[u8], logged: &[u8]) {
        if !bytes.is_empty() && !self.core.settings.mode.is_durable() {
            self.pour(Piece {
                file: logged,
                ..Piece::new(bytes)
            });
        }
    }

    /// Puts something of ours into the stream, unless that is a primary's.
    pub(crate) fn append_to_stream(&mut self, argv: &[&[u8]]) {
        if !self.core.follows() {
            self.core.fx.propagate_bare(argv);
        }
        self.flush_effects();
    }

    /// Logs the effects so far, if they are of clients' writes on this replica. `false`: they are
    /// not, or a unit is open.
    pub(crate) fn log_own_effects(&mut self) -> bool {
        let Some(effects) = self.following.take_own_effects(&mut self.core) else {
            return false;
        };
        if !effects.is_empty() {
            self.pour(Piece::of_file(&effects));
        }
        true
    }

    /// Gives a piece of the stream to all sinks.
    pub(crate) fn pour(&mut self, mut piece: Piece<'_>) {
        self.each_sink(|sink, around| sink.take(&mut piece, around));
    }

    /// [`Sink::on_break`]
    pub(crate) fn break_stream(&mut self) {
        if self.core.settings.mode.is_durable() {
            self.each_sink(|sink, around| sink.on_break(around));
        }
    }

    pub(crate) fn each_sink(&mut self, mut tell: impl FnMut(&mut dyn Sink, &mut Around<'_>)) {
        let mut around = Around {
            now: self.core.now,
            settings: &self.core.settings,
            // The log of a durable shard has the commands' own names, and no others.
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
}
