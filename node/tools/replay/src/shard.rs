//! Reads one shard's history up to its cut.

use crate::evaluate::Evaluator;
use crate::owners::Holdings;
use crate::replay::Replay;
use crate::{Base, Cut, Error, History, Workspace, each_effect};
use holdfast_feed::{Body, Position, Record};
use holdfast_rdb::RdbReader;
use std::io::{self, ErrorKind};

const READ_BYTES: usize = 64 << 10;

/// The largest difference between the clocks of healthy nodes that a replay allows for.
pub(crate) const SKEW_MS_MAX: u64 = 60_000;

/// How far a shard was replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reached {
    /// Everything before this position is included.
    pub position: Position,
    /// The time of the last included record that has one, or else that of the snapshot.
    pub time_ms: u64,
    /// The time of the record at which a [`Cut::Time`] stopped.
    pub next_ms: Option<u64>,
    /// The number of commands that were replayed on top of the snapshot.
    pub writes: u64,
    /// The position and time of the last `FLUSHALL` or `FLUSHDB` among them.
    pub last_flush: Option<(Position, u64)>,
}

/// A shard's history up to a cut, ready to be evaluated.
pub(crate) struct Shard<'w> {
    pub replay: Replay<'w>,
    pub base: usize,
    pub reached: Reached,
    pub holdings: Holdings,
}

impl<'w> Shard<'w> {
    pub fn read(
        history: &dyn History,
        cut: Cut,
        evaluator: Evaluator,
        workspace: &'w Workspace,
    ) -> Result<Shard<'w>, Error> {
        let base = base_for(history, cut)?;
        let Base {
            position,
            time_ms,
            emptied,
            ..
        } = history.bases()[base].clone();
        let mut shard = Shard {
            replay: Replay::new(workspace, evaluator),
            base,
            reached: Reached {
                position,
                time_ms,
                next_ms: None,
                writes: 0,
                last_flush: None,
            },
            holdings: Holdings::new(&history.bases()[base], matches!(cut, Cut::Before(_))),
        };
        shard.read_snapshot(history)?;
        shard.replay.empty_slots(&emptied.to_set())?;
        match cut {
            Cut::End => history
                .records(base)
                .try_for_each(|it| shard.add(&it?, None))?,
            Cut::Time(until_ms) => shard.read_until(history, until_ms)?,
            Cut::Before(position) => shard.read_before(history, position)?,
        }
        shard.replay.flush()?;
        Ok(shard)
    }

    fn read_snapshot(&mut self, history: &dyn History) -> Result<(), Error> {
        let mut file = history.snapshot(self.base)?;
        let (mut reader, mut buffer) = (RdbReader::default(), vec![0; READ_BYTES]);
        loop {
            let loaded = match file.read(&mut buffer) {
                Ok(0) => return reader.end_of_input().map_err(Error::data),
                Ok(len) => self.replay.load(&mut reader, &buffer[..len], None),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(Error::input(error)),
            };
            if let Err(Error::Data(_)) = loaded {
                // An archive detects damage at the end of the file, and its error names the object.
                io::copy(&mut file, &mut io::sink()).map_err(Error::input)?;
            }
            loaded?;
        }
    }

    fn read_until(&mut self, history: &dyn History, until_ms: u64) -> Result<(), Error> {
        // A record without a time precedes the cut only if a later record does.
        let mut undated = None;
        for record in history.records(self.base) {
            let record = record?;
            undated = match record.time_ms {
                Some(time_ms) if time_ms > until_ms => {
                    self.reached.next_ms = Some(time_ms);
                    break;
                }
                Some(_) => None,
                None => undated.or(Some(record.end(self.reached.position.shard))),
            };
            self.add(&record, None)?;
        }
        match undated {
            None => Ok(()),
            Some(position) => Err(Error::Cut(format!(
                "the log has no commit times from {position} on, because the primary ran an \
                 older version. Choose another time, or a position"
            ))),
        }
    }

    fn read_before(&mut self, history: &dyn History, position: Position) -> Result<(), Error> {
        let mut records = history.records(self.base);
        while self.reached.position.index < position.index
            && let Some(record) = records.next().transpose()?
            && record.index <= position.index
        {
            if record.index < position.index || position.place == Position::END {
                self.add(&record, None)?;
            } else {
                return self.add(&record, Some(transaction_start(&record, position)?));
            }
        }
        // Some entries have no record, so only the end of an entry may be absent.
        let reached = self.reached.position;
        if reached == position
            || (reached.index < position.index && position.place == Position::END)
        {
            return Ok(());
        }
        Err(not_found(position))
    }

    /// Adds a record, or only its commands before the place `end`.
    pub fn add(&mut self, record: &Record, end: Option<u32>) -> Result<(), Error> {
        let end = end.unwrap_or(Position::END);
        self.reached.position = record.end(self.reached.position.shard).at(end);
        self.reached.time_ms = record.time_ms.unwrap_or(self.reached.time_ms);
        match &record.body {
            Body::Effects(effects) => each_effect(effects, |effect| {
                if effect.place >= end {
                    return Ok(());
                }
                self.reached.writes +=
                    u64::from(!["multi", "exec", "ping"].iter().any(|it| effect.is(it)));
                if effect.is_flush() {
                    let position = self.reached.position.at(effect.place);
                    self.reached.last_flush = Some((position, self.reached.time_ms));
                }
                self.holdings.on_effect(effect, self.reached.time_ms);
                self.replay.apply(effect)
            }),
            Body::Slots(_) if end == 0 => Ok(()),
            Body::Slots(change) => {
                self.holdings
                    .on_change(self.reached.position, self.reached.time_ms, change);
                self.replay.empty_slots(&change.emptied.to_set())
            }
        }
    }
}

/// Returns the commit time of the record at `position`, if it has one.
///
/// # Errors
/// The history has no such record, or cannot be read.
pub fn time_of(history: &dyn History, position: Position) -> Result<Option<u64>, Error> {
    if let Some(base) = history.bases().iter().find(|it| it.position == position) {
        return Ok(Some(base.time_ms));
    }
    let mut records = history.records(base_for(history, Cut::Before(position))?);
    let found = records.find(|it| !matches!(it, Ok(record) if record.index < position.index));
    match found.transpose()? {
        Some(it) if (it.index, it.tag) == (position.index, position.tag) => Ok(it.time_ms),
        _ => Err(not_found(position)),
    }
}

/// Returns the newest snapshot that precedes the cut.
///
/// # Errors
/// There is none.
pub fn base_for(history: &dyn History, cut: Cut) -> Result<usize, Error> {
    let found = history.bases().iter().rposition(|base| match cut {
        Cut::End => true,
        Cut::Time(until_ms) => base.time_ms <= until_ms,
        Cut::Before(it) => (base.position.index, Position::END) <= (it.index, it.place),
    });
    found.ok_or_else(|| {
        let shard = history.bases()[0].position.shard;
        Error::Cut(match cut {
            Cut::Before(position) => format!("no snapshot precedes the position {position}"),
            Cut::Time(_) | Cut::End => format!("no snapshot of shard {shard} precedes that time"),
        })
    })
}

/// Returns the place of the command at `position`, or of the `MULTI` that encloses it.
fn transaction_start(record: &Record, position: Position) -> Result<u32, Error> {
    let (mut multi, mut start) = (None, (position.place == 0).then_some(0));
    if let Body::Effects(effects) = &record.body {
        each_effect(effects, |effect| {
            if effect.place >= position.place {
                start = start.or(multi).or(Some(position.place));
            } else if effect.is("multi") {
                multi = Some(effect.place);
            } else if effect.is("exec") {
                multi = None;
            }
            Ok(())
        })?;
    }
    start
        .filter(|_| record.tag == position.tag)
        .ok_or_else(|| not_found(position))
}

fn not_found(position: Position) -> Error {
    Error::Cut(format!("the log has no write at the position {position}"))
}
