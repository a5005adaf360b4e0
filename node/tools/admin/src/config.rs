//! `holdfast config diff`: the settings and users that differ between nodes.

use crate::common::command_line::environment;
use crate::common::inspection::{self, printable};
use crate::common::observer::Observer;
use crate::common::screen::{Screen, counted};
use holdfast_args::Command;
use holdfast_planner::Cluster;
use holdfast_planner::cluster::Node;
use holdfast_planner::differences::differences;
use holdfast_planner::report::split_address;
use holdfast_planner::status::list;
use std::ffi::OsString;
use std::process::ExitCode;

const DETAILS: &str = "\
Compares the users, and the directives that should be equal on all nodes. Values that contain \
secrets are shown as digests.

The exit code is 1 if anything differs, or if a node could not be compared.";

/// The definition of the command line.
pub fn command() -> Command {
    let diff = holdfast_args::command("diff", "Show what differs between nodes", DETAILS);
    holdfast_args::command("config", "Compare the settings of all nodes", DETAILS)
        .subcommand_required(true)
        .subcommand(diff.args(inspection::args()))
}

/// Runs the command with the arguments that follow `config`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let parsed = holdfast_args::parse(command(), args, |matches| {
        let (_, matches) = matches.subcommand().expect("a required subcommand");
        let observer = Observer::from_matches(matches, environment)?;
        Ok((observer, inspection::seed(matches, environment)))
    });
    let cluster = match parsed {
        Ok((mut observer, seed)) => observer.observe(&[seed]),
        Err(error) => return holdfast_args::report(&error),
    };
    let (mut screen, findings) = (Screen::new(), findings(&cluster));
    if findings.is_empty() {
        let nodes = counted(cluster.reports().count() as u64, "node");
        screen.line(&format!("No differences in settings or users on {nodes}."));
        return ExitCode::SUCCESS;
    }
    findings
        .iter()
        .for_each(|line| screen.line(&printable(line)));
    ExitCode::FAILURE
}

/// Returns whether a silent node has lost both its address and its vote.
fn is_replaced(cluster: &Cluster, node: &Node) -> bool {
    let mut voters = cluster.shards_of(node.id()).flat_map(|it| it.voters());
    split_address(&node.name).is_none() && !voters.any(|it| it.id == node.id())
}

fn findings(cluster: &Cluster) -> Vec<String> {
    if cluster.nodes.is_empty() {
        return cluster
            .errors
            .keys()
            .map(|address| cluster.silence(address))
            .collect();
    }
    let mut lines = Vec::new();
    for difference in differences(cluster.nodes.values()) {
        lines.push(difference.name.to_owned());
        for (index, (value, nodes)) in difference.groups.iter().enumerate() {
            let value = value.map_or_else(|| "missing".into(), |it| format!("{it:?}"));
            let names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
            let names = if index == 0 {
                list(names)
            } else {
                names.join(", ")
            };
            lines.push(format!("  {value} on {names}"));
        }
    }
    let skipped = cluster
        .nodes
        .values()
        .filter_map(|node| match &node.report {
            None if is_replaced(cluster, node) => None,
            None => Some(cluster.silence(&node.name)),
            Some(report) if report.settings.is_empty() => {
                Some(format!("{} does not report its settings", node.name))
            }
            Some(_) => None,
        });
    let absent = cluster
        .absent()
        .into_iter()
        .map(|address| cluster.silence(address));
    lines.extend(
        skipped
            .chain(absent)
            .map(|why| format!("Not compared: {why}")),
    );
    lines
}
