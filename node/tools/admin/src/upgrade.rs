//! `holdfast upgrade finalize`: ends the period in which an upgrade can be rolled back.

use crate::common::command_line::execute;
use crate::common::driver::confirm;
use crate::common::inspection;
use crate::common::observer::{Observer, connect};
use crate::common::reconciler::REPLY_TIMEOUT;
use crate::common::screen::{Screen, counted};
use holdfast_args::{ArgMatches, Command, flag};
use holdfast_planner::cluster::Node;
use holdfast_planner::{Cluster, NodeReport};
use std::ffi::OsString;
use std::process::ExitCode;

const DETAILS: &str = "\
After an upgrade, durable nodes keep using the formats of the previous release, so that it can be \
put back. This command makes them use the current formats. It cannot be undone. All nodes must be \
running and upgraded. If the command is interrupted, run it again.";

/// How often a node is asked to wait for the conversion of users and settings.
const ATTEMPTS_MAX: usize = 3;

/// The definition of the command line.
pub fn command() -> Command {
    let finalize = holdfast_args::command("finalize", "End the rollback period", DETAILS);
    let yes = flag("yes", "Do not ask for confirmation").short('y');
    holdfast_args::command("upgrade", "Finalize an upgrade", DETAILS)
        .subcommand_required(true)
        .subcommand(finalize.arg(yes).args(inspection::args()))
}

/// Runs the command with the arguments that follow `upgrade`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    execute("upgrade", inspection::parse(command(), args), finalize)
}

fn finalize((mut observer, seed, matches): (Observer, String, ArgMatches)) -> Result<(), String> {
    let cluster = observer.observe(std::slice::from_ref(&seed));
    cluster.find(&seed).ok_or_else(|| cluster.silence(&seed))?;
    let pending = pending(&cluster)?;
    if !pending.is_empty() && !matches.get_flag("yes") {
        println!("This finalizes the upgrade, which can then no longer be rolled back.");
        confirm(&mut Screen::new())?;
    }
    // An earlier run may have ended before users and settings were converted.
    let merges = |it: &NodeReport| {
        it.is_finalized == Some(true) && it.settings_role.as_ref().is_some_and(|it| it.is_merged())
    };
    let merging = cluster.running().filter(|it| it.reports(merges));
    for node in pending.iter().copied().chain(merging) {
        for attempt in 1.. {
            let connection = connect(observer.login(), &node.name, REPLY_TIMEOUT);
            let reply = connection.and_then(|mut it| it.query(&["HOLDFAST", "FINALIZE"]));
            match reply.map_err(|error| format!("{}: {error}", node.name)) {
                Ok(_) => break,
                Err(error) if error.contains("TRYAGAIN") && attempt < ATTEMPTS_MAX => {}
                Err(error) => return Err(error),
            }
        }
    }
    match pending.len() as u64 {
        0 => println!("No upgrade is waiting to be finalized."),
        count => println!("Finalized the upgrade on {}.", counted(count, "node")),
    }
    Ok(())
}

/// Returns the nodes that are not finalized, if all durable nodes can be. The error has a line for
/// each node that prevents it.
fn pending(cluster: &Cluster) -> Result<Vec<&Node>, String> {
    let (mut pending, mut obstacles) = (Vec::new(), Vec::new());
    let durable = cluster.nodes.values().filter(|it| it.peer.is_durable);
    let levels = durable.filter_map(|it| Some(it.report.as_ref()?.format_level));
    let level = levels.max().unwrap_or(0);
    for node in cluster.nodes.values() {
        match node.report.as_ref().map(|it| it.has_finalized(level)) {
            None if cluster.is_server() && cluster.shards_of(node.id()).next().is_none() => {}
            None => {
                let silence = cluster.silence(&node.name);
                obstacles.push(format!("{silence}. Start or remove it first"));
            }
            Some(None) if node.peer.is_durable => {
                let name = &node.name;
                obstacles.push(format!("{name} runs an earlier release. Upgrade it first"));
            }
            Some(Some(false)) => pending.push(node),
            Some(None | Some(true)) => {}
        }
    }
    match obstacles.is_empty() {
        true => Ok(pending),
        false => Err(obstacles.join("\n")),
    }
}
