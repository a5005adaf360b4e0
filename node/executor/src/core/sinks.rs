//! The stream of effects and its consumers.
//!
//! Effects are the commands that reproduce a node's changes on a replica. A replica receives such a
//! stream from its primary, and forwards it to its own replicas. Each chunk goes to all [`Sink`]s
//! at once (`Executor::write_to_sinks`):
//!
//! | sink | receives |
//! |---|---|
//! | the journal | everything. Under `durability quorum`, the journal is the shard's log |
//! | slot exports | the commands for their slots |
//! | the append-only file | its own variant of the chunk ([`Piece::file`]) |
//! | replicas | everything, or only committed effects under `durability quorum` |

use crate::connection::Connections;
use crate::connection::dirty::Dirty;
use crate::core::Core;
use crate::core::host::Now;
use crate::core::observer::stats::Stats;
use crate::journal::AnyJournal;
use crate::journal::JournalPos;
use crate::table::Table;
use holdfast_config::Settings;
use holdfast_engine::Blobs;
use holdfast_shard::unit::Span;

/// A chunk of the effect stream that consists of whole commands.
pub(crate) struct Piece<'a> {
    /// The bytes for replicas. Empty if the chunk is only for the append-only file.
    pub stream: &'a [u8],
    /// The bytes for the append-only file.
    pub file: &'a [u8],
    /// Large arguments that are left out of both `stream` and `file`. Only set under
    /// `durability async`, while no slots migrate.
    pub blobs: Option<&'a Blobs>,
    /// Set for a large write whose arguments were logged in advance. Holds the ID under which they
    /// were logged, and the byte spans from which the effects are assembled.
    pub unit: Option<(u64, &'a [Span])>,
    /// The position after this chunk. Set by the journal, which is the first sink.
    pub end: JournalPos,
}

impl<'a> Piece<'a> {
    /// Creates a chunk that is the same for all sinks.
    pub fn new(stream: &'a [u8]) -> Self {
        Piece {
            stream,
            file: stream,
            blobs: None,
            unit: None,
            end: JournalPos::default(),
        }
    }

    /// Returns `bytes`, which must be `stream` or `file`, with the blobs in their places.
    pub fn parts(&self, bytes: &'a [u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let whole = self.blobs.is_none().then_some(bytes);
        let parts = self.blobs.map(|it| it.parts(bytes, 0, bytes.len()));
        whole.into_iter().chain(parts.into_iter().flatten())
    }

    /// Creates a chunk for the append-only file only.
    pub fn of_file(file: &'a [u8]) -> Self {
        Piece {
            file,
            ..Piece::new(b"")
        }
    }
}

/// The executor state that sinks can access.
pub(crate) struct SinkContext<'a> {
    pub now: Now,
    pub settings: &'a Settings,
    /// The command table with the names used in the stream.
    pub table: &'static Table,
    pub stats: &'a mut Stats,
    pub conns: &'a mut Connections,
    /// Connections that must be flushed or closed at the end of this event loop iteration.
    pub dirty: &'a mut Dirty,
}

/// A consumer of the effect stream. Implementations must not block.
pub(crate) trait Sink {
    /// Consumes the next chunk.
    fn take(&mut self, piece: &mut Piece<'_>, around: &mut SinkContext<'_>);

    /// Called when everything up to `_upto` has been committed.
    fn on_durable(&mut self, _upto: JournalPos, _around: &mut SinkContext<'_>) {}

    /// Called when a durable shard's stream is interrupted, because leadership was lost or slots
    /// have moved. Uncommitted effects may never be committed, and keys may appear or disappear
    /// without an effect.
    fn on_break(&mut self, around: &mut SinkContext<'_>);
}

impl Sink for AnyJournal {
    fn take(&mut self, piece: &mut Piece<'_>, _: &mut SinkContext<'_>) {
        piece.end = match piece.unit {
            // A script may have written for the append-only file alone.
            _ if piece.stream.is_empty() => self.position(),
            None => {
                let parts = piece.parts(piece.stream);
                parts.fold(piece.end, |_, part| self.append(part))
            }
            Some((unit, spans)) => self.append_unit(unit, piece.stream, spans.to_vec()),
        };
    }

    /// Does nothing, because the log itself determines what is committed.
    fn on_break(&mut self, _: &mut SinkContext<'_>) {}
}

/// The optional consumers that currently need effects. Each feature sets its own flag, with
/// [`Core::set_consumers`].
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    pub file: bool,
    pub replicas: bool,
    pub migrations: bool,
}

impl Core {
    pub(crate) fn set_consumers(&mut self, change: impl FnOnce(&mut Consumers)) {
        change(&mut self.consumers);
        self.update_encoding();
    }

    /// Encodes effects only if they have a consumer. A durable shard's log always needs them.
    ///
    /// On a replica, only the append-only file can need them, and only if clients may write. Its
    /// own replicas receive the primary's stream unchanged.
    pub(crate) fn update_encoding(&mut self) {
        let Consumers {
            file,
            replicas,
            migrations,
        } = self.consumers;
        let wanted = match self.follows() {
            true => file && !self.settings.replica_read_only,
            false => file || replicas || migrations,
        };
        if let Some(journal) = self.shard.journal.plain() {
            journal.set_wants_effects(wanted);
            self.fx.set_enabled(wanted);
        }
    }

    /// Asserts that the consumers have all effects, except those of a running transaction or
    /// script. The pipeline ensures this before a request from another thread, a command that
    /// `uses_position`, and a step of a failover or shutdown.
    #[track_caller]
    pub(crate) fn expect_flushed(&self) {
        debug_assert!(self.fx.is_empty() || self.fx.is_in_unit());
    }
}
