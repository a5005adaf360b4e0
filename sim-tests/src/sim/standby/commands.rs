//! Carries out the steps of `holdfast_standby::plan`, as `holdfast standby` does.

use super::{STEP_TIME, Site, pause};
use crate::rng::Rng;
use crate::sim::resp::text;
use crate::sim::strikes;
use holdfast_standby::plan::{self, Create, Refused, Side, Step};
use holdfast_standby::{Action, Key, Report, Request};
use madsim::task::spawn;
use madsim::time::sleep;
use std::time::{Duration, Instant};

/// The share of the changes during which a fault strikes their leader, in the fault phase.
const STRUCK: f64 = 0.06;

/// Follows `plan` for up to `orders_left` changes. Returns whether it has ended. A lost site is
/// `None`.
pub async fn run(
    name: &str,
    (from, to): (Option<&Site>, &Site),
    plan: impl Fn(&[Report], &[Report]) -> Result<Step, Refused>,
    mut orders_left: usize,
) -> Result<bool, String> {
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
            Err(why) => return Err(format!("{name} is refused: {why}: {sources:?} {targets:?}")),
            Ok(Step::Done) => return Ok(true),
            Ok(Step::Send(orders)) => orders,
            Ok(Step::Wait(wait)) => {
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
                return Ok(false);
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

/// Follows `plan` to its end.
pub async fn complete(
    name: &str,
    [from, to]: [&Site; 2],
    plan: impl Fn(&[Report], &[Report]) -> Result<Step, Refused>,
) -> Result<(), String> {
    run(name, (Some(from), to), plan, usize::MAX)
        .await
        .map(drop)
}

/// Makes `to` the standby of `from`. The first attempt may be interrupted.
pub async fn create([from, to]: [&Site; 2], rng: &mut Rng) -> Result<(), String> {
    for orders in [rng.index(8), usize::MAX] {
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
            replace: false,
        };
        run(
            "create",
            (Some(from), to),
            |a, b| plan::create(a, b, &options),
            orders,
        )
        .await?;
    }
    Ok(())
}

/// Starts switchovers in both directions and abandons many, until the fault phase ends. One towards
/// the source cancels an undecided one.
pub async fn switch_at_random([a, b]: [&Site; 2], mut rng: Rng) -> Result<(), String> {
    while !a.world.chaos_over() {
        let sites = *rng.pick(&[(Some(a), b), (Some(b), a)]);
        let orders = 1 + rng.index(5 * a.world.plan.shards);
        let has_ended = run("switchover", sites, plan::switchover, orders).await?;
        pause(&mut rng, if has_ended { 3_000 } else { 600 }).await;
    }
    Ok(())
}
