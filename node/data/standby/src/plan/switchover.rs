//! Reverses the roles of two sites, as a two-phase commit that the first pair's mirror decides.

use super::{
    NEEDS_COPY, Order, Paired, Refused, Side, Step, Wait, check_related, has_gap, lacks_leader,
    paired, refuse, send,
};
use crate::{Action, Report, Role};

/// Writes are not stopped at a higher lag, because the pause would include it.
const LAG_MS_MAX: u64 = 1000;
const UNPAIRED: &str = "is not fully paired with the other site. Run 'holdfast standby create'";

/// The latest generation's source, and its mirror.
type Pair<'a> = [Paired<'a>; 2];

/// Makes `to` the source. If it is the source, this cancels an undecided switchover.
pub fn switchover(from: &[Report], to: &[Report]) -> Result<Step, Refused> {
    plan(from, to, Some(Side::From))
}

/// Cancels a switchover in either direction, or completes it if it is decided. A `Demote` that is
/// still in transit can take effect later, which [`revoke`] prevents.
pub fn cancel(from: &[Report], to: &[Report]) -> Result<Step, Refused> {
    plan(from, to, None)
}

/// Like [`cancel`], but also ends `generation`, so that none of its changes can take effect later.
pub fn revoke(from: &[Report], to: &[Report], generation: u64) -> Result<Step, Refused> {
    let step = cancel(from, to)?;
    if step != Step::Done {
        return Ok(step);
    }
    // No source is demoted before the copy is complete.
    let mirror = pairs(from, to)?[0]
        .into_iter()
        .filter(|it| it.pairing.role.position().is_some() && it.pairing.generation <= generation);
    Ok(send(mirror.map(|it| it.order(Action::Refuse))).unwrap_or(Step::Done))
}

fn plan(from: &[Report], to: &[Report], yielding: Option<Side>) -> Result<Step, Refused> {
    if lacks_leader(from, to) {
        return Ok(Step::Wait(Wait::Leader));
    }
    let mut pairs = pairs(from, to)?;
    let latest = std::cmp::max_by_key(pairs[0][0], pairs[0][1], |it| it.pairing.generation);
    if (latest.side == Side::From) == latest.pairing.role.is_mirror() {
        pairs.iter_mut().for_each(|pair| pair.reverse());
    }
    let generation = latest.pairing.generation;
    let is_current = |it: &Paired<'_>, is_mirror| {
        (it.pairing.generation, it.pairing.role.is_mirror()) == (generation, is_mirror)
    };
    if !pairs
        .iter()
        .all(|[source, mirror]| is_current(source, false) && is_current(mirror, true))
    {
        let orders = pairs.iter().filter_map(|pair| complete(pair, generation));
        return Ok(send(orders).unwrap_or(Step::Wait(Wait::Reports)));
    }
    let [source, mirror] = pairs[0];
    let has_begun = pairs.iter().any(|[it, _]| !it.pairing.role.is_source());
    Ok(match (Some(source.side) == yielding, has_begun) {
        (true, false) => obstacle(&pairs)?.map_or_else(|| advance(&pairs), Step::Wait),
        (true, true) => advance(&pairs),
        (false, true) => Step::Send(vec![mirror.order(Action::Refuse)]),
        (false, false) => Step::Done,
    })
}

/// Returns at least one pair, if all shards agree on them. The shard of `from` comes first.
fn pairs<'a>(from: &'a [Report], to: &'a [Report]) -> Result<Vec<Pair<'a>>, Refused> {
    let all = [paired(Side::From, from), paired(Side::To, to)].concat();
    check_related(&all)?;
    let Some(first) = all.first().filter(|it| !it.pairing.terms.pairs.is_empty()) else {
        return Err(Refused(
            "there is no standby. Run 'holdfast standby create'".into(),
        ));
    };
    if let Some(report) = from
        .iter()
        .chain(to)
        .find(|it| it.pairing.is_none() && !it.slots.is_empty())
    {
        return refuse(report, UNPAIRED);
    }
    let listed = &first.pairing.terms.pairs;
    for Paired {
        side,
        report,
        pairing,
    } in &all
    {
        let own = pairing
            .terms
            .pairs
            .iter()
            .map(|&(a, b)| if *side == Side::From { (a, b) } else { (b, a) });
        if let Role::Fenced { .. } = pairing.role {
            return refuse(
                report,
                "is fenced. Run 'holdfast standby create' to copy it again",
            );
        } else if pairing.stopped.is_some() {
            return refuse(
                report,
                "awaits an interrupted 'holdfast standby promote' or 'remove'",
            );
        } else if pairing.copy != first.pairing.copy || !own.eq(listed.iter().copied()) {
            return refuse(report, UNPAIRED);
        }
    }
    let find = |side, shard| {
        all.iter()
            .find(|it| (it.side, it.report.shard) == (side, shard))
            .copied()
    };
    let pairs: Option<Vec<_>> = listed
        .iter()
        .map(|&(a, b)| Some([find(Side::From, a)?, find(Side::To, b)?]))
        .collect();
    let Some(pairs) = pairs else {
        return refuse(first.report, UNPAIRED);
    };
    match pairs
        .iter()
        .find(|[a, b]| a.pairing.conflicts_with(b.pairing))
    {
        Some([it, _]) => refuse(
            it.report,
            "and its peer are both sources. Promote the site to keep",
        ),
        None => Ok(pairs),
    }
}

/// Brings a pair to the `generation` that the first pair has decided.
fn complete([winner, loser]: &Pair<'_>, generation: u64) -> Option<Order> {
    let behind = |it: &Paired<'_>| generation.checked_sub(it.pairing.generation);
    match (
        behind(winner)?,
        winner.pairing.role.is_mirror(),
        behind(loser)?,
        loser.pairing.role,
    ) {
        (1, true, 1, Role::Demoted { index, .. }) => Some(winner.order(Action::Promote { index })),
        (1, false, 1, Role::Mirror(_)) => Some(loser.order(Action::Refuse)),
        (1, false, 0, Role::Mirror(_)) => Some(winner.order(Action::Resume)),
        _ => loser.react(&[*winner]),
    }
}

/// Returns why writes should not be stopped yet.
fn obstacle(pairs: &[Pair<'_>]) -> Result<Option<Wait>, Refused> {
    let mut wait = None;
    for pair @ [source, mirror] in pairs {
        if mirror.pairing.role.is_incomplete() {
            return refuse(mirror.report, "has not finished its initial copy");
        } else if has_gap(mirror.report) {
            return refuse(mirror.report, NEEDS_COPY);
        } else if let Role::Source {
            is_copied: false, ..
        } = source.pairing.role
        {
            wait = Some(Wait::Copy);
        } else if source.report.has_open_moves {
            wait = Some(Wait::Moves);
        } else if mirror.report.lag_ms.is_none_or(|it| it > LAG_MS_MAX) {
            wait = Some(Wait::Lag);
        } else if !has_settings(pair) {
            wait = Some(Wait::Settings);
        }
    }
    Ok(wait)
}

/// The owner of slot 0 orders a site's settings.
fn has_settings([source, mirror]: &Pair<'_>) -> bool {
    let digest = source.report.settings_digest;
    !source.report.slots.contains(0)
        || (digest.is_some() && digest == mirror.report.settings_digest)
}

/// Demotes all sources, and decides once all mirrors have everything.
fn advance(pairs: &[Pair<'_>]) -> Step {
    let reached = |pair: &Pair<'_>| match (pair[0].pairing.role, pair[1].pairing.role.position()?) {
        (Role::Demoted { index, .. }, at) if at.index >= index && has_settings(pair) => Some(index),
        _ => None,
    };
    if let Some(indexes) = pairs.iter().map(reached).collect::<Option<Vec<_>>>() {
        return Step::Send(vec![
            pairs[0][1].order(Action::Promote { index: indexes[0] }),
        ]);
    }
    let ready = pairs
        .iter()
        .filter(|[it, _]| it.pairing.role.is_source() && !it.report.has_open_moves);
    send(ready.map(|[it, _]| it.order(Action::Demote))).unwrap_or(Step::Wait(Wait::CatchUp))
}
