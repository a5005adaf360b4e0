//! Checks that a quiet data node can read all its values, and keeps no segment without a reason.

use super::directory;
use crate::disk::SimDisk;
use crate::plan::Subject;
use crate::sim::steps;
use crate::sim::world::World;
use holdfast_executor::executor::Executor;
use holdfast_feed::PIN_MS;
use holdfast_store::attachment_of;
use madsim::time::sleep;
use std::time::Duration;

const LIMIT_US: u64 = 30_000_000;
const POLL: Duration = Duration::from_millis(200);

/// Waits until each running data node has passed the audit.
pub async fn until_clean(world: &World) -> Result<(), String> {
    // A standby that crashes during its copy leaves the source's snapshot pinned.
    let pin_us = u64::from(world.plan.subject == Subject::Standby) * PIN_MS * 1000;
    let deadline = world.now_us() + LIMIT_US + pin_us;
    for machine in world.plan.data_machines().filter(|it| world.is_up(*it)) {
        let on = world.machine(machine);
        let (disk, has_readers) = (on.disk.clone(), world.plan.reads_log());
        let look = move |executor: &mut Executor| audit(executor, &disk, has_readers);
        while let Some(Err(what)) = on.look(look.clone()).await {
            if world.now_us() > deadline {
                return Err(format!("n{machine}: {what}"));
            }
            sleep(POLL).await;
        }
    }
    Ok(())
}

fn audit(executor: &Executor, disk: &SimDisk, has_readers: bool) -> Result<(), String> {
    let Some(dir) = directory(executor) else {
        return Ok(());
    };
    let engine = &executor.core.engine;
    engine.audit_tier()?;
    engine.try_digest().map_err(|it| it.to_string())?;
    let files = || engine.segments().filter_map(|it| attachment_of(&it.handle));
    if executor.tier_stats().damaged_values > 0 || files().any(|it| it.is_damaged()) {
        return Err("a damaged segment is still in use".into());
    }
    let needed: u64 = files().map(|it| it.meta().len).sum();
    let held = dir.disk_bytes() - dir.snapshot_only_bytes();
    // A download that a reader of the log has abandoned holds its segments for minutes.
    if held < needed || (held > needed && !has_readers) {
        return Err(format!(
            "it holds {held} bytes of segments, but its keys use {needed}"
        ));
    }
    let id_of = |name: &str| u128::from_str_radix(name.strip_suffix(".segment")?, 16).ok();
    let mut leaked = disk.core().list(dir.dir()).unwrap_or_default();
    leaked.retain(|name| id_of(name).is_some_and(|id| dir.get(id).is_none()));
    // A file that the disk has failed to remove stays until the next start.
    let failures = steps::reached()
        .into_iter()
        .find(|it| it.0 == "failed_removals");
    match leaked.len() as u64 > failures.map_or(0, |it| it.1) {
        true => Err(format!("nothing refers to {leaked:?}")),
        false => Ok(()),
    }
}
