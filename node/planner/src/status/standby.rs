//! A site's role in a standby relationship, and the problems of its shards' links.

use super::Severity::{Critical, Warning};
use super::{Problem, ShardStatus, View};
use crate::cluster::Shard;
use crate::report::StandbyLink;
use serde::Serialize;

/// A working link confirms its progress every few seconds, even without writes.
const LAG_MS_MAX: u64 = 10_000;

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StandbyStatus {
    /// The [`StandbyLink::role`] of all paired shards, or `mixed`.
    pub role: String,
    /// The greatest lag. `None` if that of any shard is unknown.
    pub lag_ms: Option<u64>,
    /// See [`StandbyLink::other_site`].
    pub other_site: Option<String>,
}

pub(super) fn of_site(shards: &[ShardStatus]) -> Option<StandbyStatus> {
    let mut roles = shards
        .iter()
        .filter_map(|it| Some(&*it.standby.as_ref()?.role));
    let first = roles.next()?;
    let mut needed = shards
        .iter()
        .filter(|it| it.slots > 0 || it.standby.is_some());
    Some(StandbyStatus {
        role: if roles.all(|it| it == first) {
            first
        } else {
            "mixed"
        }
        .into(),
        lag_ms: needed.try_fold(0, |max, it| Some(it.standby.as_ref()?.lag_ms?.max(max))),
        other_site: shards
            .iter()
            .find_map(|it| it.standby.as_ref()?.other_site.clone()),
    })
}

pub(super) fn of_shard(shard: &Shard) -> Option<StandbyLink> {
    let mut link = shard.log.standby.clone()?;
    link.lag_ms = link.lag_ms.filter(|_| shard.primary.is_some());
    Some(link)
}

/// Returns what a [`StandbyLink::problem`] means, as a predicate, and the remedy.
fn explain(problem: &str) -> (&'static str, &'static str) {
    match problem {
        "unreachable" => (
            "has no working link to the other site",
            "Check that site, and the network to its client ports. If it is lost, see docs/standby.md.",
        ),
        "tls" => (
            "has no TLS connection with the other site",
            "Each site must trust the other's certificates. The primaries' logs have the error.",
        ),
        "full" => (
            "has a stalled standby link, because the standby is full",
            "Give the standby more memory or disk space, or raise its maxmemory.",
        ),
        "settings" => (
            "has other users or settings than the other site",
            "The log of the standby's primary says why it cannot take them.",
        ),
        "two_sources" => (
            "accepts writes, and so does the other site",
            "Send all clients to one site, and see docs/standby.md.",
        ),
        _ => (
            "has a stalled standby link",
            "Check the log of the standby's primary.",
        ),
    }
}

/// Returns an address of this site for the remedies, which is the same for all shards.
fn own_address<'a>(view: &'a View<'_>) -> &'a str {
    let primary = view.shards.iter().find_map(|it| it.primary.as_ref());
    primary.map_or("HOST:PORT", |it| view.cluster.name(it))
}

/// Returns the command that pairs the sites.
fn create_command(view: &View<'_>, link: &StandbyLink) -> String {
    // One command covers all shards, so they all name the same addresses.
    let mut links = view.shards.iter().filter_map(|it| it.log.standby.as_ref());
    let other = links.find_map(|it| it.other_site.as_deref());
    let (own, other) = (own_address(view), other.unwrap_or("HOST:PORT"));
    let (from, to) = match &*link.role {
        "source" | "demoted" => (own, other),
        _ => (other, own),
    };
    format!("holdfast standby create --from {from} --to {to}")
}

pub(super) fn problems(view: &View<'_>, shard: &Shard) -> impl Iterator<Item = Problem> {
    copy_problem(view, shard)
        .into_iter()
        .chain(link_problem(view, shard))
}

/// An incomplete standby cannot be promoted, whatever the state of its link.
fn copy_problem(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    shard.log.standby.as_ref().filter(|it| it.is_copying)?;
    Some(Warning.problem(
        "standby_copying",
        format!("{} has not finished the standby's initial copy", view.subject(shard)),
        "The standby serves no reads until then. If holdfast standby create was interrupted, run it again.",
    ))
}

fn link_problem(view: &View<'_>, shard: &Shard) -> Option<Problem> {
    // The lack of a primary is a problem of its own.
    shard.primary.as_ref()?;
    let about = |text: &str| format!("{} {text}", view.subject(shard));
    let warn = |kind, text: &str, remedy: &str| Some(Warning.problem(kind, about(text), remedy));
    let own = own_address(view);
    let switch = format!(
        "If no switchover is running, end it at either site. To make this one the source: \
         holdfast standby switchover --to {own}"
    );
    let check = "If this lasts, check the other site, and the network between the sites.";
    let mut links = view.shards.iter().filter_map(|it| it.log.standby.as_ref());
    let Some(link) = &shard.log.standby else {
        let create = create_command(view, links.next().filter(|_| !shard.slots.is_empty())?);
        return warn(
            "standby_missing",
            "is not paired with the other site, but other shards are",
            &format!("Pair the sites again: {create}"),
        );
    };
    let create = create_command(view, link);
    let rejoin = format!(
        "Save the fenced site's unshipped writes to files, and replace its data with a new copy: \
         {create} --save-dir unshipped"
    );
    match (&*link.role, &link.problem, link.lag_ms) {
        ("demoted", ..) => Some(Critical.problem(
            "standby_switching",
            about("has stopped writes for a switchover"),
            switch,
        )),
        ("fenced", ..) => Some(Critical.problem(
            super::STANDBY_FENCED,
            about("is fenced: it rejects all writes, and does not follow the other site"),
            rejoin,
        )),
        _ if link.is_stopped => warn(
            "standby_stopped",
            "is in the middle of a promotion or removal",
            "If holdfast standby promote or remove was interrupted, run it again.",
        ),
        ("standby", ..) if links.any(|it| it.role == "source") => Some(Critical.problem(
            "standby_switching",
            about("is a standby, but other shards take writes"),
            switch,
        )),
        (_, Some(problem), _) if problem == "source_demoted" => Some(Critical.problem(
            "standby_switching",
            about("is a standby whose source has stopped writes for a switchover"),
            switch,
        )),
        (_, Some(problem), _) if problem == "gap" && link.is_peer_fenced => warn(
            "standby_link",
            "has no standby, because the other site is fenced",
            &rejoin,
        ),
        (_, Some(problem), _) if problem == "gap" => warn(
            "standby_link",
            "needs a new copy for its standby, because the source lacks the log that comes next",
            &format!("The standby keeps its data until then: {create} --replace"),
        ),
        (_, Some(problem), _) if problem == "rejected" && shard.slots.is_empty() => warn(
            "standby_link",
            "is not accepted by the other site",
            &format!("If its peer was removed, release it: {create}"),
        ),
        (_, Some(problem), _) if problem == "rejected" => warn(
            "standby_link",
            "is not accepted by the other site",
            &format!(
                "If that site has left the relationship: holdfast standby remove --node {own}"
            ),
        ),
        (_, Some(problem), _) => {
            let (text, remedy) = explain(problem);
            warn("standby_link", text, remedy)
        }
        _ if link.is_copying => None,
        (.., None) => warn("standby_behind", "has an unknown standby lag", check),
        (.., Some(..=LAG_MS_MAX)) => None,
        (.., Some(ms)) => warn(
            "standby_behind",
            &format!("has a standby lag of {} s", ms / 1000),
            check,
        ),
    }
}
