//! Explores all interleavings of switchovers and cancellations between two sites of two shards.
//!
//! Any number of commands run at once. A command may combine any reports that the shards have ever
//! given, and its changes may arrive at any later time, repeatedly or never. That covers crashes of
//! tools and leaders.

use super::Sites;
use crate::plan::{self, Step};
use crate::{Action, Change, Report, Role};
use holdfast_ids::ShardId;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

/// No switchover starts in this generation.
const LAST_GENERATION: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rule {
    AllDemoteFirst,
    FirstPairDecides,
    RefuseBeforeResume,
    CompareGenerations,
    CatchUp,
}

/// The past reports of each shard, in the order of the sites, as indexes into a list of all reports.
type Past = [Vec<usize>; 4];

/// Returns all combinations of one report per shard.
fn views(past: &Past) -> impl Iterator<Item = [usize; 4]> {
    (0..past.iter().map(Vec::len).product()).map(move |mut choice: usize| {
        past.each_ref().map(|reports| {
            let report = reports[choice % reports.len()];
            choice /= reports.len();
            report
        })
    })
}

/// Returns the index of `item`, which is added if it is new.
fn intern<T: PartialEq>(list: &mut Vec<T>, item: T) -> usize {
    list.iter().position(|it| *it == item).unwrap_or_else(|| {
        list.push(item);
        list.len() - 1
    })
}

fn possible_changes(view: &[Report; 4], removed: Option<Rule>) -> Vec<(ShardId, Change)> {
    let mut changes = Vec::new();
    let (a, b) = view.split_at(2);
    for step in [plan::switchover(a, b), plan::switchover(b, a)] {
        if let Ok(Step::Send(orders)) = step {
            changes.extend(orders.into_iter().map(|it| (it.shard, it.change)));
        }
    }
    let pairing = |at: usize| view[at].pairing.as_ref().unwrap();
    for (at, report) in view.iter().enumerate() {
        let (own, peer) = (pairing(at), pairing(at ^ 2));
        changes.extend(own.react(peer).map(|it| (report.shard, it)));
        let Role::Demoted { index, .. } = own.role else {
            continue;
        };
        let are_all_demoted = matches!(pairing(at ^ 1).role, Role::Demoted { .. });
        let (shard, action) = match removed {
            Some(Rule::AllDemoteFirst) if at & 1 == 0 => (own.peer, Action::Promote { index }),
            Some(Rule::FirstPairDecides) if are_all_demoted => {
                (own.peer, Action::Promote { index })
            }
            Some(Rule::CatchUp) if are_all_demoted && at & 1 == 0 => {
                (own.peer, Action::Promote { index: 0 })
            }
            Some(Rule::RefuseBeforeResume) => (report.shard, Action::Resume),
            _ => continue,
        };
        changes.push((shard, own.change(action)));
    }
    changes.retain(|it| it.1.generation < LAST_GENERATION);
    changes
}

fn violation(sites: &Sites) -> Option<&'static str> {
    let [a, b] = &sites.0;
    if [a, b]
        .iter()
        .all(|site| site.iter().any(|it| it.role().is_source()))
    {
        return Some("two writable sides");
    }
    let mut pairs = a.iter().zip(b).chain(b.iter().zip(a));
    pairs
        .any(|(own, peer)| own.role().is_source() && own.writes < peer.writes)
        .then_some("lost write")
}

/// Returns the reachable states, or the first violation.
fn explore(removed: Option<Rule>) -> Result<HashSet<Sites>, &'static str> {
    let mut queue = VecDeque::from([(Sites::paired(), Past::default())]);
    // A state is explored again only with reports that it has not had.
    let mut seen: HashMap<Sites, Vec<Past>> = HashMap::new();
    let (mut all_reports, mut all_changes) = (Vec::new(), Vec::new());
    let mut by_view: HashMap<[usize; 4], Vec<usize>> = HashMap::new();
    while let Some((sites, mut past)) = queue.pop_front() {
        violation(&sites).map_or(Ok(()), Err)?;
        for (reports, shard) in past.iter_mut().zip(sites.0.iter().flatten()) {
            intern(reports, intern(&mut all_reports, shard.report()));
        }
        let known = seen.entry(sites.clone()).or_default();
        let covers = |old: &Past| {
            old.iter()
                .zip(&past)
                .all(|(old, new)| new.iter().all(|it| old.contains(it)))
        };
        if known.iter().any(covers) {
            continue;
        }
        known.push(past.clone());
        let mut possible = BTreeSet::<usize>::new();
        for view in views(&past) {
            let changes = by_view.entry(view).or_insert_with(|| {
                let changes = possible_changes(&view.map(|at| all_reports[at].clone()), removed);
                changes
                    .into_iter()
                    .map(|it| intern(&mut all_changes, it))
                    .collect()
            });
            possible.extend(changes.iter());
        }
        for (id, mut change) in possible.into_iter().map(|at| all_changes[at].clone()) {
            let mut next = sites.clone();
            let shard = next.shard(id).unwrap();
            if removed == Some(Rule::CompareGenerations) && change.action == Action::Resume {
                change = shard.pairing.as_ref().unwrap().change(Action::Resume);
            }
            if change.generation < LAST_GENERATION && shard.apply(&change).is_ok() {
                // The worst time for a write is just before the demotion.
                shard.writes += u8::from(change.action == Action::Demote);
                queue.push_back((next, past.clone()));
            }
        }
        for shard in sites.0.iter().flatten() {
            let mut next = sites.clone();
            if let Role::Demoted { .. } = shard.role() {
                next.ship(shard.pairing.as_ref().unwrap().peer);
                queue.push_back((next, past.clone()));
            }
        }
    }
    Ok(seen.into_keys().collect())
}

#[test]
fn switchovers_are_safe_and_either_site_can_always_become_the_source() {
    let states = explore(None).unwrap();
    assert!(states.iter().any(|it| it.is_led_by(1)));
    for (state, to) in states.iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let mut sites = state.clone();
        sites.run(to, plan::switchover).unwrap();
        assert!(
            sites.is_led_by(to) && violation(&sites).is_none(),
            "{state:#?}"
        );
    }
}

#[test]
fn each_rule_is_necessary() {
    for (rule, expected) in [
        (Rule::AllDemoteFirst, "two writable sides"),
        (Rule::FirstPairDecides, "two writable sides"),
        (Rule::RefuseBeforeResume, "two writable sides"),
        (Rule::CompareGenerations, "two writable sides"),
        (Rule::CatchUp, "lost write"),
    ] {
        assert_eq!(explore(Some(rule)).err(), Some(expected), "{rule:?}");
    }
}
