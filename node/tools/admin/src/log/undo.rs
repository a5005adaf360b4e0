//! Selects and describes the restores that undo the writes that a search has found.

use super::flushes;
use super::search::{Hit, Point, SPREAD_MS_MAX, Search};
use super::shell::{Restore, commands, file_name, literal_pattern};
use super::sources::{HISTORY_HINT, Source};
use holdfast_archive::format_time;
use holdfast_ids::SlotSet;

/// Writes on different shards count as simultaneous within this time, because clocks differ.
const SIMULTANEOUS_MS: u64 = 1000;

/// The commands that expiry logs. An archive does not record what caused them.
const EXPIRIES: [&[u8]; 3] = [b"DEL", b"UNLINK", b"HDEL"];

/// The two halves of a key's migration, which a restore does not move back.
const TRANSFERS: [&[u8]; 2] = [b"MIGRATE", b"RESTORE-ASKING"];

const KEEP_NOTE: &str = "
A restore keeps existing keys. --replace discards later writes to them.";

const REPLACE_NOTE: &str = "\
That discards everything written to these keys since, including data moved in from other keys.
Data whose earlier TTL has passed is not put back: such a key stays as it is, and such a hash
field can be removed. --dry-run counts only the keys.";

const EXPIRY_NOTE: &str = "
Note: an expiry looks the same, but this does not undo one, because expired data is
skipped. In that case, search for the write that set the TTL, such as PEXPIREAT.";

const DOCUMENTS_NOTE: &str = "
Note: FT.DROPINDEX with DD deletes the documents first, so this file can lack them. To get them
back, search for UNLINK with --match and --since, and go back before the first match.";

const OTHER_WRITES_NOTE: &str = "
To undo one of the other listed writes, search for its command.";

const SWAP_NOTE: &str = "
If a SWAPDB followed --until, swap the databases back before a restore.";

const POSITIONS_NOTE: &str = "
To get every intact write, pass 'restore' a --before position for each shard, and for a
damaged shard its last intact one. Check the warnings with --dry-run first.";

const TRANSACTION_NOTE: &str = "
Note: that write belongs to a transaction, a script or a command with several effects.
The selected keys have none of its writes, and other keys keep them. If it moved data, also
select the keys that had that data before. A search for '*' lists them.";

/// Returns the lines to print after the hits.
pub fn advice(search: &Search, source: &Source) -> Vec<String> {
    let Some(last) = search.bounds.values().map(|it| &*it[1]).max() else {
        return Vec::new();
    };
    let mut lines = match last.is_flush() {
        true => undo_flushes(search, source, last),
        false => undo_write(search, source, last),
    };
    let since_ms = flushes::start_ms(search, last);
    if let Some(time_ms) = search
        .flushes
        .last_ms()
        .filter(|it| !last.is_flush() && *it >= since_ms)
    {
        lines.insert(
            0,
            format!(
                "\nNote: the log also has a flush at {}, which deletes keys and indexes.\nIf it \
             still needs an undo, search for 'FLUSH*'.",
                format_time(time_ms)
            ),
        );
    }
    if !lines.iter().any(|it| it.starts_with("    holdfast")) {
        return lines;
    }
    // Only a server can swap databases.
    let may_swap = search.server_until_ms > Some(search.query.until_ms);
    lines.extend(may_swap.then(|| SWAP_NOTE.into()));
    if let Source::Nodes { observer, .. } = source {
        lines.push(
            "\nTake the backup now, because the nodes keep their history only briefly.\nThe \
             restore is refused if a shard no longer has the state that it needs."
                .into(),
        );
        if observer.login().password.is_some() || observer.login().tls.is_some() {
            lines.push("Add your login and TLS options to both commands.".into());
        }
    }
    lines
}

fn undo_flushes(search: &Search, source: &Source, last: &Hit) -> Vec<String> {
    let hits = flushes::select(search, last);
    let mut lines = flushes::advice(search, source, &hits);
    let has_others = search.hits.iter().any(|it| !it.is_flush());
    lines.extend(has_others.then(|| OTHER_WRITES_NOTE.into()));
    let times_ms = search
        .skipped
        .before_breaks_ms(flushes::start_ms(search, last));
    if !times_ms.is_empty() {
        lines.insert(0, format!(
            "\nWarning: the damage may hide further flushes, so the commands below can give keys \
             outdated\nvalues, which a later restore would keep. Try another log first.\n\
             {HISTORY_HINT}."
        ));
        lines.push("\nIf keys are still missing after that, restore an earlier state.".into());
        for time_ms in times_ms.into_iter().rev() {
            let restore = Restore {
                patterns: search.query.patterns.0.clone(),
                ..Restore::default()
            };
            lines.extend(before_damage(search, source, &hits, restore, time_ms));
        }
        lines.push(POSITIONS_NOTE.into());
    }
    lines
}

/// Returns the advice for a last match that is not a flush.
fn undo_write(search: &Search, source: &Source, last: &Hit) -> Vec<String> {
    let lasts = search.bounds.values().map(|it| &*it[1]);
    let lasts = &Vec::from_iter(lasts.filter(|it| *it == last || is_same_command(it, last)));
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
    let (title, restore) = suggest(search, last, lasts);
    if let Some(time_ms) = search.skipped.intact_before_ms(lasts) {
        let mut lines = vec![format!(
            "\nNo undo is offered, because the log is damaged around the last {name}.\n{HISTORY_HINT}."
        )];
        lines.extend(before_damage(search, source, lasts, restore, time_ms));
        lines.push(POSITIONS_NOTE.into());
        return lines;
    }
    let mut lines = Vec::new();
    if lasts.len() > 1 {
        let [from, until] = [earliest_ms(lasts), last.time_ms].map(format_time);
        lines.push(format!(
            "\nThe matches on {} shards from {from} to {until} count as one {name}.",
            lasts.len()
        ));
    }
    lines.push(format!("\n{title}:\n"));
    lines.extend(commands(search, source, lasts, &restore));
    lines.extend(caveats(last, &restore));
    if !search.skipped.breaks.is_empty() {
        lines
            .push("It is refused unless one backup is intact for all shards at that point.".into());
        // The damage can hide the first match.
        return lines;
    }
    let firsts = first_match(search);
    let is_offered = firsts == *lasts
        || (restore.db.is_some() || last.is_keyless())
            && firsts.iter().all(|it| it.start == last.start);
    if !is_offered && is_covered(search, &firsts) && firsts.iter().all(|it| it.can_be_undone) {
        lines.extend(before_first(search, source, &firsts));
    }
    lines
}

fn before_first(search: &Search, source: &Source, firsts: &[&Hit]) -> Vec<String> {
    let restore = Restore {
        patterns: search.query.patterns.0.clone(),
        ..Restore::default()
    };
    let keys = match restore.patterns.is_empty() {
        true => "all keys",
        false => "the matching keys",
    };
    let time = format_time(earliest_ms(firsts));
    let option = match search.swap_after(firsts, Point::Before).is_some() {
        true => "",
        false => ".\nAdd --replace to also revert the keys that still exist",
    };
    let mut lines = vec![format!(
        "\nTo go back before the first match instead, at {time} (--since narrows the search).\n\
         This restores {keys} of all databases, including those deleted on purpose since{option}:\n"
    )];
    lines.extend(commands(search, source, firsts, &restore));
    lines
}

/// Describes what a suggested restore does not revert.
fn caveats(last: &Hit, restore: &Restore) -> Vec<String> {
    let mut lines = vec![match restore.is_export {
        true if restore.db.is_none() => {
            let is_drop = last.text().starts_with("FT._DEFINE DELETE");
            return Vec::from_iter(is_drop.then(|| DOCUMENTS_NOTE.into()));
        }
        true => format!(
            "\nTo put these values back, run 'holdfast restore {} --to HOST:PORT --replace'.\n\
             {REPLACE_NOTE}",
            file_name(&[last], restore.point)
        ),
        false => KEEP_NOTE.into(),
    }];
    lines.push("A restore deletes nothing, so keys that did not exist before remain.".into());
    lines.extend(
        EXPIRIES
            .contains(&&last.words[0][..])
            .then(|| EXPIRY_NOTE.into()),
    );
    lines.extend(last.transaction.map(|_| TRANSACTION_NOTE.into()));
    lines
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
    let mut lines = Vec::new();
    if search
        .covered_ms
        .iter()
        .flatten()
        .any(|it| it.contains(&time_ms))
    {
        let effect =
            match restore.is_export || search.swap_after(hits, Point::Until(time_ms)).is_some() {
                true => "It only writes a file",
                false => "It keeps existing keys, and brings back those deleted on purpose since",
            };
        lines.push(format!(
            "\nThis restores the state before the damage, without any shard's writes after \
             {}.\n{effect}:\n",
            format_time(time_ms)
        ));
        let restore = Restore {
            point: Point::Until(time_ms),
            ..restore
        };
        lines.extend(commands(search, source, hits, &restore));
    }
    lines
}

/// Returns the earliest hit, and those of other shards that belong to it. A shard's own first hit
/// can be much later.
fn first_match(search: &Search) -> Vec<&Hit> {
    let firsts = search.bounds.values().map(|it| &*it[0]);
    let first = firsts.clone().min().expect("the search has a hit");
    firsts
        .filter(|it| it.time_ms <= first.time_ms + SIMULTANEOUS_MS || is_same_command(it, first))
        .collect()
}

/// Returns whether two hits seem to be one command without keys that was sent to both shards.
fn is_same_command(a: &Hit, b: &Hit) -> bool {
    a.is_keyless() && a.words == b.words && a.time_ms.abs_diff(b.time_ms) <= SPREAD_MS_MAX
}

fn earliest_ms(hits: &[&Hit]) -> u64 {
    hits.iter().map(|it| it.time_ms).min().unwrap_or(0)
}

fn have_all_slots(hits: &[&Hit]) -> bool {
    SlotSet::from_ranges(hits.iter().flat_map(|it| it.slots.iter().copied())) == SlotSet::full()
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
    let is_swapped = search.swap_after(hits, Point::Before).is_some();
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
    let is_separate = !TRANSFERS.contains(&command)
        && !is_swapped
        && !last.transaction.is_some_and(|it| it.has_flush);
    let title = match last.keys.as_deref() {
        None if is_separate && last.only_deletes && !given.is_empty() => format!(
            "To restore the matching keys of all databases from before the last {name}, including \
             any\nthat were deleted on purpose since"
        ),
        Some(keys @ [_, ..]) if is_separate => {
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
                "No restore reverts only the last {name}. {hint}.\nThis writes a file with the \
                 state of all databases before it{scope}"
            )
        }
    };
    (title, restore)
}

/// Says why no restore undoes a write, or what to do instead.
fn alternative(last: &Hit) -> &'static str {
    let command = &last.words[0][..];
    match command {
        _ if last.transaction.is_some_and(|it| it.has_flush) => {
            "Its transaction has a flush, which a search for 'FLUSH*' finds"
        }
        b"FUNCTION" | b"FT._DEFINE" => {
            "Restore the file below into a spare server, and copy from there with FUNCTION DUMP or \
             FT._EXPORT"
        }
        b"SWAPDB" => "Repeat it to swap the databases back",
        _ if TRANSFERS.contains(&command) => "It moved keys between servers or shards",
        _ if last.keys.is_none() => {
            "Its keys are in several databases, or are too many or too unusual for a command line"
        }
        _ => "--db and --match select keys",
    }
}

#[cfg(test)]
mod tests;
