//! The planner: a pure function from a desired shape and an observed cluster to the next step.
//!
//! The stages add before they remove, so that redundancy never drops on the way:
//!
//! 1. `growth` introduces new nodes and adds them to their shards.
//! 2. `removal::surplus_members` removes a member once its shard is complete without it.
//! 3. `slots` creates the cluster and moves slots, but only to complete shards.
//! 4. `removal` dissolves drained shards, and forgets nodes that belong to no shard.
//! 5. `roles` restarts nodes and moves primaries.
//!
//! Each stage checks its own preconditions. A shard that must wait therefore does not keep another
//! from being repaired. Functions that return `Result<Next, String>` use the error for a reason to
//! wait.

mod capacity;
pub mod formation;
mod growth;
mod matching;
mod preview;
mod removal;
mod roles;
mod server;
mod slots;
mod standby;
mod takeover;
#[cfg(test)]
mod tests;
mod users;

use crate::{Cluster, Shape, Step};
use matching::Matched;

pub use preview::{Preview, apply as predict, check, preview};
pub use standby::{REMOVAL_ORDER, check_slots_may_move};
pub use takeover::check_takeover;
pub use users::check_joining_users;

#[derive(Clone, Debug, PartialEq)]
pub enum Next<S = Step> {
    /// The cluster has the desired shape. Members may still be down.
    Done,
    Do(S),
    /// No step is safe until the given condition has passed.
    Wait(String),
    /// The operator must act, for the given reason.
    Refuse(String),
}

impl Next {
    /// Returns the first step among the outcomes, or else the first refusal, or else the first wait.
    /// An error is a reason to wait.
    fn first(outcomes: impl IntoIterator<Item = Result<Next, String>>) -> Next {
        let mut result = Next::Done;
        for outcome in outcomes {
            let outcome = outcome.unwrap_or_else(Next::Wait);
            match (&result, &outcome) {
                (_, Next::Do(_)) => return outcome,
                (Next::Done, _) | (Next::Wait(_), Next::Refuse(_)) => result = outcome,
                _ => {}
            }
        }
        result
    }
}

/// Returns what to do next to give `cluster` the desired shape.
///
/// The observation must include [`Shape::addresses`]. It may be stale or inconsistent, because the
/// nodes are queried at different times. A driver should therefore give up only on a refusal that
/// persists. A node whose disk hangs counts as down.
pub fn next_step(shape: &Shape, cluster: &Cluster) -> Next {
    let cluster = &*cluster.with_hung_nodes_down();
    if cluster.reports().next().is_none() {
        let name = shape.members().next().map_or("the cluster", String::as_str);
        return Next::Wait(cluster.silence(name));
    }
    if cluster.is_server() && !shape.may_found {
        return Next::first([
            server::node_list(shape, cluster),
            roles::restarts(shape, cluster),
        ]);
    }
    let matched = match Matched::new(shape, cluster) {
        Ok(matched) => matched,
        Err(reason) => return Next::Refuse(reason),
    };
    let stages = [
        growth::introductions,
        growth::founders,
        growth::joins,
        removal::surplus_members,
        slots::moves,
        removal::drained_shards,
        removal::strays,
        roles::restarts_and_primaries,
    ];
    Next::first(stages.iter().map(|stage| stage(&matched)))
}

/// Returns whether the shards that `shape` omits can be stopped: they have no data and no listed
/// witness, and the listed nodes route every slot to a serving primary.
pub fn is_drained(shape: &Shape, cluster: &Cluster) -> bool {
    Matched::new(shape, cluster).is_ok_and(|matched| {
        let mut with_data = matched.existing().filter(|it| cluster.has_data(it));
        with_data.all(|it| matched.wanted(it).is_some())
            && matched.all_known().is_ok()
            && matched.omitted().all(|it| {
                (shape.force || !it.log.awaits_archive)
                    && !it.log.is_standby
                    && !it.log.awaits_standby
                    && removal::awaited_reader(&matched, it).is_none()
                    && removal::check_settings_moved(&matched, &it.id).is_ok()
                    && removal::shared_witness(&matched, it).is_none()
            })
            && slots::all_served(&matched).is_ok()
            && slots::all_routed(&matched).is_ok()
    })
}
