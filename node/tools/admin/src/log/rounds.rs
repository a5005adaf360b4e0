//! Groups the hits of a command without keys, which reaches each shard separately. A *round* has
//! the hits that belong to one cluster-wide execution, at most one per shard.

use super::search::{Hit, Search};
use holdfast_ids::ShardId;
use std::collections::{BTreeMap, BTreeSet};

/// The hits of a round are at most this far apart.
pub const SPREAD_MS_MAX: u64 = 300_000;

type Round<'a> = BTreeMap<ShardId, &'a Hit>;

/// Returns the rounds of the same command as `last`, newest first. There is at least one.
pub fn rounds<'a>(search: &'a Search, last: &'a Hit) -> Vec<Vec<&'a Hit>> {
    let hits = search.keyless.values().map(|it| &**it);
    let hits: Vec<&Hit> = hits
        .filter(|it| last.is_keyless() && it.is_like(last))
        .collect();
    // The hits of a transaction count as one, which repeats only if all of them do.
    let transactions = hits.chunk_by(|a, b| a.start == b.start);
    let hits = transactions.filter_map(|all| all.iter().min_by_key(|it| it.repeats));
    let hits = Vec::from_iter(hits.copied());
    let bursts = hits.chunk_by(|a, b| b.time_ms - a.time_ms <= SPREAD_MS_MAX);
    let rounds = bursts.rev().flat_map(rounds_of_burst);
    let mut rounds = Vec::from_iter(rounds.map(|it| it.into_values().collect()));
    if rounds.is_empty() {
        rounds.push(vec![last]);
    }
    rounds
}

/// Returns the rounds of the flush `last` and of all other kinds of flush, newest first. A
/// restore keeps existing keys, so this order leaves each key with its latest value, unless the
/// rounds [`interleave`].
pub fn flush_rounds<'a>(search: &'a Search, last: &'a Hit) -> Vec<Vec<&'a Hit>> {
    let hits = search.keyless.values();
    let others = hits.filter(|it| it.is_flush() && !it.repeats && !it.is_like(last));
    let kinds = BTreeMap::from_iter(others.map(|it| (it.flushed_db(), it)));
    let mut all = rounds(search, last);
    all.extend(kinds.into_values().flat_map(|it| rounds(search, it)));
    all.sort_by(|a, b| b.iter().max().cmp(&a.iter().max()));
    all
}

/// Returns whether a `FLUSHALL` and a `FLUSHDB` overlap in time. `rounds` is newest first.
pub fn interleave(rounds: &[Vec<&Hit>]) -> bool {
    rounds.iter().enumerate().any(|(at, newer)| {
        let mut others = rounds[at..].iter().filter(|it| !it[0].is_like(newer[0]));
        others.any(|older| {
            let dbs = older[0].flushed_db().zip(newer[0].flushed_db());
            dbs.is_none() && older.iter().max() > newer.iter().min()
        })
    })
}

/// Rounds normally follow each other, but they interleave if a client repeats the command on one
/// shard before it turns to the next. That is assumed only if it gives every round all shards.
fn rounds_of_burst<'a>(hits: &[&'a Hit]) -> Vec<Round<'a>> {
    let effective = Vec::from_iter(hits.iter().copied().filter(|it| !it.repeats));
    let divisions = [
        Some(divide(hits)),
        by_ordinal(hits),
        Some(divide(&effective)),
    ];
    let shards = BTreeSet::from_iter(hits.iter().map(|it| it.position.shard)).len();
    let is_partial = |rounds: &Vec<Round<'_>>| rounds.iter().any(|it| it.len() < shards);
    let candidates = divisions.into_iter().flatten().map(merge_repeats);
    candidates.min_by_key(is_partial).expect("a division")
}

/// Makes a round of each shard's n-th hit, newest first, if all shards have equally many.
fn by_ordinal<'a>(hits: &[&'a Hit]) -> Option<Vec<Round<'a>>> {
    let mut rounds: Vec<Round<'_>> = Vec::new();
    for &hit in hits.iter().rev() {
        let at = rounds.partition_point(|it| it.contains_key(&hit.position.shard));
        rounds.resize_with(rounds.len().max(at + 1), Round::new);
        if rounds[at]
            .values()
            .any(|it| it.time_ms - hit.time_ms > SPREAD_MS_MAX)
        {
            return None;
        }
        rounds[at].insert(hit.position.shard, hit);
    }
    (rounds.first()?.len() == rounds.last()?.len()).then_some(rounds)
}

/// Omits the rounds that deleted nothing.
fn merge_repeats(division: Vec<Round<'_>>) -> Vec<Round<'_>> {
    let mut rounds: Vec<Round<'_>> = Vec::new();
    for round in division {
        if round.values().all(|it| it.repeats) {
            continue;
        }
        // A flush of some shards that is soon repeated on more of them counts as one.
        let is_repeated_in = |later: &&mut Round<'_>| {
            round.iter().all(|(shard, hit)| {
                let again = later.get(shard);
                again.is_some_and(|it| it.repeats && it.time_ms - hit.time_ms <= SPREAD_MS_MAX)
            })
        };
        match rounds.last_mut().filter(is_repeated_in) {
            Some(later) => later.extend(round),
            None => rounds.push(round),
        }
    }
    rounds
}

/// Divides hits that are ordered by time into the fewest rounds, newest first. Among such
/// divisions, it selects the one whose rounds are shortest.
fn divide<'a>(hits: &[&'a Hit]) -> Vec<Round<'a>> {
    // For each prefix: the number of rounds, their total duration, and the start of the last.
    let mut best = vec![(0, 0, 0)];
    for (end, last) in hits.iter().enumerate() {
        let mut round = Round::new();
        let starts = (0..=end).rev().map_while(|start| {
            let (hit, (count, total_ms, _)) = (hits[start], best[start]);
            let spread_ms = last.time_ms - hit.time_ms;
            let fits =
                spread_ms <= SPREAD_MS_MAX && round.insert(hit.position.shard, hit).is_none();
            fits.then_some((count + 1, total_ms + spread_ms, start))
        });
        let choice = starts.min().expect("a single hit is a round");
        best.push(choice);
    }
    let (mut rounds, mut end) = (Vec::new(), hits.len());
    while end > 0 {
        let (_, _, start) = best[end];
        rounds.push(
            hits[start..end]
                .iter()
                .map(|&it| (it.position.shard, it))
                .collect(),
        );
        end = start;
    }
    rounds
}
