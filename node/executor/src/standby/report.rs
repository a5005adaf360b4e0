//! This node's standby [`Report`], and the corresponding fields of `INFO`.

use super::{mirror, reset};
use crate::core::Core;
use crate::core::routing::Endpoint;
use crate::executor::Executor;
use crate::migration::slots::has_pending_records;
use holdfast_cluster_bus::Reach;
use holdfast_planner::report::StandbyLink;
use holdfast_planner::report::join_address;
use holdfast_shard::entry::Level;
use holdfast_shard::replica::Replica;
use holdfast_standby::{Pairing, Problem, ProblemKind, Report, Role};
use std::fmt::Write;

const NO_LOG: &str = "NOLOG A standby requires a data node with 'durability quorum'";
const FENCED: &str = "The fenced site needs a new copy. Run 'holdfast standby create'";

/// Returns the shard's state, or the error reply if this node does not have it.
pub(super) fn replica(core: &Core) -> Result<&Replica, &'static str> {
    let journal = &core.shard.journal;
    match journal.refusal(false) {
        Some(text) => Err(text),
        None => journal.quorum().map(|it| it.replica()).ok_or(NO_LOG),
    }
}

pub(super) fn is_verified_leader(core: &Core) -> bool {
    core.leads() && core.shard.journal.lease_valid()
}

pub(super) fn applied(core: &Core) -> u64 {
    let last = replica(core).ok().and_then(Replica::last_applied);
    last.map_or(0, |it| it.index)
}

fn lag_ms(ex: &Executor) -> Option<u64> {
    (ex.standby.peer.lag_ms(ex.core.now.mono_ms())).filter(|_| is_verified_leader(&ex.core))
}

fn problem(ex: &Executor) -> Option<Problem> {
    if let Role::Fenced { .. } = ex.core.pairing()?.role {
        return Some(Problem {
            kind: ProblemKind::Gap,
            text: FENCED.into(),
        });
    }
    let follows = ex.core.leads() && ex.core.pairing()?.is_reading();
    let settings = ex
        .shared_settings
        .follow_problem
        .clone()
        .filter(|_| follows);
    ex.standby
        .peer
        .problem(ex.core.now.mono_ms())
        .or(settings.map(|text| Problem {
            kind: ProblemKind::Settings,
            text,
        }))
}

pub(super) fn address(node: &Endpoint, reach: Reach) -> Option<String> {
    let (host, port) = match node.place_for(reach) {
        ("" | "?", port) => (node.ip.as_str(), port),
        place => place,
    };
    (!host.is_empty() && port != 0).then(|| join_address(host, port))
}

/// Returns the report. `reach` selects the addresses, which are omitted without it.
pub(crate) fn report(ex: &Executor, reach: Option<Reach>) -> Result<Report, &'static str> {
    let (core, replica) = (&ex.core, replica(&ex.core)?);
    let addresses = core.shard.routing.iter().flat_map(|routing| {
        (routing.shard.iter()).filter_map(move |node| address(routing.endpoint(node)?, reach?))
    });
    Ok(Report {
        shard: replica.slots().shard(),
        is_leader: is_verified_leader(core),
        pairing: replica.pairing().map(Pairing::redacted),
        applied: applied(core),
        lag_ms: lag_ms(ex),
        problem: problem(ex),
        has_open_moves: replica.has_open_moves() || has_pending_records(core),
        slots: replica.slots().owned().to_ranges(),
        has_data: mirror::has_data(core),
        is_resetting: reset::is_running(ex),
        is_finalized: replica.level() >= Level::STANDBY,
        is_replicating: core.role().has_primary() || replica.state().origin.is_some(),
        // Includes the mode, so that no switchover takes place between a server and a cluster.
        settings_digest: crate::settings::followed_digest(ex)
            .map(|it| it ^ u64::from(core.settings.mode.is_cluster())),
        addresses: addresses.collect(),
        script_flush: ex.scripts.cache.epochs().flushed,
    })
}

/// Returns what `holdfast status` and `INFO` show. A problem's text is omitted, because it can name
/// keys and users.
pub(crate) fn link(ex: &Executor) -> Option<StandbyLink> {
    let pairing = ex.core.pairing()?;
    let role = pairing.role;
    let is_copying = role.is_incomplete()
        || matches!(
            role,
            Role::Source {
                is_copied: false,
                ..
            }
        );
    let problem = problem(ex).map(|it| match it.kind {
        ProblemKind::Unreachable => "unreachable",
        ProblemKind::Tls => "tls",
        ProblemKind::Rejected => "rejected",
        ProblemKind::Gap => "gap",
        ProblemKind::Full => "full",
        ProblemKind::Apply => "apply",
        ProblemKind::Settings => "settings",
        ProblemKind::TwoSources => "two_sources",
    });
    // The link works, but neither site accepts writes.
    let is_switching = role.is_mirror() && ex.standby.peer.is_demoted;
    let problem = problem.or(is_switching.then_some("source_demoted"));
    Some(StandbyLink {
        role: role.name().into(),
        lag_ms: lag_ms(ex),
        is_copying,
        is_stopped: pairing.stopped.is_some(),
        problem: problem.map(String::from),
        other_site: pairing.terms.seeds.first().cloned(),
        is_peer_fenced: ex.standby.peer.is_fenced,
    })
}

/// Writes a paired shard's fields. Only its leader knows the link's state, and a lag of -1 is
/// unknown.
pub(crate) fn info(ex: &Executor, out: &mut String) {
    let Some((pairing, link)) = ex.core.pairing().zip(link(ex)) else {
        return;
    };
    let (role, generation) = (pairing.role, pairing.generation);
    // Writing to a `String` cannot fail.
    let _ = write!(
        out,
        "standby_role:{}\r\nstandby_generation:{generation}\r\n",
        role.name()
    );
    if !ex.core.leads() {
        return;
    }
    let lag = link
        .lag_ms
        .map_or("-1".into(), |ms| format!("{}.{:03}", ms / 1000, ms % 1000));
    let problem = link.problem.as_deref().unwrap_or("none");
    let _ = write!(
        out,
        "standby_copying:{}\r\nstandby_lag_seconds:{lag}\r\nstandby_problem:{problem}\r\n",
        u8::from(link.is_copying)
    );
}
