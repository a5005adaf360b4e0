//! Reports how slot migrations affect a restore from an archive.

use super::inventory::describe_slots;
use super::options::Input;
use super::point::Plan;
use crate::common::screen::{Screen, counted};
use holdfast_archive::format_time;
use holdfast_replay::{Cut, Summary};

const NAME_BYTES_SHOWN: usize = 100;

/// Returns descriptions of the keys that the result may lack.
pub fn check(
    summary: &Summary,
    plan: &Plan<'_>,
    input: &Input,
    screen: &mut Screen,
) -> Result<Vec<String>, String> {
    let mut missing = Vec::new();
    let positions = plan
        .shards
        .iter()
        .filter(|(_, cut)| matches!(cut, Cut::Before(_)));
    let common = (positions.count() > 1).then(|| {
        format!(
            "--until {} stops all shards at one time",
            format_time(plan.time_ms.saturating_sub(1))
        )
    });
    for (fault, slots, doubt) in [
        (&summary.unread, &summary.open, "MIGRATE had in transit"),
        (
            &summary.untraced,
            &summary.moved,
            "changed while they moved between shards",
        ),
    ] {
        let Some(fault) = fault else {
            continue;
        };
        let keys = format!(
            "any keys of the slots {} that {doubt}",
            describe_slots(slots)
        );
        if !plan.may_be_inexact {
            plan.is_inexact.set(true);
            return Err(format!(
                "{fault}.\nIt is needed only for {keys}. --damaged accepts that those may be wrong"
            ));
        }
        missing.push(format!(
            "{keys}, because {fault}. Such keys may also have a wrong value"
        ));
    }
    if !summary.without_target.is_empty() {
        let fault = format!(
            "the slots {} were migrating key by key at that point, and no shard in the archive was \
             importing them where it stops",
            describe_slots(&summary.without_target)
        );
        if !input.damaged {
            let other = common.as_deref().unwrap_or("Another time may work");
            return Err(format!(
                "{fault}. {other}, and --damaged omits any keys that had moved"
            ));
        }
        missing.push(format!("any keys that had moved: {fault}"));
    }
    let mut moved = summary.moved.clone();
    moved.subtract(&summary.unowned);
    if !moved.is_empty() && common.is_some() {
        screen.line(&format!(
            "Warning: the slots {} changed owner between the positions. Their keys come from an \
             earlier owner, and can lack writes from after {}, also those on the new owner.",
            describe_slots(&moved),
            format_time(plan.time_ms)
        ));
    }
    if !summary.open.is_empty() {
        let slots = describe_slots(&summary.open);
        let hint = common
            .as_deref()
            .unwrap_or("A point outside the migration is exact");
        screen.line(&format!(
            "Warning: the slots {slots} were migrating key by key. A key that moved between \
             the shards' points can have its earlier value. It may be missing if its slot moved more than \
             once, or if it moved by a copy and a deletion, which a single reshard does not cause. \
             {hint}."
        ));
    }
    if !summary.unmarked.is_empty() {
        screen.line(&format!(
            "Warning: the source of the slots {} did not mark them as migrating. Any copies on their \
             target are included, even of keys that clients had since deleted at the source.",
            describe_slots(&summary.unmarked)
        ));
    }
    if let Some((shard, common)) = summary.unseen.first().zip(common.as_ref()) {
        screen.line(&format!(
            "Warning: the log of shard {shard} does not reach back to the earliest position. Keys \
             may be missing if an aborted migration moved them between the positions. {common}."
        ));
    }
    if let Some((count, name)) = &summary.unpaired {
        screen.line(&format!(
            "Warning: included up to {} that MIGRATE delivered shortly after that point, such as \
             \"{}\". The log does not show when they left their source.",
            counted(*count, "key"),
            name[..name.len().min(NAME_BYTES_SHOWN)].escape_ascii()
        ));
    }
    if !summary.undelivered.is_empty() {
        let keys = format!(
            "keys of the slots {} that MIGRATE had sent, and that the archive does not show arriving. \
             An earlier point includes them",
            describe_slots(&summary.undelivered)
        );
        // Without a mark, the keys may have left the cluster on purpose.
        match summary
            .undelivered
            .iter()
            .all(|it| summary.unmarked.contains(it))
        {
            true => screen.line(&format!("Warning: this may omit {keys}.")),
            false => missing.push(format!("any {keys}")),
        }
    }
    Ok(missing)
}
