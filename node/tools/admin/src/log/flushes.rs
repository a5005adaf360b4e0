//! Collects the flushes that a search has found, and describes the restore that undoes them.
//!
//! `restore --undo-flush` treats each flush on each shard independently. It is therefore not
//! necessary to know which of them a client sent together, which the log does not record.

use super::search::{Hit, Point, SPREAD_MS_MAX, Search};
use super::shell::{Restore, commands};
use super::sources::Source;
use crate::common::screen::counted;
use holdfast_archive::format_time;
use holdfast_feed::Position;
use holdfast_ids::{SLOTS, ShardId, SlotSet};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The number of flushes that are kept. Their positions must fit in a command line.
const FLUSHES_MAX: usize = 1000;

const OTHER_FLUSH_NOTE: &str = "
Warning: the log has both a FLUSHALL and a FLUSHDB. If both were mistakes, search for 'FLUSH*'
instead, so that each key gets its latest value.";

const REPEAT_NOTE: &str = "
Some flushes only repeated an earlier one, and need no undo.";

const SEVERAL_NOTE: &str = "
Warning: a shard was flushed more than once. A key that clients recreated in between gets only
its later value. If one of these flushes was intended or is already undone, omit its position,
or narrow the search with --since and --until.";

const EFFECT_NOTE: &str = "
This brings back only what was flushed. Keys that exist again are kept, and --replace would
discard their later writes.";

const TRANSACTION_NOTE: &str = "
Note: a flush shared its transaction or script with other writes. Those are not undone.";

#[derive(Default)]
pub struct Flushes {
    /// The latest matches that may have deleted something, by time and position.
    latest: BTreeMap<(u64, Position), Rc<Hit>>,
    /// The last match that did not fit in `latest`.
    dropped: Option<Rc<Hit>>,
    /// Each shard's last match that [repeats](Hit::repeats) another.
    repeats: BTreeMap<ShardId, Rc<Hit>>,
    /// The time of the last flush that does not match.
    pub unmatched_ms: Option<u64>,
}

impl Flushes {
    /// Returns the time of the last flush, whether or not it matches.
    pub fn last_ms(&self) -> Option<u64> {
        let matched = self.latest.values().next_back();
        matched.map(|it| it.time_ms).max(self.unmatched_ms)
    }

    pub fn insert(&mut self, hit: &Rc<Hit>) {
        let known = match hit.repeats {
            true => self
                .repeats
                .entry(hit.position.shard)
                .or_insert(hit.clone()),
            false => (self.latest.entry((hit.time_ms, hit.position))).or_insert(hit.clone()),
        };
        // Overlapping logs yield a flush twice, and perhaps only one has an earlier snapshot.
        *known = known.clone().max(hit.clone());
        if self.latest.len() > FLUSHES_MAX {
            let dropped = self.latest.pop_first();
            self.dropped = self.dropped.take().max(dropped.map(|(_, it)| it));
        }
    }
}

/// Returns the flushes to undo, oldest first: all since `--since`, or else those of the last five
/// minutes. A `SWAPDB` ends the selection, because it renumbers the databases.
pub fn select<'a>(search: &'a Search, last: &'a Hit) -> Vec<&'a Hit> {
    let earlier = search.flushes.latest.range(..(last.time_ms, last.position));
    let earlier = earlier.map(|(_, it)| &**it).filter(|it| {
        it.time_ms >= start_ms(search, last) && search.swap_after(&[it], Point::Flushed).is_none()
    });
    earlier.chain([last]).collect()
}

/// Returns the time from which flushes are selected.
pub fn start_ms(search: &Search, last: &Hit) -> u64 {
    let recent_ms = last.time_ms.saturating_sub(SPREAD_MS_MAX);
    search.query.since_ms.unwrap_or(recent_ms)
}

/// Returns the lines that undo the result of [`select`], and that say what they leave out.
pub fn advice(search: &Search, source: &Source, selected: &[&Hit]) -> Vec<String> {
    let (flushes, first, last) = (&search.flushes, selected[0], selected[selected.len() - 1]);
    let from_ms = start_ms(search, last);
    let mut lines = Vec::new();
    lines.extend((flushes.unmatched_ms >= Some(from_ms)).then(|| OTHER_FLUSH_NOTE.into()));

    let repeats = flushes.repeats.values().filter(|it| it.time_ms >= from_ms);
    lines.extend(repeats.clone().next().map(|_| REPEAT_NOTE.into()));
    let all = selected.iter().copied().chain(repeats.map(|it| &**it));
    let slots = SlotSet::from_ranges(all.flat_map(|it| it.slots.iter().copied())).len();
    if slots < SLOTS.into() {
        lines.push(format!(
            "\nNote: the flushed shards had {slots} of the {SLOTS} slots. That is expected if slots \
             were moving.\nIf other shards were flushed too, search a log that includes those flushes."
        ));
    }

    let (hits, lost): (Vec<&Hit>, Vec<&Hit>) = selected.iter().partition(|it| it.can_be_undone);
    let lost = BTreeMap::from_iter(lost.iter().map(|it| (it.position.shard, it.time_ms)));
    lines.extend(lost.into_iter().map(|(shard, time_ms)| {
        format!(
            "\nWarning: shard {shard} no longer has a snapshot from before\n{}, so its flushes up \
             to then cannot be undone from this log. Use a backup.",
            format_time(time_ms)
        )
    }));
    if !hits.is_empty() {
        lines.extend(undo(search, source, &hits));
    }

    let mut earlier = flushes.latest.range(..(first.time_ms, first.position));
    let earlier = earlier
        .next_back()
        .map(|(_, it)| it)
        .or(flushes.dropped.as_ref());
    lines.extend(earlier.map(|hit| {
        let time = format_time(hit.time_ms);
        let hint = match search.swap_after(&[hit], Point::Flushed) {
            Some(_) => {
                "A SWAPDB followed. Before you undo one of them, swap the databases back to \
                        where they were then"
            }
            None => "A search with that time as --until prints the command",
        };
        format!(
            "\nEarlier flushes, up to {time}, are not included. To undo those too,\npass their \
             positions to --undo-flush afterwards.\n{hint}."
        )
    }));
    lines
}

fn undo(search: &Search, source: &Source, hits: &[&Hit]) -> Vec<String> {
    let shards = BTreeSet::from_iter(hits.iter().map(|it| it.position.shard)).len();
    let mut lines = Vec::from_iter((hits.len() > shards).then(|| SEVERAL_NOTE.into()));
    let [from, until] = [hits[0], hits[hits.len() - 1]].map(|it| format_time(it.time_ms));
    let subject = match hits {
        [hit] => format!("the {} at {from}", hit.words[0].escape_ascii()),
        _ => format!(
            "the {} flushes on {} from {from} to {until}",
            hits.len(),
            counted(shards as u64, "shard")
        ),
    };
    let restore = Restore {
        patterns: search.query.patterns.0.clone(),
        point: Point::Flushed,
        ..Restore::default()
    };
    let is_swapped = search.swap_after(hits, Point::Flushed).is_some();
    lines.push(match (is_swapped, restore.patterns.is_empty()) {
        (true, _) => format!("\nTo save keys that {subject} deleted:\n"),
        (false, true) => format!("\nTo undo {subject}:\n"),
        (false, false) => format!("\nTo undo {subject} for the matching keys:\n"),
    });
    lines.extend(commands(search, source, hits, &restore));
    lines.extend((!is_swapped).then(|| EFFECT_NOTE.into()));
    let has_other_writes = hits
        .iter()
        .any(|it| it.transaction.is_some_and(|it| it.has_key_write));
    lines.extend(has_other_writes.then(|| TRANSACTION_NOTE.into()));
    lines
}
