//! Adds to an archive's errors what can still be restored.

use holdfast_archive::{Archive, Chain, Error, Snapshot, format_time};
use holdfast_feed::Record;

/// Like [`Archive::records`]. A fault says how far the log is intact, and where it resumes.
pub fn records<'a>(
    archive: &'a Archive,
    chain: &'a Chain,
    after: &Snapshot,
) -> impl Iterator<Item = Result<Record, String>> + use<'a> {
    let (mut position, mut time_ms) = (after.mark.position, after.mark.time_ms);
    let start_ms = time_ms;
    let mut records = archive.records(chain, after);
    std::iter::from_fn(move || {
        Some(match records.next()? {
            Ok(record) => {
                (position, time_ms) = (record.end(chain.shard), record.time_ms.unwrap_or(time_ms));
                Ok(record)
            }
            Err(fault @ (Error::Missing(_) | Error::Damaged { .. })) => {
                let catalog = archive.catalog();
                let backup = catalog
                    .backups
                    .iter()
                    .find(|it| it.chains.contains(&chain.id));
                let from_ms = backup.map_or(0, |it| it.from_ms);
                let mut text = format!("{fault}. The shard's history is intact up to {position}");
                // The other shards' histories can start later.
                if time_ms >= from_ms {
                    text += ": pass that to 'restore --before'";
                }
                // A replay to a time stops only when it has read a later record.
                if time_ms > start_ms.max(from_ms) {
                    text += &format!(", or use --until {}", format_time(time_ms - 1));
                }
                if let Some(next) = chain
                    .snapshots
                    .iter()
                    .find(|it| it.segment >= records.next_segment())
                {
                    let time = format_time(next.mark.time_ms + 1);
                    text += &format!(". It resumes at {time}, which 'log find --since' accepts");
                }
                Err(text)
            }
            Err(error) => Err(error.to_string()),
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
