//! Pairs the shards of two sites, and orders their copies.

use super::{
    NEEDS_COPY, Order, Paired, Refused, Side, Step, UNRELATED, Wait, check_related, has_gap,
    lacks_leader, next_generation, paired, refuse, send,
};
use crate::{Action, Change, Key, Progress, Report, Role, Terms};

const UNFINISHED: &str =
    "has an unfinished switchover, promotion or removal. Run that command again";

/// The parameters of one run of `holdfast standby create`.
#[derive(Clone, Debug)]
pub struct Create {
    /// A random number other than 0, which identifies a new relationship or copy.
    pub nonce: u64,
    /// A random key. The current one cannot be read, so this replaces it if any shard lacks it.
    pub key: Key,
    pub from_seeds: Vec<String>,
    pub to_seeds: Vec<String>,
    pub is_from_tls: bool,
    pub is_to_tls: bool,
    /// Whether to delete the target's data and copy everything again.
    pub replace: bool,
}

/// A source and its target.
type Pair<'a> = [&'a Report; 2];

/// Makes `to` the standby of `from`. Before the caller sends [`Action::Reset`], it must save the
/// unshipped writes of all fenced shards.
pub fn create(from: &[Report], to: &[Report], options: &Create) -> Result<Step, Refused> {
    if lacks_leader(from, to) {
        return Ok(Step::Wait(Wait::Leader));
    }
    let (sources, targets) = (paired(Side::From, from), paired(Side::To, to));
    let all = [sources.as_slice(), &targets].concat();
    check_related(&all)?;
    check_sites(from, to)?;
    if from.iter().chain(to).any(|it| !it.is_finalized) {
        return Ok(Step::Wait(Wait::Finalization));
    }
    let orphans = all.iter().filter(|it| {
        !from
            .iter()
            .chain(to)
            .any(|other| other.shard == it.pairing.peer)
    });
    if let Some(it) = orphans.clone().find(|it| !it.report.slots.is_empty()) {
        return refuse(it.report, UNRELATED);
    }
    let step = send(orphans.map(|it| it.order(Action::Remove)))
        .or_else(|| send(targets.iter().filter_map(|it| it.react(&sources))))
        .or_else(|| send(targets.iter().filter_map(|it| fence_dropped(it, &sources))));
    if let Some(step) = step {
        return Ok(step);
    }
    let pairs = match_shards(from, to)?;
    let (generation, copy) = match current_copy(&sources, to, options) {
        Some(current) => current,
        None => (next_generation(&all), options.nonce),
    };
    for Paired {
        side,
        report,
        pairing,
    } in &all
    {
        let is_kept = pairing.copy == copy;
        if *side == Side::To && matches!(pairing.role, Role::Source { .. } | Role::Demoted { .. }) {
            return refuse(
                report,
                "of the target is a source. Promote the site to keep, or run 'holdfast standby remove' on the target",
            );
        } else if is_kept && (pairing.generation != generation || pairing.stopped.is_some()) {
            return refuse(report, UNFINISHED);
        } else if is_kept
            && !options.replace
            && pairing.role.position().is_some()
            && has_gap(report)
        {
            return refuse(report, NEEDS_COPY);
        }
    }
    let id = all.first().map_or(options.nonce, |it| it.pairing.id);
    if let Some(step) = prepare(&pairs, [id, generation, copy], options)? {
        return Ok(step);
    }
    if to.iter().any(|it| it.is_resetting) {
        return Ok(Step::Wait(Wait::Reset));
    }
    let empty = targets
        .iter()
        .filter(|it| it.pairing.role == Role::Mirror(Progress::Empty));
    let is_copied = targets
        .iter()
        .all(|it| it.pairing.role.position().is_some());
    Ok(send(empty.map(|it| it.order(Action::Copy)))
        .or_else(|| send(sources.iter().filter_map(|it| it.react(&targets))))
        .unwrap_or(if is_copied {
            Step::Done
        } else {
            Step::Wait(Wait::Copy)
        }))
}

/// Fences a former source's added shard. The promotion has unpaired its incomplete mirror, so no
/// peer does that.
fn fence_dropped(target: &Paired<'_>, sources: &[Paired<'_>]) -> Option<Order> {
    let Role::Source {
        is_copied: false,
        since,
        ..
    } = target.pairing.role
    else {
        return None;
    };
    let (fork, by) = (
        Some(since),
        sources.iter().map(|it| it.pairing.generation).max()?,
    );
    (by > target.pairing.generation && target.report.slots.is_empty())
        .then(|| target.order(Action::Fence { fork, by }))
}

fn check_sites(from: &[Report], to: &[Report]) -> Result<(), Refused> {
    for report in from.iter().chain(to) {
        if report.is_replicating {
            return refuse(
                report,
                "replicates another server. Run REPLICAOF NO ONE first",
            );
        }
    }
    for report in from {
        if to.iter().any(|it| it.shard == report.shard) {
            return refuse(report, "belongs to both the source and the target");
        }
        match report.pairing.as_ref().map(|it| it.role) {
            None | Some(Role::Source { .. }) => {}
            Some(Role::Demoted { .. }) => return refuse(report, UNFINISHED),
            Some(_) => {
                return refuse(
                    report,
                    "is not a source. Check the order of --from and --to",
                );
            }
        }
    }
    Ok(())
}

/// Keeps the existing pairs in their order, and matches the other shards by their first slots.
fn match_shards<'a>(from: &'a [Report], to: &'a [Report]) -> Result<Vec<Pair<'a>>, Refused> {
    let [from, to] = [from, to].map(|site| {
        let mut site = Vec::from_iter(site);
        site.sort_by_key(|it| (it.slots.iter().next().unwrap_or(u16::MAX), it.shard));
        site
    });
    let find = |site: &[&'a Report], shard| site.iter().copied().find(|it| it.shard == shard);
    let listed = from
        .iter()
        .find_map(|it| it.pairing.as_ref())
        .into_iter()
        .flat_map(|it| &it.terms.pairs);
    let listed = listed.filter_map(|&(a, b)| Some([find(&from, a)?, find(&to, b)?]));
    let any = from.iter().flat_map(|a| to.iter().map(move |b| [*a, *b]));
    let begun = any
        .clone()
        .filter(|pair| pair.iter().any(|it| it.pairing.is_some()));
    let admits =
        |it: &Report, peer: &Report| it.pairing.as_ref().is_none_or(|it| it.peer == peer.shard);
    let (mut pairs, mut used) = (Vec::new(), std::collections::BTreeSet::new());
    for [a, b] in listed.chain(begun).chain(any) {
        if admits(a, b) && admits(b, a) && !used.contains(&a.shard) && used.insert(b.shard) {
            used.insert(a.shard);
            pairs.push([a, b]);
        }
    }
    // A spare node is a shard without slots.
    let is_spare = |it: &Report| it.slots.is_empty() && it.pairing.is_none() && !pairs.is_empty();
    if let Some(report) = from
        .iter()
        .find(|it| !used.contains(&it.shard) && !is_spare(it))
    {
        return refuse(
            report,
            "has no counterpart. Add a shard to the target first",
        );
    }
    match to
        .iter()
        .find(|it| !used.contains(&it.shard) && !it.slots.is_empty())
    {
        Some(report) => refuse(
            report,
            "has no counterpart. Both sites need the same number of shards",
        ),
        None => Ok(pairs),
    }
}

/// Returns the generation and ID of the copy to continue. A new copy covers all shards, because
/// mirrors replay slot moves together.
fn current_copy(sources: &[Paired<'_>], to: &[Report], options: &Create) -> Option<(u64, u64)> {
    let latest = sources
        .iter()
        .map(|it| it.pairing)
        .max_by_key(|it| it.generation)?;
    let is_lost = |target: &Report| match &target.pairing {
        Some(it) => it.copy == latest.copy && !it.role.is_mirror(),
        None => sources.iter().any(|it| {
            (it.pairing.peer, it.pairing.copy) == (target.shard, latest.copy)
                && matches!(
                    it.pairing.role,
                    Role::Source {
                        is_copied: true,
                        ..
                    }
                )
        }),
    };
    let is_obsolete = latest.copy != options.nonce && (options.replace || to.iter().any(is_lost));
    (!is_obsolete).then_some((latest.generation, latest.copy))
}

fn terms(pairs: &[Pair<'_>], side: Side, options: &Create) -> Terms {
    let mut keys = pairs
        .iter()
        .flatten()
        .map(|it| it.pairing.as_ref().map(|it| it.terms.key));
    let key = keys
        .next()
        .flatten()
        .filter(|first| keys.all(|it| it == Some(*first)));
    let (own, seeds, is_tls) = match side {
        Side::From => (0, &options.to_seeds, options.is_to_tls),
        Side::To => (1, &options.from_seeds, options.is_from_tls),
    };
    Terms {
        key: key.unwrap_or(options.key),
        pairs: pairs
            .iter()
            .map(|it| (it[own].shard, it[1 - own].shard))
            .collect(),
        seeds: seeds.clone(),
        is_tls,
    }
}

/// Gives all shards the copy's ID and the terms. Sources come first, because `Pair` freezes the
/// slots that `Reset` names. An added shard is paired before any other lists it. All shards
/// admit a new key before a running link uses it.
fn prepare(
    pairs: &[Pair<'_>],
    [id, generation, copy]: [u64; 3],
    options: &Create,
) -> Result<Option<Step>, Refused> {
    let [
        mut added,
        mut renewed,
        mut resets,
        mut admits,
        mut updates,
        mut retires,
    ] = [const { Vec::new() }; 6];
    let is_related = pairs.iter().any(|[source, _]| source.pairing.is_some());
    for side in [Side::From, Side::To] {
        let terms = terms(pairs, side, options);
        let public = Terms {
            key: Key {
                secret: [0; 32],
                ..terms.key
            },
            ..terms.clone()
        };
        for &[source, target] in pairs {
            let report = if side == Side::From { source } else { target };
            let (terms, current) = (terms.clone(), report.pairing.as_ref());
            let (orders, action) = match (side, current) {
                (_, Some(it)) if it.copy == copy && it.terms == public => {
                    if it.admitted.is_empty() {
                        continue;
                    }
                    (&mut retires, Action::Retire { kept: terms.key.id })
                }
                (_, Some(it)) if it.copy == copy && it.keys().all(|it| it.id != terms.key.id) => {
                    (&mut admits, Action::Admit { terms })
                }
                (_, Some(it)) if it.copy == copy => (&mut updates, Action::Update { terms }),
                (Side::From, _) if source.has_open_moves => {
                    return Ok(Some(Step::Wait(Wait::Moves)));
                }
                (Side::From, None) => (
                    &mut added,
                    Action::Pair {
                        generation,
                        copy,
                        terms,
                    },
                ),
                (Side::From, Some(_)) => (
                    &mut renewed,
                    Action::Pair {
                        generation,
                        copy,
                        terms,
                    },
                ),
                (Side::To, _) => {
                    let replace = options.replace || (current.is_some() && is_related);
                    if target.has_data && !replace {
                        return refuse(
                            target,
                            "of the target has data. Use --replace to delete it",
                        );
                    }
                    let slots = source.slots.clone();
                    (
                        &mut resets,
                        Action::Reset {
                            generation,
                            copy,
                            terms,
                            slots,
                            replace,
                        },
                    )
                }
            };
            let generation = current.map_or(0, |it| it.generation);
            orders.push(Order {
                side,
                shard: report.shard,
                change: Change {
                    id,
                    generation,
                    action,
                },
            });
        }
    }
    Ok([added, renewed, resets, admits, updates, retires]
        .into_iter()
        .find_map(send))
}
