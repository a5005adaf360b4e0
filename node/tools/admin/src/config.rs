//! `holdfast config diff`: the settings and users that differ between nodes.

use crate::common::inspection::{self, printable};
use crate::common::screen::{Screen, counted};
use holdfast_args::Command;
use holdfast_planner::Cluster;
use holdfast_planner::differences::differences;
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
    let cluster = match inspection::parse(command(), args) {
        Ok((mut observer, seed, _)) => observer.observe(&[seed]),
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

fn findings(cluster: &Cluster) -> Vec<String> {
    if cluster.nodes.is_empty() {
        return Vec::from_iter(cluster.errors.keys().map(|it| cluster.silence(it)));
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
    let mut skipped = Vec::new();
    for node in cluster.nodes.values() {
        match &node.report {
            // A node that has lost both its address and its vote has been replaced.
            None if !node.has_address() && !cluster.votes(node.id()) => {}
            None => skipped.push(cluster.silence(&node.name)),
            Some(report) if report.settings.is_empty() => {
                skipped.push(format!("{} does not report its settings", node.name));
            }
            Some(_) => {}
        }
    }
    skipped.extend(cluster.absent().iter().map(|it| cluster.silence(it)));
    lines.extend(skipped.iter().map(|why| format!("Not compared: {why}")));
    lines
}
