//! Warns of the shards that `--undo-flush` leaves empty. A client flushes a cluster shard by shard,
//! so one mistake has a position in each log.

use super::point::Plan;
use crate::common::screen::Screen;
use crate::log::SPREAD_MS_MAX;
use holdfast_archive::{Archive, Chain, ChainState, format_time};
use holdfast_feed::{Body, Position};
use holdfast_replay::{Error, each_effect};
use std::collections::BTreeSet;

/// The number of flushes that are listed for one chain.
const LISTED_MAX: usize = 16;

pub fn warn(plan: &Plan<'_>, screen: &mut Screen) {
    let Some((log, _)) = plan.shards.first().filter(|_| plan.is_cluster) else {
        return;
    };
    let (archive, mut found) = (log.archive(), BTreeSet::new());
    for chain in &archive.catalog().chains {
        let named = || plan.flush_times_ms.iter();
        let own_ms = Vec::from_iter(named().filter(|it| it.0 == chain.shard).map(|it| it.1));
        let times_ms = Vec::from_iter(named().map(|it| it.1).filter(|ms| !is_near(&own_ms, *ms)));
        match search(archive, chain, &times_ms) {
            Ok(flushes) => found.extend(flushes),
            Err(error) => screen.line(&format!(
                "Warning: it is unknown whether shard {} was flushed too: {error}.",
                chain.shard
            )),
        }
    }
    if !found.is_empty() {
        screen.line(
            "Warning: other shards were flushed at about the same time. Their keys stay missing \
             until these flushes are undone too:",
        );
    }
    for (position, time_ms) in found {
        screen.line(&format!(
            "    --undo-flush {position}    # {}",
            format_time(time_ms)
        ));
    }
}

fn is_near(times_ms: &[u64], time_ms: u64) -> bool {
    times_ms
        .iter()
        .any(|it| it.abs_diff(time_ms) <= SPREAD_MS_MAX)
}

/// Returns the flushes of a chain that are near any of the times.
fn search(
    archive: &Archive,
    chain: &Chain,
    times_ms: &[u64],
) -> Result<Vec<(Position, u64)>, Error> {
    let mut found = Vec::new();
    let Some((first_ms, last_ms)) = times_ms.iter().min().zip(times_ms.iter().max()) else {
        return Ok(found);
    };
    let (from_ms, until_ms) = match chain.timeline.is_steady() {
        true => (
            first_ms.saturating_sub(SPREAD_MS_MAX),
            last_ms.saturating_add(SPREAD_MS_MAX),
        ),
        false => (0, u64::MAX),
    };
    let start = chain.snapshot_at(from_ms).or(chain.snapshots.first());
    let start = start.filter(|it| it.mark.time_ms <= until_ms && from_ms <= chain.end.time_ms);
    for record in start.into_iter().flat_map(|it| archive.records(chain, it)) {
        let record = record.map_err(Error::input)?;
        let time_ms = record.time_ms.unwrap_or(0);
        if time_ms > until_ms {
            break;
        }
        if let Body::Effects(effects) = &record.body
            && is_near(times_ms, time_ms)
        {
            each_effect(effects, |effect| {
                if effect.is_flush() && found.len() < LISTED_MAX {
                    found.push((record.end(chain.shard).at(effect.place), time_ms));
                }
                Ok(())
            })?;
        }
    }
    let is_behind = chain.state == ChainState::Following && chain.end.time_ms < *last_ms;
    match is_behind && found.is_empty() {
        true => Err(Error::input("its log in the archive ends earlier")),
        false => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_archive::{Location, Mark, ReadTime, Snapshot, Writer};
    use holdfast_feed::{Batch, Record, ShardSlots, Tag};
    use holdfast_ids::{ShardId, SlotRanges};

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn only_flushes_at_about_the_same_time_are_found() {
        let (dir, shard) = (tempfile::tempdir().unwrap(), ShardId([1; 20]));
        let location = Location::Directory(dir.path().into());
        let writer = Writer::open(&location, || {}).unwrap();
        let after = |index| Position::after(shard, index, Tag(1));
        let mark = Mark {
            position: after(0),
            time_ms: 1,
            slots: ShardSlots::new(shard).into(),
        };
        let chain = writer.start_chain(ChainState::Following, mark.clone());
        let snapshot = Snapshot {
            object: writer.upload(chain, after(0), 0).finish().unwrap(),
            mark: mark.clone(),
            emptied: SlotRanges::default(),
            segment: 0,
            log_bytes: 0,
        };
        writer.add_snapshot(chain, snapshot);
        let records = (1..=3).map(|index| Record {
            index,
            tag: Tag(1),
            time_ms: Some(index * HOUR_MS),
            body: Body::Effects("*1\r\n$7\r\nFLUSHDB\r\n".into()),
            causes: Default::default(),
        });
        let batch = Batch {
            slots: mark.slots,
            records: records.collect(),
            next: after(3),
            has_more: true,
            complete_ms: None,
            clocks: Vec::new(),
        };
        writer
            .append(
                chain,
                &batch,
                ReadTime {
                    monotonic_ms: 0..0,
                    unix_ms: 0,
                },
            )
            .unwrap();
        writer.close().unwrap();

        let archive = Archive::open(&location).unwrap();
        let near = |time_ms| search(&archive, &archive.catalog().chains[0], &[time_ms]).ok();
        assert_eq!(
            near(2 * HOUR_MS + 900),
            Some(vec![(after(2).at(0), 2 * HOUR_MS)])
        );
        assert_eq!(near(HOUR_MS / 2), Some(vec![]));
        assert_eq!(near(4 * HOUR_MS), None);
    }
}
