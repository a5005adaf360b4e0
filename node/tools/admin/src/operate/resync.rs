//! `holdfast node resync`: replaces a node's data with that of another member of its shard.

use super::options::Options;
use super::task;
use crate::common::driver::confirm;
use crate::common::observer::connect;
use crate::common::screen::Screen;
use holdfast_planner::edit;
use std::slice::from_ref;
use std::time::Duration;

/// The node replies when it has loaded the data, and limits each step itself.
const REPLY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

pub fn run(name: &String, mut options: Options) -> Result<(), String> {
    let seeds = task::seeds(options.seed.as_deref(), from_ref(name), &[]);
    let cluster = options.observer.observe(&seeds);
    task::check_subjects(&cluster, &seeds[0], from_ref(name))?;
    let id = edit::known(&cluster, name)?.id();
    let name = cluster.name(id);
    let mut shards = cluster.shards_of(id);
    let shard = shards.find(|it| it.is_durable && it.data_members().any(|it| it.id == id));
    let shard = shard.ok_or_else(|| format!("{name} is not a data node of a durable shard"))?;
    let mut reports = shard.data_members().filter_map(|it| cluster.report(&it.id));
    if reports.any(|it| it.comparison.is_empty()) {
        return Err("a data node of the shard runs an earlier release. Upgrade it first".into());
    }
    let differs = |id: &str| cluster.report(id).map(|it| it.differing_keys > 0);
    if shard.primary.as_deref() == Some(id)
        && differs(id) == Some(true)
        && let Some(alike) = shard
            .data_members()
            .find(|it| differs(&it.id) == Some(false))
    {
        let alike = cluster.name(&alike.id);
        return Err(format!(
            "{alike} could take over, and is not known to differ from {name}. Stop it until this \
             repair has ended"
        ));
    }
    let source = match shard.primary.as_deref() {
        None => return Err(format!("the shard of {name} has no primary")),
        Some(primary) if primary == id => "a replica, which becomes the primary",
        Some(primary) => cluster.name(primary),
    };
    println!("This discards the data of {name}, and copies that of {source}.");
    if !options.yes {
        confirm(&mut Screen::new())?;
    }
    let connection = connect(options.observer.login(), name, REPLY_TIMEOUT);
    let reply = connection.and_then(|mut it| it.query(&["HOLDFAST", "RESYNC"]));
    reply.map_err(|error| {
        format!("the resync of {name} did not finish, and may be repeated: {error}")
    })?;
    println!("{name} has the primary's data.");
    Ok(())
}
