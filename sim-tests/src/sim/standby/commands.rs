//! Carries out the steps of `holdfast_standby::plan`, as `holdfast standby` does.

use super::{STEP_TIME, Site, pause, until};
use crate::rng::Rng;
use crate::sim::resp::text;
use crate::sim::strikes;
use holdfast_standby::plan::{self, Create, Refused, Side, Step, Wait};
use holdfast_standby::{Action, Key, ProblemKind, Report, Request};
use madsim::task::spawn;
use madsim::time::sleep;
use std::time::{Duration, Instant};

/// The share of the changes during which a fault strikes their leader, in the fault phase.
const STRUCK: f64 = 0.06;

#[derive(PartialEq)]
pub enum End {
    Done,
    Interrupted,
    /// The source no longer has the log that a mirror needs.
    Gap,
}

fn has_gap(report: &Report) -> bool {
    report
        .pairing
        .as_ref()
        .is_some_and(|it| it.role.is_mirror())
        && report
            .problem
            .as_ref()
            .is_some_and(|it| it.kind == ProblemKind::Gap)
}

/// Follows `plan` for up to `orders_left` changes. A lost site is `None`.
pub async fn run(
    name: &str,
    (from, to): (Option<&Site>, &Site),
    plan: impl Fn(&[Report], &[Report]) -> Result<Step, Refused>,
    mut orders_left: usize,
) -> Result<End, String> {
    let (world, mut began) = (&to.world, Instant::now());
    let mut rng = Rng::new(world.plan.seed).derive(name, world.now_us());
    let mut waited = None;
    loop {
        sleep(Duration::from_millis(if waited.is_some() {
            60
        } else {
            10
        }))
        .await;
        let sources = match from {
            Some(from) => from.reports().await,
            None => Some(Vec::new()),
        };
        let reports = (sources, to.reports().await);
        if !world.chaos_over() {
            began = Instant::now();
        } else if began.elapsed() > STEP_TIME {
            return Err(format!("{name} does not end: {waited:?} {reports:?}"));
        }
        let (Some(sources), Some(targets)) = reports else {
            continue;
        };
        let orders = match plan(&sources, &targets) {
            Err(_) | Ok(Step::Wait(Wait::CatchUp))
                if sources.iter().chain(&targets).any(has_gap)
                    && from
                        .into_iter()
                        .chain([to])
                        .any(|it| it.world.plan.may_trim_for_standby()) =>
            {
                return Ok(End::Gap);
            }
            Err(why) => return Err(format!("{name} is refused: {why}: {sources:?} {targets:?}")),
            Ok(Step::Done) => return Ok(End::Done),
            Ok(Step::Send(orders)) => orders,
            Ok(Step::Wait(wait)) => {
                // A new deployment needs the command if a node has failed to read its upgrade stage.
                if wait == Wait::Finalization {
                    for site in from.into_iter().chain([to]) {
                        site.clients
                            .tell(site.clients.any(), &["HOLDFAST", "FINALIZE"])
                            .await;
                    }
                }
                if waited.replace(wait) != Some(wait) {
                    world.note(format_args!("{name} waits: {wait}"));
                }
                continue;
            }
        };
        waited = None;
        for order in orders {
            if orders_left == 0 {
                world.record.count("interrupted_commands", 1);
                return Ok(End::Interrupted);
            }
            orders_left -= 1;
            let (site, reports) = match order.side {
                Side::From => (from.expect("a site with reports"), &sources),
                Side::To => (to, &targets),
            };
            let shard = reports.iter().position(|it| it.shard == order.shard);
            let leader = site.leader(shard.expect("a reported shard"));
            if !world.chaos_over() && rng.chance(STRUCK) {
                spawn(strike_soon(site, leader, Rng::new(rng.u64())));
            }
            let reply = site
                .call(leader, Request::Change(Box::new(order.change.clone())))
                .await;
            let (change, reply) = (order.change, reply.as_ref().map(text));
            site.world
                .note(format_args!("{name} at n{leader}: {reply:?} to {change:?}"));
            match (change.action, reply.as_deref()) {
                (Action::Promote { .. }, Some("OK")) => world.record.count("promotions", 1),
                (Action::Refuse, Some("OK")) => world.record.count("cancellations", 1),
                _ => {}
            }
        }
    }
}

/// Strikes a node within the time that a change takes.
pub fn strike_soon(site: &Site, node: usize, mut rng: Rng) -> impl Future<Output = ()> + use<> {
    let world = site.world.clone();
    async move {
        pause(&mut rng, 12).await;
        strikes::strike(world, node, "a standby change", rng).await;
    }
}

/// Ends any switchover, and returns the source and the standby.
async fn settle([a, b]: [&Site; 2]) -> Result<[&Site; 2], String> {
    let reports = until("the generation", async || a.reports().await).await?;
    let generation = reports[0].pairing.as_ref().map_or(0, |it| it.generation);
    run(
        "cancel",
        (Some(a), b),
        |a, b| plan::revoke(a, b, generation),
        usize::MAX,
    )
    .await?;
    Ok(if a.is_source().await? { [a, b] } else { [b, a] })
}

/// Makes `to` the standby of `from`. The first attempt may be interrupted.
pub async fn create(
    [from, to]: [&Site; 2],
    mut replace: bool,
    rng: &mut Rng,
) -> Result<(), String> {
    let mut orders = rng.index(8);
    loop {
        let options = Create {
            nonce: rng.u64().max(1),
            key: Key {
                id: rng.u64(),
                secret: [rng.range(1, 255) as u8; 32],
            },
            from_seeds: from.seeds(),
            to_seeds: to.seeds(),
            is_from_tls: false,
            is_to_tls: false,
            replace,
        };
        match run(
            "create",
            (Some(from), to),
            |a, b| plan::create(a, b, &options),
            orders,
        )
        .await?
        {
            End::Done => break,
            End::Interrupted => orders = usize::MAX,
            End::Gap => replace = true,
        }
    }
    to.world.record.count("copies_after_gaps", replace.into());
    Ok(())
}

/// Completes a switchover, and returns the new source and its standby.
pub async fn switch<'a>(sites: [&'a Site; 2], rng: &mut Rng) -> Result<[&'a Site; 2], String> {
    loop {
        let [from, to] = settle(sites).await?;
        if run("switchover", (Some(from), to), plan::switchover, usize::MAX).await? == End::Done {
            return Ok([to, from]);
        }
        create(settle(sites).await?, true, rng).await?;
    }
}

/// Runs two competing operators until the fault phase ends.
pub async fn compete(sites: [&Site; 2], rng: &mut Rng) -> Result<(), String> {
    loop {
        let [first, second] =
            [rng.u64(), rng.u64()].map(|it| switch_at_random(sites, Rng::new(it)));
        let (first, second) = tokio::join!(biased; first, second);
        if ![first?, second?].contains(&End::Gap) {
            return Ok(());
        }
        create(settle(sites).await?, true, rng).await?;
    }
}

/// Starts switchovers in both directions and abandons many. One towards the source cancels an
/// undecided one.
async fn switch_at_random([a, b]: [&Site; 2], mut rng: Rng) -> Result<End, String> {
    while !a.world.chaos_over() {
        let sites = *rng.pick(&[(Some(a), b), (Some(b), a)]);
        let orders = 1 + rng.index(5 * a.world.plan.shards);
        match run("switchover", sites, plan::switchover, orders).await? {
            End::Done => pause(&mut rng, 3_000).await,
            End::Interrupted => pause(&mut rng, 600).await,
            End::Gap => return Ok(End::Gap),
        }
    }
    Ok(End::Done)
}
