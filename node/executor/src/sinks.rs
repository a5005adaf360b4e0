//! The stream of effects, and what takes it.
//!
//! What a node executes is a stream of commands. So is what a replica gets from its primary, and
//! sends on to its own replicas. Each piece goes to all [`Sink`]s at once (`Executor::pour`):
//!
//! | sink | takes |
//! |---|---|
//! | the journal | all of it. Under `durability quorum` it is the shard's log |
//! | exports of slots | the commands that concern their slots |
//! | the append-only file | what it has in place of the piece ([`Piece::file`]) |
//! | followers | all of it; under `durability quorum` what is committed |

use crate::connection::Connections;
use crate::connection::dirty::Dirty;
use crate::core::host::Now;
use crate::core::observer::stats::Stats;
use crate::journal::{Journal, JournalPos};
use crate::table::Table;
use holdfast_config::Settings;
use holdfast_shard::unit::Span;

/// Whole commands of the stream.
pub(crate) struct Piece<'a> {
    /// What copies get. Empty if only the file gets something.
    pub stream: &'a [u8],
    /// What the append-only file gets.
    pub file: &'a [u8],
    /// The unit of the shard's log that has a part of these effects already. They are these spans.
    pub unit: Option<(u64, &'a [Span])>,
    /// The position behind it. The journal, which comes first, says it.
    pub end: JournalPos,
}

impl<'a> Piece<'a> {
    /// Commands that all sinks get alike.
    pub fn new(stream: &'a [u8]) -> Self {
        Piece {
            stream,
            file: stream,
            unit: None,
            end: JournalPos::default(),
        }
    }

    /// Commands that are for the append-only file alone.
    pub fn of_file(file: &'a [u8]) -> Self {
        Piece {
            file,
            ..Piece::new(b"")
        }
    }
}

/// What sinks need of the executor.
pub(crate) struct Around<'a> {
    pub now: Now,
    pub settings: &'a Settings,
    /// The commands by the names that the stream has.
    pub table: &'static Table,
    pub stats: &'a mut Stats,
    pub conns: &'a mut Connections,
    /// Connections that the driver has to look at.
    pub dirty: &'a mut Dirty,
}

/// Takes the stream of effects. Nothing here may block.
pub(crate) trait Sink {
    /// Takes the next piece.
    fn take(&mut self, piece: &mut Piece<'_>, around: &mut Around<'_>);

    /// All up to there is committed.
    fn on_durable(&mut self, _upto: JournalPos, _around: &mut Around<'_>) {}

    /// The stream of a durable shard breaks off. What is not committed may never be, and keys may
    /// come or go that no effect names: leadership was lost, or slots have moved.
    fn on_break(&mut self, around: &mut Around<'_>);
}

impl Sink for Box<dyn Journal> {
    fn take(&mut self, piece: &mut Piece<'_>, _: &mut Around<'_>) {
        piece.end = match piece.unit {
            // A script may have written for the append-only file alone.
            _ if piece.stream.is_empty() => self.position(),
            None => self.append(piece.stream),
            Some((unit, spans)) => self.append_unit(unit, piece.stream, spans.to_vec()),
        };
    }

    /// The log itself decides what is committed.
    fn on_break(&mut self, _: &mut Around<'_>) {}
}
