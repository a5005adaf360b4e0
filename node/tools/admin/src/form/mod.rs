//! `holdfast form`: joins running nodes into one cluster.
//!
//! The implementation is in [`formation`], which `holdfast local-cluster` also uses.

mod options;
mod placement;

use crate::common::command_line::environment;
use crate::common::formation::{self, Failure, Node, Part, Watch};
use crate::common::peer::Peer;
use holdfast_planner::{cluster, report};
use options::Options;
use std::ffi::OsString;
use std::net::ToSocketAddrs;
use std::process::ExitCode;
use std::time::Instant;

pub use options::command;

/// Runs the command with the arguments that follow `form`.
///
/// The exit code is 0 if the cluster is complete, 1 if it is not, and 2 for a usage error.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let options = match options::parse(args, environment) {
        Ok(options) => options,
        Err(error) => return holdfast_args::report(&error),
    };
    holdfast_args::finish("form", form(options))
}

/// Prints each step with the elapsed time.
struct Terminal(Instant);

impl Watch for Terminal {
    fn check(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    fn step(&mut self, text: &str) {
        println!("{:7.1} s  {text}", self.0.elapsed().as_secs_f64());
    }
}

fn form(options: Options) -> Result<(), Failure> {
    let mut watch = Terminal(Instant::now());
    // The role is a placeholder until the node has been queried.
    let unknown = |server| Node {
        peer: Peer::new(server),
        part: Part::Witness,
    };
    let mut nodes: Vec<Node> = options.nodes.into_iter().map(unknown).collect();
    formation::await_all(&mut nodes, &mut watch)?;
    let (mut data, mut witnesses) = (Vec::new(), Vec::new());
    for mut node in nodes {
        match is_witness(&mut node.peer).map_err(Failure::Said)? {
            true => witnesses.push(node),
            false => data.push(node),
        }
    }
    let shards = shards(data.len(), options.replicas).map_err(Failure::Said)?;
    for name in ["cluster-name", "tls-cluster"] {
        check_equal(name, data.iter_mut().chain(&mut witnesses)).map_err(Failure::Said)?;
    }
    for name in ["cluster-databases", "tls-replication"] {
        check_equal(name, data.iter_mut()).map_err(Failure::Said)?;
    }
    let located = locate(&mut data, false).map_err(Failure::Said)?;
    let located_witnesses = locate(&mut witnesses, true).map_err(Failure::Said)?;
    let order = placement::arrange(&located, shards.into());
    for remark in placement::remarks(&located, &located_witnesses, &order, shards.into()) {
        watch.step(&remark);
    }
    for (index, &given) in order.iter().enumerate() {
        let shard = (index % usize::from(shards)) as u16;
        data[given].part = match index < usize::from(shards) {
            true => Part::Primary { shard },
            false => Part::Replica { shard },
        };
    }
    let first = data[0].peer.place.clone();
    data.extend(witnesses);
    formation::form(&mut data, shards, &mut watch)?;
    formation::await_state(&mut data, &mut watch)?;
    let (host, port) = (&first.host, first.port);
    watch.step(&format!("ready: valkey-cli -c -h {host} -p {port}"));
    Ok(())
}

/// Returns whether the node is a witness. Fails if its configuration does not allow it to join a
/// durable cluster.
fn is_witness(peer: &mut Peer) -> Result<bool, String> {
    let mut get = |name: &str| {
        let value = peer.directive(name);
        value.map_err(|error| format!("{}: {error}", peer.place))
    };
    let (durability, cluster) = (get("durability")?, get("cluster-enabled")?);
    let witness = get("witness")?.as_deref() == Some("yes");
    let place = &peer.place;
    match (durability.as_deref(), cluster.as_deref()) {
        (Some("quorum"), Some("yes")) => Ok(witness),
        (Some("quorum"), _) => Err(format!("start {place} with 'cluster-enabled yes'")),
        (Some(_), _) => Err(format!("start {place} with 'durability quorum'")),
        (None, _) => Err(format!(
            "{place} is not a Holdfast server, or CONFIG GET is not allowed"
        )),
    }
}

fn directive(peer: &mut Peer, name: &str) -> Result<String, String> {
    let value = peer.directive(name).map(Option::unwrap_or_default);
    value.map_err(|error| format!("{}: {error}", peer.place))
}

/// Fails unless the directive `name` has the same value on all `nodes`.
fn check_equal<'a>(name: &str, nodes: impl Iterator<Item = &'a mut Node>) -> Result<(), String> {
    let mut first = None;
    for Node { peer, .. } in nodes {
        let value = directive(peer, name)?;
        let (place, expected) = first.get_or_insert_with(|| (peer.place.clone(), value.clone()));
        if value != *expected {
            return Err(format!(
                "{name} is {value:?} on {}, but {expected:?} on {place}: start all nodes with the \
                 same value",
                peer.place
            ));
        }
    }
    Ok(())
}

/// Returns the zone, host and current shard of each node.
fn locate(nodes: &mut [Node], is_witness: bool) -> Result<Vec<cluster::Node>, String> {
    let locate = |Node { peer, .. }: &mut Node| {
        let name = peer.place.to_string();
        let address = name.to_socket_addrs().ok().and_then(|mut all| all.next());
        let info = peer.info(&["INFO", "durability"]);
        let info = info.map_err(|error| format!("{name}: {error}"))?;
        let peer = report::Peer {
            shard: info.get("durability_shard").unwrap_or(&name).into(),
            ip: address.map(|it| it.ip().to_string()).unwrap_or_default(),
            zone: directive(peer, "availability-zone")?,
            is_witness,
            ..report::Peer::default()
        };
        Ok(cluster::Node {
            name,
            peer,
            report: None,
        })
    };
    nodes.iter_mut().map(locate).collect()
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
