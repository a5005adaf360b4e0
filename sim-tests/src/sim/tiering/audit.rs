//! Checks that a quiet data node can read all its values, and keeps no segment without a reason.

use super::directory;
use crate::disk::SimDisk;
use crate::sim::steps;
use crate::sim::world::World;
use holdfast_executor::executor::Executor;
use holdfast_store::attachment_of;
use madsim::time::sleep;
use std::time::Duration;

/// An abandoned download holds its segments until it times out.
const LIMIT_US: u64 = 90_000_000;
const POLL: Duration = Duration::from_millis(200);

/// Waits until each running data node has passed the audit.
pub async fn until_clean(world: &World) -> Result<(), String> {
    let deadline = world.now_us() + LIMIT_US;
    for machine in world.plan.data_machines().filter(|it| world.is_up(*it)) {
        let on = world.machine(machine);
        let disk = on.disk.clone();
        let look = move |executor: &mut Executor| audit(executor, &disk);
        while let Some(Err(what)) = on.look(look.clone()).await {
            if world.now_us() > deadline {
                return Err(format!("n{machine}: {what}"));
            }
            sleep(POLL).await;
        }
    }
    Ok(())
}

fn audit(executor: &Executor, disk: &SimDisk) -> Result<(), String> {
    let Some(dir) = directory(executor) else {
        return Ok(());
    };
    let engine = &executor.core.engine;
    engine.audit_tier()?;
    engine.try_digest().map_err(|it| it.to_string())?;
    if executor.tier_stats().damaged_values > 0 || !dir.damaged().is_empty() {
        return Err("a damaged segment is still in use".into());
    }
    let files = engine.segments().filter_map(|it| attachment_of(&it.handle));
    let needed: u64 = files.map(|it| it.meta().len).sum();
    let held = dir.disk_bytes() - dir.snapshot_only_bytes();
    if held != needed {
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
