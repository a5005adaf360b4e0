//! `holdfast form`: joins running nodes into one cluster.
//!
//! The steps come from the planner's [`formation`], which `holdfast local-cluster` also uses. An
//! interrupted run can be resumed by running it again.

mod options;
mod placement;

use crate::common::command_line::{environment, execute};
use crate::common::observer::{Observer, connect};
use crate::common::reconciler::{FORMATION_TIMEOUT, converge};
use crate::common::reply::{record, text};
use crate::common::screen::Screen;
use holdfast_client::{Place, Reply, Target};
use holdfast_planner::cluster::Node;
use holdfast_planner::plan::formation;
use holdfast_planner::{Cluster, Next, NodeReport};
use options::Options;
use std::ffi::OsString;
use std::process::ExitCode;

pub use options::command;

/// Runs the command with the arguments that follow `form`.
///
/// The exit code is 0 if the cluster is complete, 1 if it is not, and 2 for a usage error.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    execute("form", options::parse(args, environment), form)
}

fn form(options: Options) -> Result<(), String> {
    let (mut screen, login) = (Screen::new(), &options.login);
    let mut observer = Observer::new(login.clone());
    observer.needs_permission = false;
    let names = Vec::from_iter(options.nodes.iter().map(Place::to_string));
    let mut wait = |awaited, next: &dyn Fn(&Cluster) -> Result<Next, String>| {
        converge(&mut observer, &names, awaited, FORMATION_TIMEOUT, next)
    };
    let cluster = wait("PING", &|it| {
        formation::loaded(&names, it).map(|_| Next::Done)
    })?;
    screen.step("all nodes answer");
    let mut nodes = formation::loaded(&names, &cluster)?;
    for (node, report) in &nodes {
        check_mode(&node.name, report)?;
        check_release(login, &node.name, report)?;
    }
    nodes.sort_by_key(|(node, _)| node.peer.is_witness);
    let all = nodes.iter().map(|(node, _)| Node::clone(node));
    let (witnesses, data): (Vec<_>, Vec<_>) = all.partition(|it| it.peer.is_witness);
    let shards = shards(data.len(), options.replicas)?.into();
    for name in ["cluster-name", "tls-cluster"] {
        check_equal(login, name, &nodes)?;
    }
    for name in ["cluster-databases", "tls-replication"] {
        check_equal(login, name, &nodes[..data.len()])?;
    }
    let mut order = placement::arrange(&data, shards);
    for remark in placement::remarks(&data, &witnesses, &order, shards) {
        screen.step(&remark);
    }
    placement::spread_primaries(&data, &mut order, shards);
    let data = Vec::from_iter(order.iter().map(|&index| data[index].name.clone()));
    let witnesses = Vec::from_iter(witnesses.into_iter().map(|it| it.name));
    let shape = formation::shape(&data, &witnesses, shards);
    for stage in formation::stages(&shape, &cluster) {
        wait(stage.awaited, &|it| (stage.next)(&shape, it))?;
        screen.step(&stage.outcome);
    }
    wait("the cluster to be healthy", &|it| {
        formation::check_ready(&shape, it).map(|()| Next::Done)
    })?;
    let Place { host, port } = Place::parse(&data[0]).expect("the node has answered there");
    screen.step(&format!("ready: valkey-cli -c -h {host} -p {port}"));
    Ok(())
}

/// Fails if the node's configuration does not allow it to join a durable cluster.
fn check_mode(name: &str, report: &NodeReport) -> Result<(), String> {
    let is_other_server = ["Redis", "Valkey"]
        .iter()
        .any(|it| report.version.starts_with(it));
    match (report.me.is_durable, report.is_cluster) {
        (true, true) => Ok(()),
        (true, false) => Err(format!("start {name} with 'cluster-enabled yes'")),
        (false, _) if is_other_server => Err(format!(
            "{name} is not a Holdfast server, or CONFIG GET is not allowed"
        )),
        (false, _) => Err(format!("start {name} with 'durability quorum'")),
    }
}

/// Fails if the node's release is too old to report the state of its shard.
fn check_release(login: &Target, name: &str, report: &NodeReport) -> Result<(), String> {
    if !report.is_derived {
        return Ok(());
    }
    let info = text(&query(login, name, &["INFO", "durability"])?).unwrap_or_default();
    match info.contains("durability_voters:") && !info.contains("durability_status:") {
        true => Err(format!(
            "{name} runs an early release: upgrade it, or use its own 'holdfast form'"
        )),
        false => Ok(()),
    }
}

/// Fails unless the directive `name` has the same value on all `nodes`.
fn check_equal(login: &Target, name: &str, nodes: &[(&Node, &NodeReport)]) -> Result<(), String> {
    let mut first = None;
    for (node, _) in nodes {
        let reply = query(login, &node.name, &["CONFIG", "GET", name])?;
        let value = record(&reply).remove(name).unwrap_or_default();
        let (first, expected) = first.get_or_insert_with(|| (&node.name, value.clone()));
        if value != *expected {
            return Err(format!(
                "{name} is {value:?} on {}, but {expected:?} on {first}: start all nodes with the \
                 same value",
                node.name
            ));
        }
    }
    Ok(())
}

fn query(login: &Target, name: &str, argv: &[&str]) -> Result<Reply, String> {
    let reply = connect(login, name, FORMATION_TIMEOUT).and_then(|mut it| it.query(argv));
    reply.map_err(|error| format!("{name}: {error}"))
}

/// Returns the number of shards that `data` data nodes form.
fn shards(data: usize, replicas: u16) -> Result<u16, String> {
    let each = usize::from(replicas) + 1;
    match u16::try_from(data / each) {
        Ok(shards @ 1..) if data.is_multiple_of(each) => Ok(shards),
        _ => Err(format!(
            "{data} data nodes cannot be divided into shards of {each}: list more nodes, or set \
             --replicas"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_nodes_must_divide_evenly_into_shards() {
        assert_eq!(shards(6, 1), Ok(3));
        assert_eq!(shards(3, 2), Ok(1));
        assert_eq!(shards(1, 0), Ok(1));
        for (data, replicas) in [(0, 1), (1, 1), (5, 1), (4, 2)] {
            assert!(shards(data, replicas).is_err(), "{data} and {replicas}");
        }
    }
}
