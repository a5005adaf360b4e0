//! `holdfast upgrade finalize`: ends the period in which an upgrade can be rolled back.

use crate::common::command_line::environment;
use crate::common::inspection;
use crate::common::observer::Observer;
use crate::common::screen::counted;
use holdfast_args::Command;
use holdfast_client::Address;
use holdfast_planner::Cluster;
use holdfast_planner::cluster::Node;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(15);

const DETAILS: &str = "\
After an upgrade, durable nodes keep using the formats of the previous release, so that it can be \
put back. This command makes them use the current formats. It cannot be undone. All nodes must be \
running and upgraded. If the command is interrupted, run it again.";

/// The definition of the command line.
pub fn command() -> Command {
    let finalize = holdfast_args::command("finalize", "End the rollback period", DETAILS);
    holdfast_args::command("upgrade", "Finalize an upgrade", DETAILS)
        .subcommand_required(true)
        .subcommand(finalize.args(inspection::args()))
}

/// Runs the command with the arguments that follow `upgrade`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let parsed = holdfast_args::parse(command(), args, |matches| {
        let (_, matches) = matches.subcommand().expect("a required subcommand");
        let observer = Observer::from_matches(matches, environment)?;
        Ok((observer, inspection::seed(matches, environment)))
    });
    match parsed {
        Ok((observer, seed)) => holdfast_args::finish("upgrade", finalize(observer, seed)),
        Err(error) => holdfast_args::report(&error),
    }
}

fn finalize(mut observer: Observer, seed: String) -> Result<(), String> {
    let cluster = observer.observe(std::slice::from_ref(&seed));
    cluster.find(&seed).ok_or_else(|| cluster.silence(&seed))?;
    let pending = pending(&cluster)?;
    for node in &pending {
        let failed = |error| format!("{}: {error}", node.name);
        let target = observer.login().at(Address::parse(&node.name)?);
        let connection = target.connect_within(TIMEOUT);
        let mut connection = connection.map_err(|error| failed(error.to_string()))?;
        let reply = connection.query(&["HOLDFAST", "FINALIZE"]);
        reply.map_err(|error| failed(error.to_string()))?;
    }
    match pending.len() as u64 {
        0 => println!("No upgrade is waiting to be finalized."),
        count => println!("Finalized the upgrade on {}.", counted(count, "node")),
    }
    Ok(())
}

/// Returns the nodes that are not finalized, if all durable nodes can be.
fn pending(cluster: &Cluster) -> Result<Vec<&Node>, String> {
    let mut pending = Vec::new();
    for node in cluster.nodes.values() {
        match node.report.as_ref().map(|it| it.is_finalized) {
            None if cluster.is_server() && cluster.shards_of(node.id()).next().is_none() => {}
            None => {
                let silence = cluster.silence(&node.name);
                return Err(format!("{silence}. Start or remove it first"));
            }
            Some(None) if node.peer.is_durable => {
                let name = &node.name;
                return Err(format!("{name} runs an earlier release. Upgrade it first"));
            }
            Some(Some(false)) => pending.push(node),
            Some(None | Some(true)) => {}
        }
    }
    Ok(pending)
}
