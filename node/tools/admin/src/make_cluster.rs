//! `holdfast make-cluster`: a durable server becomes the first shard of a cluster.
//!
//! Its nodes have all that this takes. Each one changes when it starts with `cluster-enabled yes`, and
//! they may do so one after the other. So this command changes nothing: it says what clients will miss,
//! and which node comes next. It verifies each restarted node before it names the next one.

use crate::common::command_line::{NODE, environment, timeout_arg};
use crate::common::peer::{Peer, Server, Trouble};
use crate::common::screen::Screen;
use crate::common::waits::Stall;
use holdfast_args::{Command, flag};
use holdfast_client::{Info, NodeLine, Place, Reply};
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

/// Default for how long one step may take. An operator has to restart a node within it.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);

/// How long a node may be unreachable at the start. No node is restarted while another is down.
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
        flag("dry-run", "Only list what clients will not find"),
        timeout_arg("Give up when one step takes longer than this", STEP_TIMEOUT),
    ])
}

/// Runs the command with the arguments behind `make-cluster`. The exit code is 2 for a wrong command line.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let options = holdfast_args::parse(command(), args, |matches| {
        Ok(Options {
            node: NODE.only_server(matches, environment)?,
            dry_run: matches.get_flag("dry-run"),
            timeout: holdfast_args::value(matches, "timeout").unwrap_or(STEP_TIMEOUT),
        })
    });
    match options {
        Ok(options) => holdfast_args::finish("make-cluster", lead_over(&options)),
        Err(error) => holdfast_args::report(&error),
    }
}

/// What one node says of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Node {
    is_clustered: bool,
    leads: bool,
    /// It leads, and all others have what it has.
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
    /// For the node that was restarted last.
    Wait,
    Restart(usize),
    Done,
}

/// What comes next. `None`: a node that does not answer, or not yet.
fn next(nodes: &[Option<Node>]) -> Step {
    let leader = nodes.iter().flatten().find(|node| node.leads);
    if nodes.contains(&None) || !leader.is_some_and(|node| node.is_complete) {
        return Step::Wait;
    }
    // The primary comes last: so clients change to another one once.
    let mut left: Vec<(bool, usize)> = (nodes.iter().flatten().zip(0..))
        .filter(|(node, _)| !node.is_clustered)
        .map(|(node, at)| (node.leads, at))
        .collect();
    left.sort_unstable();
    left.first()
        .map_or(Step::Done, |(_, at)| Step::Restart(*at))
}

fn lead_over(options: &Options) -> Result<(), String> {
    let mut first = Peer::new(options.node.clone());
    let failed = |trouble: Trouble| format!("{}: {trouble}", options.node.place);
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
    let mut screen = Screen::new();
    if !Node::read(&info).is_clustered {
        for text in missed(&mut first).map_err(failed)? {
            screen.line(&text);
        }
    }
    if options.dry_run {
        return Ok(());
    }
    let mut expected = Expected::default();
    let (mut said, mut stall) = (Step::Wait, Stall::new());
    loop {
        let answers: Vec<Result<Info, Trouble>> = (peers.iter_mut())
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
                    return Ok(());
                }
                Err(why) => format!("the cluster to serve all slots ({why})"),
            },
        };
        match step {
            Step::Restart(at) if said != step => {
                if said == Step::Wait {
                    screen.line(
                        "Add 'cluster-enabled yes' to the configuration of each node, and take \
                         'sentinel-port' away.",
                    );
                }
                said = step;
                screen.line(&format!("Restart {} now.", peers[at].place));
            }
            Step::Restart(_) => {}
            Step::Wait | Step::Done => screen.progress(&format!("Waiting for {awaited}")),
        }
        // Only naming another node is progress: one that crashes repeatedly changes `step`, too.
        if stall.observe(said, Instant::now()) > options.timeout {
            return Err(format!(
                "gave up after {} s of waiting for {awaited}. The same command continues from here",
                options.timeout.as_secs()
            ));
        }
        sleep(POLL);
    }
}

/// # Errors
/// A node does not answer within `timeout`.
fn reach_all(peers: &mut [Peer], timeout: Duration) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    for peer in peers {
        while let Err(trouble) = peer.info(&["INFO", "server"]) {
            if Instant::now() > deadline {
                return Err(format!(
                    "{}: {trouble}. All nodes must be up before one is restarted",
                    peer.place
                ));
            }
            sleep(POLL);
        }
    }
    Ok(())
}

/// What the nodes must still have after their restarts.
#[derive(Default)]
struct Expected {
    /// The id of the durable server, which its shard keeps.
    shard: Option<String>,
    /// The highest database with keys at any node.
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

    /// # Errors
    /// The node does not serve all data of the durable server.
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
        // A user who may not read directives cannot have this checked.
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

/// # Errors
/// A node does not see all slots served.
fn serve_slots(peers: &mut [Peer]) -> Result<(), Trouble> {
    for peer in peers {
        let info = peer.info(&["CLUSTER", "INFO"])?;
        let state = info.get("cluster_state").unwrap_or_default();
        let slots = info.get("cluster_slots_assigned").unwrap_or_default();
        if state != "ok" || slots != SLOTS.to_string() {
            let text = format!("{} has the state {state} and {slots} slots", peer.place);
            return Err(Trouble::Refused(text));
        }
    }
    Ok(())
}

/// Where the nodes are.
fn places(peer: &mut Peer, own: &Place) -> Result<Vec<Place>, Trouble> {
    let list = peer.directive("durable-nodes")?.unwrap_or_default();
    let listed = durable_nodes::read(&list).unwrap_or_default();
    if !listed.is_empty() {
        let place = |it: durable_nodes::NodePlace| Place {
            host: it.host,
            port: it.port,
        };
        return Ok(listed.into_iter().map(place).collect());
    }
    // It runs alone, or was restarted without the list.
    let nodes = match peer.cluster_nodes() {
        Err(Trouble::Refused(_)) => Vec::new(),
        nodes => nodes?,
    };
    let others = nodes.iter().filter(|node| !node.has("myself"));
    let mut places: Vec<Place> = others.filter_map(NodeLine::place).collect();
    places.push(own.clone());
    Ok(places)
}

/// What clients of the cluster will not find, and what to do about it.
fn missed(peer: &mut Peer) -> Result<Vec<String>, Trouble> {
    let mut said = Vec::new();
    let keys = peer.facts()?.keys;
    let others = || keys.iter().filter(|(db, _)| **db != 0);
    if let Some((last, _)) = others().next_back() {
        let all: Vec<String> = others()
            .map(|(db, keys)| format!("database {db} has {keys} keys"))
            .collect();
        said.push(format!(
            "Only database 0 is there by default, and {}. To have them all, add \
             'cluster-databases {}' to the configuration of each node. Few clients can select them.",
            all.join(", "),
            last + 1
        ));
    }
    let functions = peer.call(&["FUNCTION", "LIST"])?;
    for library in items(&functions) {
        for function in items(value(library, "functions").unwrap_or(&Reply::Null)) {
            let flags = items(value(function, "flags").unwrap_or(&Reply::Null));
            if flags.iter().any(|it| it.as_bytes() == Some(b"no-cluster")) {
                let name = value(function, "name").and_then(Reply::as_bytes);
                said.push(format!(
                    "The function '{}' cannot be called: it has the flag 'no-cluster'.",
                    String::from_utf8_lossy(name.unwrap_or_default())
                ));
            }
        }
    }
    said.push(
        "Commands, transactions and scripts will be refused if their keys are in different slots."
            .into(),
    );
    Ok(said)
}

fn items(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items,
        _ => &[],
    }
}

/// What stands behind a name in a flat list of names and values.
fn value<'a>(reply: &'a Reply, name: &str) -> Option<&'a Reply> {
    let mut pairs = items(reply).chunks_exact(2);
    let pair = pairs.find(|pair| pair[0].as_bytes() == Some(name.as_bytes()))?;
    Some(&pair[1])
}

/// A server that ran alone has yet to take the slots of its keys.
fn own_slots(peers: &mut [Peer]) -> Result<(), Trouble> {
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
