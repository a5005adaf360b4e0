//! `holdfast make-cluster`: guides the conversion of a durable server into the first shard of a
//! cluster.
//!
//! Each node converts itself when it restarts with `cluster-enabled yes`, which allows a rolling
//! restart. This command therefore changes nothing. It lists what clients will lose in cluster mode
//! and tells the operator which node to restart next, verifying each restarted node before naming
//! the next.

use crate::common::command_line::{NODE, environment, execute, timeout_arg};
use crate::common::peer::{Peer, PeerError, Server, or_empty};
use crate::common::reply::{items, text, value, words};
use crate::common::screen::{Screen, counted};
use crate::common::waits::Stall;
use holdfast_args::{Command, flag};
use holdfast_client::{Info, NodeLine, Place};
use holdfast_executor::config::durable_nodes;
use holdfast_ids::SLOTS;
use std::ffi::OsString;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

const DETAILS: &str = "\
Clients can use the server meanwhile. Lists what clients of a cluster will not find, then names the \
node to restart next, until all are nodes of the cluster. Run the same command again to resume after \
an interruption.";

const POLL: Duration = Duration::from_millis(500);

/// Default timeout for one step, which includes the operator restarting a node.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);

/// Timeout for the initial reachability check. No node may be restarted while another is down.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Options {
    node: Server,
    dry_run: bool,
    timeout: Duration,
}

/// The definition of the command line.
pub fn command() -> Command {
    holdfast_args::command(
        "make-cluster",
        "Make a durable server the first shard of a cluster",
        DETAILS,
    )
    .override_usage("holdfast make-cluster --node <HOST:PORT> [OPTIONS]")
    .args(NODE.only_args("Any node of the durable server"))
    .args([
        flag("dry-run", "Only list what will be unavailable to clients"),
        timeout_arg("Fail if a step takes longer than this", STEP_TIMEOUT),
    ])
}

/// Runs the command with the arguments that follow `make-cluster`. The exit code is 2 for a usage
/// error.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let options = holdfast_args::parse(command(), args, |matches| {
        Ok(Options {
            node: NODE.only_server(matches, environment)?,
            dry_run: matches.get_flag("dry-run"),
            timeout: holdfast_args::value(matches, "timeout").unwrap_or(STEP_TIMEOUT),
        })
    });
    execute("make-cluster", options, |it| guide_conversion(&it))
}

/// A node's state, parsed from its `INFO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Node {
    is_clustered: bool,
    leads: bool,
    /// Whether the node, as leader, reports all voters as reachable.
    is_complete: bool,
}

impl Node {
    fn read(info: &Info) -> Node {
        let number = |name| info.number(name);
        let voters = number("durability_voters");
        Node {
            is_clustered: number("cluster_enabled") == Some(1),
            leads: info.get("durability_office") == Some("leader"),
            is_complete: voters.is_some() && number("durability_voters_reachable") == voters,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Wait for the most recently restarted node.
    Wait,
    Restart(usize),
    Done,
}

/// Decides the next step. A `None` entry is a node that is not responding.
fn next(nodes: &[Option<Node>]) -> Step {
    let leader = nodes.iter().flatten().find(|node| node.leads);
    if nodes.contains(&None) || !leader.is_some_and(|node| node.is_complete) {
        return Step::Wait;
    }
    // Restart the primary last, so that clients fail over only once.
    let left = (0..)
        .zip(nodes.iter().flatten())
        .filter(|it| !it.1.is_clustered);
    let first = left.min_by_key(|(_, node)| node.leads);
    first.map_or(Step::Done, |(at, _)| Step::Restart(at))
}

fn guide_conversion(options: &Options) -> Result<(), String> {
    let mut first = Peer::new(options.node.clone());
    let failed = |error: PeerError| format!("{}: {error}", options.node.place);
    let info = first.info(&["INFO"]).map_err(failed)?;
    if info.get("durability_mode") != Some("quorum") {
        return Err(format!(
            "{} is not durable. See 'holdfast make-durable --help'",
            options.node.place
        ));
    }
    let places = places(&mut first, &options.node.place).map_err(failed)?;
    let mut peers: Vec<Peer> = (places.into_iter())
        .map(|place| Peer::new(Server::at(place, &options.node.target)))
        .collect();
    reach_all(&mut peers, REACH_TIMEOUT.min(options.timeout))?;
    // A witness does not know the pairing.
    for peer in &mut peers {
        let info = (peer.info(&["INFO"])).map_err(|error| format!("{}: {error}", peer.place))?;
        if info.get("standby_role").is_some() && !Node::read(&info).is_clustered {
            return Err(
                "This server is or has a standby. Run 'holdfast standby remove' first".into(),
            );
        }
    }
    let mut screen = Screen::new();
    if !Node::read(&info).is_clustered {
        for text in cluster_mode_warnings(&mut first).map_err(failed)? {
            screen.line(&text);
        }
    }
    if options.dry_run {
        return Ok(());
    }
    let mut expected = Expected::default();
    let (mut announced, mut stall) = (Step::Wait, Stall::new());
    loop {
        let answers: Vec<Result<Info, PeerError>> = (peers.iter_mut())
            .map(|peer| peer.call(&["PING"]).and_then(|_| peer.info(&["INFO"])))
            .collect();
        let answered = || answers.iter().map(|answer| answer.as_ref().ok());
        answered().flatten().for_each(|info| expected.learn(info));
        for (peer, info) in peers.iter_mut().zip(answered()) {
            info.map_or(Ok(()), |info| expected.check(peer, info))?;
        }
        let nodes: Vec<Option<Node>> = answered().map(|info| info.map(Node::read)).collect();
        let step = next(&nodes);
        let awaited = match step {
            Step::Wait => {
                let mut all = peers.iter().zip(&answers);
                let away = all.find_map(|(peer, it)| Some((&peer.place, it.as_ref().err()?)));
                away.map_or("all nodes to have the data".to_owned(), |(place, why)| {
                    format!("{place} ({why})")
                })
            }
            Step::Restart(at) => {
                format!("{} to restart with 'cluster-enabled yes'", peers[at].place)
            }
            Step::Done => match own_slots(&mut peers).and_then(|()| serve_slots(&mut peers)) {
                Ok(()) => {
                    screen.line("All nodes are in a cluster of one shard, which others can join.");
                    let leaders = answered().flatten().filter(|info| Node::read(info).leads);
                    let keys = leaders.flat_map(|info| info.keyspace().into_values()).sum();
                    screen.line(&format!("It has {}.", counted(keys, "key")));
                    return Ok(());
                }
                Err(why) => format!("the cluster to serve all slots ({why})"),
            },
        };
        match step {
            Step::Restart(at) if announced != step => {
                if announced == Step::Wait {
                    screen.line(
                        "Add 'cluster-enabled yes' to the configuration of each node, and remove \
                         'sentinel-port'.",
                    );
                    screen.line(
                        "Unless all clients support clusters, also add 'cluster-pass-on yes'. \
                         Without it, a converted node that is not the primary replies with MOVED.",
                    );
                }
                announced = step;
                screen.line(&format!("Restart {} now.", peers[at].place));
            }
            Step::Restart(_) => {}
            Step::Wait | Step::Done => screen.progress(&format!("Waiting for {awaited}")),
        }
        // Restart the timeout only when the user is asked to restart a different node. Watching
        // `step` instead would let a node that crashes repeatedly restart the timeout forever.
        if stall.observe(announced, Instant::now()) > options.timeout {
            return Err(format!(
                "gave up after {} s of waiting for {awaited}. Run the same command to resume",
                options.timeout.as_secs()
            ));
        }
        sleep(POLL);
    }
}

/// Waits until all nodes respond.
///
/// # Errors
/// Fails if a node does not respond within `timeout`.
fn reach_all(peers: &mut [Peer], timeout: Duration) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    for peer in peers {
        while let Err(error) = peer.info(&["INFO", "server"]) {
            if Instant::now() > deadline {
                return Err(format!(
                    "{}: {error}. All nodes must be up before one is restarted",
                    peer.place
                ));
            }
            sleep(POLL);
        }
    }
    Ok(())
}

/// The state that the nodes must preserve across their restarts.
#[derive(Default)]
struct Expected {
    /// The durable server's shard id, which must not change.
    shard: Option<String>,
    /// The highest non-empty database on any node.
    last_db: u32,
}

impl Expected {
    fn learn(&mut self, info: &Info) {
        let last_db = info.keyspace().into_keys().max();
        self.last_db = self.last_db.max(last_db.unwrap_or(0));
        let node = Node::read(info);
        if self.shard.is_none() && node.leads && !node.is_clustered {
            self.shard = info.get("durability_shard").map(str::to_owned);
        }
    }

    /// Verifies a node against the expected state.
    ///
    /// # Errors
    /// Fails if the node does not serve all of the durable server's data.
    fn check(&self, peer: &mut Peer, info: &Info) -> Result<(), String> {
        let (place, node) = (peer.place.clone(), Node::read(info));
        let shard = info.get("durability_shard");
        let is_another = node.leads && self.shard.is_some() && shard != self.shard.as_deref();
        if is_another || info.get("durability_mode") != Some("quorum") {
            return Err(format!(
                "{place} does not have the durable server's data. Restart it with its former \
                 directory and 'durability quorum'"
            ));
        }
        if !node.is_clustered || self.last_db == 0 {
            return Ok(());
        }
        // The check is skipped if the user lacks permission for `CONFIG GET`.
        let mut directive = |name| peer.directive(name).ok().flatten();
        let databases = directive("cluster-databases").and_then(|it| it.parse::<u32>().ok());
        let lacks_keys = databases.is_some_and(|count| count <= self.last_db);
        match lacks_keys && directive("witness").as_deref() != Some("yes") {
            true => Err(format!(
                "clients of {place} cannot reach the keys in database {}. Restart it with \
                 'cluster-databases {}', and run this command again",
                self.last_db,
                self.last_db + 1
            )),
            false => Ok(()),
        }
    }
}

/// Checks that every node sees all slots served.
///
/// # Errors
/// Fails if a node is unreachable or reports an incomplete cluster.
fn serve_slots(peers: &mut [Peer]) -> Result<(), PeerError> {
    for peer in peers {
        let info = peer.info(&["CLUSTER", "INFO"])?;
        let state = info.get("cluster_state").unwrap_or_default();
        let slots = info.get("cluster_slots_assigned").unwrap_or_default();
        if state != "ok" || slots != SLOTS.to_string() {
            let text = format!("{} has the state {state} and {slots} slots", peer.place);
            return Err(PeerError::Refused(text));
        }
    }
    Ok(())
}

/// Returns the addresses of all nodes.
fn places(peer: &mut Peer, own: &Place) -> Result<Vec<Place>, PeerError> {
    let list = peer.directive("durable-nodes")?.unwrap_or_default();
    let listed = durable_nodes::read(&list).unwrap_or_default();
    if !listed.is_empty() {
        let place = |it: durable_nodes::NodePlace| Place {
            host: it.host,
            port: it.port,
        };
        return Ok(listed.into_iter().map(place).collect());
    }
    // The node runs alone, or was restarted without `durable-nodes`.
    let nodes = or_empty(peer.cluster_nodes())?;
    let others = nodes.iter().filter(|node| !node.has("myself"));
    let mut places: Vec<Place> = others.filter_map(NodeLine::place).collect();
    places.push(own.clone());
    Ok(places)
}

/// Returns warnings, with remedies, about what clients will lose in cluster mode.
fn cluster_mode_warnings(peer: &mut Peer) -> Result<Vec<String>, PeerError> {
    let mut warnings = Vec::new();
    let keys = peer.facts()?.keys;
    let others = || keys.iter().filter(|(db, _)| **db != 0);
    if let Some((last, _)) = others().next_back() {
        let all: Vec<String> = others()
            .map(|(db, keys)| format!("database {db} has {}", counted(*keys, "key")))
            .collect();
        warnings.push(format!(
            "Only database 0 is available by default, but {}. To keep all databases, add \
             'cluster-databases {}' to the configuration of each node. Few cluster clients can \
             select them.",
            all.join(", "),
            last + 1
        ));
    }
    let functions = peer.call(&["FUNCTION", "LIST"])?;
    for function in items(&functions)
        .iter()
        .flat_map(|it| items(value(it, "functions")))
    {
        if words(value(function, "flags"))
            .iter()
            .any(|it| it == b"no-cluster")
        {
            let name = text(value(function, "name")).unwrap_or_default();
            warnings.push(format!(
                "The function '{name}' cannot be called: it has the flag 'no-cluster'."
            ));
        }
    }
    warnings.push(
        "Commands, transactions and scripts will be refused if their keys are in different slots."
            .into(),
    );
    Ok(warnings)
}

/// If the cluster consists of a single node, assigns all slots to it. Such a node owns no slots
/// after it has restarted in cluster mode.
fn own_slots(peers: &mut [Peer]) -> Result<(), PeerError> {
    let [only] = peers else { return Ok(()) };
    let info = only.info(&["CLUSTER", "INFO"])?;
    let is_free = info.get("cluster_slots_assigned") == Some("0");
    match is_free && info.get("cluster_known_nodes") == Some("1") {
        true => (only.call(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"])).map(drop),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_restarted_one_at_a_time_and_the_primary_last() {
        let node = |is_clustered, leads| {
            Some(Node {
                is_clustered,
                leads,
                is_complete: leads,
            })
        };
        let (old, new) = (node(false, false), node(true, false));
        for (nodes, step) in [
            ([node(false, true), old, old], Step::Restart(1)),
            ([node(false, true), None, old], Step::Wait),
            ([node(false, true), new, old], Step::Restart(2)),
            ([node(false, true), new, new], Step::Restart(0)),
            ([new, new, new], Step::Wait),
            ([new, node(true, true), new], Step::Done),
        ] {
            assert_eq!(next(&nodes), step, "{nodes:?}");
        }
        let behind = Node {
            is_clustered: false,
            leads: true,
            is_complete: false,
        };
        assert_eq!(next(&[Some(behind), new, old]), Step::Wait);
    }
}
