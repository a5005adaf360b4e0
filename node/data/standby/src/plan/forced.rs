//! Makes a site writable without the other's consent. All its mirrors stop reading before any of
//! them may settle slot moves.

use super::{
    Paired, Refused, Side, Step, Wait, check_related, lacks_leader, next_generation, paired,
    refuse, send,
};
use crate::{Action, Report};
use holdfast_ids::SLOTS;

/// A promotion must supersede the switchovers and new copies that the other site has begun unseen.
/// Each of those raises the generation by at most 2.
const SKIPPED_GENERATIONS: u64 = 1_000_000;

/// Makes `to` the source. `from` has the reports of the other site that are available.
pub fn promote(from: &[Report], to: &[Report]) -> Result<Step, Refused> {
    if lacks_leader(&[], to) {
        return Ok(Step::Wait(Wait::Leader));
    }
    let (mut others, shards) = (paired(Side::From, from), paired(Side::To, to));
    check_related(&shards)?;
    let Some(first) = shards.first().map(|it| it.pairing) else {
        return Err(Refused("this deployment is not a standby".into()));
    };
    others.retain(|it| it.pairing.id == first.id);
    // An added shard needs no copy while the others have all slots.
    let has_all_slots = to.iter().map(|it| it.slots.len()).sum::<usize>() == usize::from(SLOTS);
    let is_usable = |report: &Report| match &report.pairing {
        Some(it) if it.role.is_incomplete() => has_all_slots && report.slots.is_empty(),
        Some(it) => it.role.is_source() || it.copy == first.copy,
        None => report.slots.is_empty(),
    };
    if let Some(report) = to.iter().find(|it| !is_usable(it)) {
        return refuse(report, "has not finished its initial copy");
    }
    let is_source_of = |it: &Paired<'_>, generation| {
        it.pairing.role.is_source() && it.pairing.generation == generation
    };
    let yields =
        |it: &Paired<'_>| it.pairing.role.is_mirror() || it.pairing.generation < first.generation;
    let begun = shards.iter().filter_map(|it| it.pairing.stopped).max();
    if begun.is_none()
        && shards.iter().all(|it| is_source_of(it, first.generation))
        && others.iter().all(yields)
    {
        let leaders = others.iter().filter(|it| it.report.is_leader);
        return Ok(send(leaders.filter_map(|it| it.react(&shards))).unwrap_or(Step::Done));
    }
    let generation = begun
        .filter(|&begun| {
            shards
                .iter()
                .all(|it| it.pairing.generation < begun || is_source_of(it, begun))
        })
        .unwrap_or_else(|| {
            let next = next_generation(&shards).max(next_generation(&others));
            next.saturating_add(SKIPPED_GENERATIONS)
        });
    let remaining = shards
        .iter()
        .filter(|it| it.pairing.generation < generation);
    let running = remaining
        .clone()
        .filter(|it| it.pairing.stopped != Some(generation));
    let force = |it: &Paired<'_>| match it.pairing.role.is_incomplete() {
        true => it.order(Action::Remove),
        false => it.order(Action::Force),
    };
    Ok(
        send(running.map(|it| it.order(Action::Stop { generation })))
            .unwrap_or_else(|| Step::Send(remaining.map(force).collect())),
    )
}

/// Ends the relationship at one site, which the orders call [`Side::To`].
pub fn remove(site: &[Report]) -> Result<Step, Refused> {
    if lacks_leader(&[], site) {
        return Ok(Step::Wait(Wait::Leader));
    }
    let shards = paired(Side::To, site);
    check_related(&shards)?;
    let generation = next_generation(&shards);
    let running = shards
        .iter()
        .filter(|it| !it.pairing.role.is_source() && it.pairing.stopped.is_none());
    Ok(
        send(running.map(|it| it.order(Action::Stop { generation })))
            .or_else(|| send(shards.iter().map(|it| it.order(Action::Remove))))
            .unwrap_or(Step::Done),
    )
}
