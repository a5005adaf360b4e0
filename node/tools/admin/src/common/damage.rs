//! Adds to an archive's errors what can still be restored.

use holdfast_archive::{Archive, Chain, Error, Snapshot, format_time};
use holdfast_feed::{Position, Record};

/// The point at which a chain's log cannot be read.
pub struct Fault<'a> {
    pub error: Error,
    /// The end of the last intact record or snapshot, and its time.
    pub position: Position,
    pub time_ms: u64,
    /// The first snapshot from which the log can be read again.
    pub resumes: Option<&'a Snapshot>,
    /// The times of the snapshot at which the read began, and of the backup's start.
    start_ms: u64,
    from_ms: u64,
}

impl Fault<'_> {
    /// Returns whether an object is lost, as opposed to temporarily unavailable.
    pub fn is_damage(&self) -> bool {
        matches!(self.error, Error::Missing(_) | Error::Damaged { .. })
    }

    /// Describes the points that can be restored despite the damage.
    pub fn advice(&self) -> String {
        let mut text = format!("The shard's history is intact up to {}", self.position);
        // The other shards' histories can start later.
        if self.time_ms >= self.from_ms {
            text += ": pass that to 'restore --before'";
        }
        // A replay to a time stops only when it has read a later record.
        if self.time_ms > self.start_ms.max(self.from_ms) {
            text += &format!(", or use --until {}", format_time(self.time_ms - 1));
        }
        if let Some(next) = self.resumes {
            let time = format_time(next.mark.time_ms + 1);
            text += &format!(". It resumes at {time}, which 'log find --since' accepts");
        }
        text
    }
}

/// Like [`Archive::records`], but an error says how far the log is intact, and where it resumes.
pub fn records<'a>(
    archive: &'a Archive,
    chain: &'a Chain,
    after: &Snapshot,
) -> impl Iterator<Item = Result<Record, Box<Fault<'a>>>> + use<'a> {
    let (mut position, mut time_ms) = (after.mark.position, after.mark.time_ms);
    let start_ms = time_ms;
    let mut backups = archive.catalog().backups.iter();
    let backup = backups.find(|it| it.chains.contains(&chain.id));
    let mut records = archive.records(chain, after);
    std::iter::from_fn(move || {
        Some(match records.next()? {
            Ok(record) => {
                (position, time_ms) = (record.end(chain.shard), record.time_ms.unwrap_or(time_ms));
                Ok(record)
            }
            Err(error) => Err(Box::new(Fault {
                error,
                position,
                time_ms,
                resumes: (chain.snapshots.iter()).find(|it| it.segment >= records.next_segment()),
                start_ms,
                from_ms: backup.map_or(0, |it| it.from_ms),
            })),
        })
    })
}

/// Describes a failure to read one of a chain's snapshots.
pub fn describe_snapshot(error: &Error, has_older: bool) -> String {
    let advice = match error {
        Error::Missing(_) | Error::Damaged { .. } if has_older => {
            ". --damaged uses an older snapshot, if one is intact"
        }
        _ => "",
    };
    format!("{error}{advice}")
}
