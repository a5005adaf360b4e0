//! Selects and describes the restores that undo the writes that a search has found.

use super::rounds::{SPREAD_MS_MAX, flush_rounds, interleave, rounds};
use super::search::{Hit, Search};
use super::shell::{Restore, commands, literal_pattern};
use super::sources::{HISTORY_HINT, Source};
use super::transactions::Reach;
use holdfast_archive::format_time;
use holdfast_ids::SlotSet;

/// The number of flushes for which a restore is printed. A client that retries can cause more in
/// a short time, and those are all included.
const FLUSHES_SHOWN: usize = 4;

/// Writes on different shards count as simultaneous within this time, because clocks differ.
const SIMULTANEOUS_MS: u64 = 1000;

/// The commands that expiry logs. An archive does not record what caused them.
const EXPIRIES: [&[u8]; 3] = [b"DEL", b"UNLINK", b"HDEL"];

/// The two halves of a key's migration, which a restore does not move back.
const TRANSFERS: [&[u8]; 2] = [b"MIGRATE", b"RESTORE-ASKING"];

const KEEP_NOTE: &str = "
A restore keeps existing keys. --replace discards later writes to them.";

const REPLACE_NOTE: &str = "
To put these values back, run 'holdfast restore FILE --to HOST:PORT --replace'. That discards
everything written to these keys since, including data moved in from other keys. Data whose
earlier TTL has passed is not put back: such a key stays as it is, and such a hash field can
be removed. --dry-run counts only the keys.";

const EXPIRY_NOTE: &str = "
Note: an expiry looks the same, but this does not undo one, because expired data is
skipped. In that case, search for the write that set the TTL, such as PEXPIREAT.";

const SWAP_NOTE: &str = "
If a SWAPDB followed --until, swap the databases back before a restore.";

const OTHER_FLUSH_NOTE: &str = "
Warning: the log has both a FLUSHALL and a FLUSHDB. If both were mistakes, search for 'FLUSH*'
instead, which prints their restores newest first.";

const INTERLEAVED_NOTE: &str = "
Warning: a FLUSHALL and a FLUSHDB overlapped in time, so these restores can give a key an older
value. Restore into spare servers to compare the keys that a later restore leaves unchanged.";

const BEFORE_DAMAGE_NOTE: &str = "
Warning: to bring back what an earlier flush deleted, search with an --until just after it.";

const OLDER_NOTE: &str = "
Still earlier flushes have no restore here. Afterwards, search for them with --until.";

const TRANSACTION_NOTE: &str = "
Note: that write belongs to a transaction, a script or a command with several effects.
The selected keys have none of its writes, and other keys keep them. If it moved data, also
select the keys that had that data before. A search for '*' lists them.";

/// Returns the lines to print after the hits.
pub fn advice(search: &Search, source: &Source) -> Vec<String> {
    let Some(last) = search.bounds.values().map(|it| &*it[1]).max() else {
        return Vec::new();
    };
    let mut rounds = match last.is_flush() {
        true => flush_rounds(search, last),
        false => rounds(search, last),
    };
    // The last match may have deleted nothing, and then belongs to no round.
    let last = *rounds[0].iter().max().expect("a round has a hit");
    let recent_ms = last.time_ms.saturating_sub(SPREAD_MS_MAX);
    let recent = rounds.iter().filter(|it| earliest_ms(it) >= recent_ms);
    let shown = recent.count().max(FLUSHES_SHOWN);
    let has_older = last.is_flush() && (rounds.len() > shown || search.has_dropped_flush);
    rounds.truncate(if last.is_flush() { shown } else { 1 });
    let lasts = &rounds[0];
    let name = last.words[0].escape_ascii();
    if let Some(hit) = lasts.iter().find(|it| !it.can_be_undone) {
        return vec![format!(
            "\nThe last {name} cannot be undone from this log, because shard {} no longer has an \
             earlier snapshot. Use a backup.",
            hit.position.shard
        )];
    }
    if !is_covered(search, lasts) {
        let (log, hint) = match source {
            Source::Archive(_) => ("archive", HISTORY_HINT),
            Source::Nodes { .. } => ("log", "Use a backup"),
        };
        return vec![format!(
            "\nThe last {name} cannot be undone from this {log}, which lacks some shards at that \
             time.\n{hint}.\nOtherwise, 'restore --damaged' with a --before position for each \
             remaining shard may restore their slots."
        )];
    }
    let given = &search.query.patterns.0;
    let (title, restore) = suggest(search, last, lasts);
    // Only a server can swap databases.
    let may_swap = search.server_until_ms > Some(search.query.until_ms);
    let unseen_swaps = may_swap.then(|| SWAP_NOTE.to_owned());
    if let Some(time_ms) = search.skipped.intact_before_ms(lasts) {
        let mut lines = before_damage(search, source, lasts, restore, time_ms);
        lines.extend((rounds.len() > 1).then(|| BEFORE_DAMAGE_NOTE.into()));
        lines.extend(unseen_swaps);
        return lines;
    }
    let mut lines = Vec::new();
    lines.extend(interleave(&rounds).then(|| INTERLEAVED_NOTE.into()));
    let from_ms = rounds
        .iter()
        .map(|it| earliest_ms(it))
        .fold(recent_ms, u64::min);
    if last.is_flush() && search.other_flush_ms >= Some(from_ms) {
        lines.push(OTHER_FLUSH_NOTE.into());
    }
    if lasts.len() > 1 {
        let latest_ms = lasts.iter().map(|it| it.time_ms).max().unwrap_or(0);
        let [from, until] = [earliest_ms(lasts), latest_ms].map(format_time);
        lines.push(format!(
            "\nThe matches on {} shards from {from} to {until} count as one {name}.",
            lasts.len()
        ));
    }
    if last.is_flush() && !have_all_slots(lasts) {
        lines.push(format!(
            "\nWarning: if the {name} was sent to all shards, this log does not have all of it, \
             and the\ncommand below would miss writes. Search a log that reaches past the last \
             shard's {name}.\nThis does not apply if slots moved to a shard after its {name}, \
             or if a shard\nreceived it twice. In that case, also run the restores that follow."
        ));
    }
    lines.push(format!("\n{title}:\n"));
    lines.extend(commands(search, source, lasts, &restore));
    lines.extend(caveats(last, &restore));
    if !search.skipped.breaks.is_empty() {
        lines
            .push("It is refused unless one backup is intact for all shards at that point.".into());
    }
    let is_restorable =
        |hits: &[&Hit]| is_covered(search, hits) && hits.iter().all(|it| it.can_be_undone);
    for round in &rounds[1..] {
        let name = round[0].words[0].escape_ascii();
        let restore = Restore {
            patterns: given.clone(),
            db: round[0].flushed_db(),
            ..Restore::default()
        };
        if !is_restorable(round) {
            let time = format_time(earliest_ms(round));
            lines.push(format!(
                "\nThe earlier {name} at {time} cannot be undone from this log."
            ));
            continue;
        }
        if search.skipped.intact_before_ms(round).is_some() {
            lines.push(format!(
                "\nThat does not bring back what the earlier {name} at {} deleted.\nThe log is \
                 damaged around that time. A search with --until shows what can be restored.",
                format_time(earliest_ms(round))
            ));
            continue;
        }
        lines.push(format!(
            "\nThat does not bring back what the earlier {name} at {} deleted.\nIf it was a mistake \
             too, and is not undone yet, restore the state before it:\n",
            format_time(earliest_ms(round))
        ));
        lines.extend(commands(search, source, round, &restore));
        if round.iter().any(|it| it.transaction.is_some()) {
            lines.push("\nThat state precedes the whole transaction of the flush.".into());
        }
    }
    lines.extend(has_older.then(|| OLDER_NOTE.into()));
    let firsts = first_match(search);
    let has_keys = !last.is_keyless() && restore.db.is_some();
    let is_offered =
        rounds.contains(&firsts) || has_keys && firsts.iter().all(|it| it.start == last.start);
    // Damage can hide the first match, and its values would block those of omitted flushes.
    if !is_offered && !has_older && is_restorable(&firsts) && search.skipped.breaks.is_empty() {
        let keys = if given.is_empty() {
            "all keys"
        } else {
            "the matching keys"
        };
        let option = match search.swap_after(&firsts, None).is_some() {
            true => "",
            false => ".\nAdd --replace to also revert the keys that still exist",
        };
        lines.push(format!(
            "\nTo go back before the first match instead (--since narrows the search). This \
             restores\n{keys} of all databases, including those deleted on purpose since{option}:\n"
        ));
        let restore = Restore {
            patterns: given.clone(),
            ..Restore::default()
        };
        lines.extend(commands(search, source, &firsts, &restore));
    }
    lines.extend(unseen_swaps);
    if let Source::Nodes { observer, .. } = source {
        lines.push(
            "\nTake the backup now, because the nodes keep their history only briefly.\nThe \
             restore is refused if any shard no longer has its state of that time."
                .into(),
        );
        if observer.login().password.is_some() || observer.login().tls.is_some() {
            lines.push("Add your login and TLS options to both commands.".into());
        }
    }
    lines
}

/// Describes what a suggested restore does not revert.
fn caveats(last: &Hit, restore: &Restore) -> Vec<String> {
    let mut lines = vec![match restore.is_export {
        true if restore.db.is_none() => return Vec::new(),
        true => REPLACE_NOTE,
        false => KEEP_NOTE,
    }];
    lines.push("A restore deletes nothing, so keys that did not exist before remain.");
    lines.extend(
        EXPIRIES
            .contains(&&last.words[0][..])
            .then_some(EXPIRY_NOTE),
    );
    lines.extend(last.transaction.map(|_| TRANSACTION_NOTE));
    lines.into_iter().map(String::from).collect()
}

/// Suggests one time for all shards. Stopping only the damaged shard early would restore outdated
/// keys for the slots that it has handed off since.
fn before_damage(
    search: &Search,
    source: &Source,
    hits: &[&Hit],
    restore: Restore,
    time_ms: u64,
) -> Vec<String> {
    let name = hits[0].words[0].escape_ascii();
    let mut lines = vec![format!(
        "\nNo undo is offered, because the log is damaged around the last {name}.\nIf you know \
         that the damaged part has no {name}, search after it with --since.\n{HISTORY_HINT}."
    )];
    if search
        .covered_ms
        .iter()
        .flatten()
        .any(|it| it.contains(&time_ms))
    {
        let effect = match restore.is_export || search.swap_after(hits, Some(time_ms)).is_some() {
            true => "It only writes a file",
            false => "It keeps existing keys, unless you add --replace",
        };
        lines.push(format!(
            "\nThis restores the state before the damage, without any shard's writes after \
             {}.\n{effect}:\n",
            format_time(time_ms)
        ));
        let restore = Restore {
            until_ms: Some(time_ms),
            ..restore
        };
        lines.extend(commands(search, source, hits, &restore));
    }
    lines.push(
        "\nTo keep the other shards' later writes, pass 'restore' a --before position for each \
         shard,\nand for a damaged shard its last intact one. Check the warnings with --dry-run \
         first."
            .into(),
    );
    lines
}

/// Returns the earliest hit, and those of other shards that belong to it. A shard's own first hit
/// can be much later.
fn first_match(search: &Search) -> Vec<&Hit> {
    let firsts = search.bounds.values().map(|it| &*it[0]);
    let first = firsts.clone().min().expect("the search has a hit");
    let round = rounds(search, first)
        .pop()
        .filter(|it| first.is_keyless() && it.contains(&first));
    let belongs = |hit: &&Hit| match &round {
        Some(round) => {
            hit.time_ms == first.time_ms
                || round
                    .iter()
                    .any(|it| it.position.shard == hit.position.shard)
        }
        None => hit.time_ms <= first.time_ms + SIMULTANEOUS_MS,
    };
    firsts.filter(belongs).collect()
}

fn earliest_ms(hits: &[&Hit]) -> u64 {
    hits.iter().map(|it| it.time_ms).min().unwrap_or(0)
}

fn slots_of(hits: &[&Hit]) -> SlotSet {
    SlotSet::from_ranges(hits.iter().flat_map(|it| it.slots.iter().copied()))
}

fn have_all_slots(hits: &[&Hit]) -> bool {
    slots_of(hits) == SlotSet::full()
}

/// Returns whether a slot moved between two hits, so that both affected it.
fn overlap(hits: &[&Hit]) -> bool {
    hits.chunks(1).map(|it| slots_of(it).len()).sum::<usize>() > slots_of(hits).len()
}

/// A restore needs the shards without a hit at the time of the earliest hit.
fn is_covered(search: &Search, hits: &[&Hit]) -> bool {
    let (ranges, time_ms) = (search.covered_ms.as_ref(), earliest_ms(hits));
    // The hits can have all slots although such a shard had some of them at that time.
    let has_handed_off = search.hand_offs_ms.iter().any(|(shard, &at_ms)| {
        at_ms >= time_ms
            && hits.iter().any(|it| it.time_ms >= at_ms)
            && hits.iter().all(|it| it.position.shard != *shard)
    });
    (have_all_slots(hits) && !has_handed_off)
        || ranges.is_none_or(|all| all.iter().any(|it| it.contains(&time_ms)))
}

/// Returns a restore and its description, which says "undo" only if it selects exactly the keys
/// that `last` affected. `hits` has that command's occurrence on each shard.
fn suggest(search: &Search, last: &Hit, hits: &[&Hit]) -> (String, Restore) {
    let given = &search.query.patterns.0;
    let is_swapped = search.swap_after(hits, None).is_some();
    let (command, name) = (&last.words[0][..], last.words[0].escape_ascii());
    let scope = match given.is_empty() {
        true => "",
        false => " for the matching keys",
    };
    let undo = match hits.iter().any(|it| it.transaction.is_some()) {
        true => format!("To restore the selected keys from before the last {name}'s transaction"),
        false => format!("To undo the last {name}{scope}"),
    };
    let mut restore = Restore {
        patterns: given.to_vec(),
        ..Restore::default()
    };
    let title = match (command, last.keys.as_deref()) {
        (b"FLUSHALL" | b"FLUSHDB", _) if !is_swapped => {
            restore.db = last.flushed_db();
            match have_all_slots(hits) {
                _ if overlap(hits) => format!(
                    "Some slots moved during the last {name}, and were flushed twice. This restores \
                     the state\nbefore it{scope}, without the writes to those slots in between"
                ),
                true => undo,
                false => format!(
                    "The last {name} was found on only some shards or slots. This restores the state \
                     before it{scope}\non all shards, including keys deleted on purpose since"
                ),
            }
        }
        (_, Some(keys @ [_, ..]))
            if !TRANSFERS.contains(&command)
                && !is_swapped
                && last.transaction != Some(Reach::Flush) =>
        {
            restore.patterns = keys.iter().map(|key| literal_pattern(key)).collect();
            (restore.db, restore.is_export) = (Some(last.db), !last.only_deletes);
            match last.only_deletes {
                true => undo,
                false => {
                    format!("To write these keys to a file as they were before the last {name}")
                }
            }
        }
        _ => {
            restore.is_export = true;
            let hint = alternative(last);
            format!(
                "No restore reverts only the last {name}. {hint}.\nThis writes the state of all \
                 databases before it{scope} to a file"
            )
        }
    };
    (title, restore)
}

/// Says why no restore undoes a write, or what to do instead.
fn alternative(last: &Hit) -> &'static str {
    let command = &last.words[0][..];
    match command {
        _ if last.transaction == Some(Reach::Flush) && !last.is_flush() => {
            "Its transaction has a flush, which a search for 'FLUSH*' finds"
        }
        b"FUNCTION" | b"FT._DEFINE" => {
            "Restore this file into a spare server, and copy from there with FUNCTION DUMP or \
             FT._EXPORT"
        }
        b"SWAPDB" => "Repeat it to swap the databases back",
        _ if TRANSFERS.contains(&command) => "It moved keys between servers or shards",
        _ if last.keys.is_none() => {
            "Its keys are in several databases, or cannot all be named in a command"
        }
        _ => "--db and --match select keys",
    }
}

#[cfg(test)]
mod tests;
