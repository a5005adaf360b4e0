//! The commands that change a cluster through the planner: `apply`, `shard`, `node`, `rebalance` and
//! `restart`.
//!
//! Each is a [`Task`], which only determines the desired shape. `once` plans, confirms and executes
//! it, and `watch` does that continuously for a file. `drain` prepares a change of that file.

mod drain;
mod once;
mod options;
mod proposal;
mod resync;
mod task;
mod watch;

use crate::common::command_line::{environment, execute};
use holdfast_args::Command;
use holdfast_planner::{edit, redundancy};
use options::{Options, Request};
use std::ffi::OsString;
use std::process::ExitCode;
use task::Task;

pub use options::{apply_command, node_command, rebalance_command, restart_command, shard_command};

/// Runs one of this module's commands with the arguments that follow its name.
///
/// The exit code is 0 if the task is complete, 1 if it is not, and 2 for a usage error.
pub fn run(command: Command, args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let name = command.get_name().to_owned();
    let parsed = options::parse(command, args, environment);
    execute(&name, parsed, |(request, options)| match request {
        Request::Change(task) => once::run(&task, options),
        Request::Watch(path) => watch::run(&path, options),
        Request::Drain { new, old } => drain::run(&new, &old, options),
        Request::Resync(name) => resync::run(&name, options),
        Request::OkToStop(names) => ok_to_stop(&names, options),
    })
}

fn ok_to_stop(names: &[String], mut options: Options) -> Result<(), String> {
    let seeds = task::seeds(options.seed.as_deref(), names, &[]);
    let cluster = options.observer.observe(&seeds);
    task::check_subjects(&cluster, &seeds[0], names)?;
    if let Some(operation) = cluster.running_operation() {
        return Err(format!("'holdfast {}' is running", operation.task));
    }
    let nodes = names.iter().map(|name| edit::known(&cluster, name));
    redundancy::ok_to_stop(&cluster, &nodes.collect::<Result<Vec<_>, _>>()?)?;
    println!("No shard stops without {}.", names.join(" and "));
    Ok(())
}
