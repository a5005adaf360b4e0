//! `holdfast enable-tls`: turns on TLS on all nodes of a running durable server or cluster.
//!
//! Nodes with different `tls-cluster` values cannot connect to each other. So no node switches
//! until every node has loaded its certificate, reached all nodes over TLS, and rewritten its file.

use crate::common::command_line::{environment, execute};
use crate::common::driver::{confirm, unchanged, with_advice};
use crate::common::observer::{self, DEFAULT_SEED, Observer};
use crate::common::reply;
use crate::common::screen::Screen;
use holdfast_args::{ArgMatches, Command, flag, option, value, value_parser};
use holdfast_client::{Connection, Place};
use holdfast_planner::cluster::Cluster;
use holdfast_planner::report::NodeReport;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

/// Longer than the time limit of `HOLDFAST TLSCHECK`.
const TIMEOUT: Duration = Duration::from_secs(15);

const DETAILS: &str = "\
The files must exist at the same paths on every node, and each node's certificate must be signed by \
the CA. The plain port stays open. Afterwards, run 'holdfast restart' to replace the connections \
that are already open between nodes. If the command is interrupted, run it again.";

/// The options that set the directives of the same names.
const FILES: [(&str, &str); 3] = [
    ("tls-cert-file", "The node's certificate"),
    ("tls-key-file", "The node's private key"),
    ("tls-ca-cert-file", "The trusted CA certificates"),
];

/// The definition of the command line.
pub fn command() -> Command {
    let port =
        "The TLS port of the named node. Others keep the same distance from their plain port";
    holdfast_args::command("enable-tls", "Turn on TLS on all nodes", DETAILS)
        .arg(
            option("tls-port", "PORT", port)
                .required(true)
                .value_parser(value_parser!(u16).range(1..)),
        )
        .args(FILES.map(|(name, help)| option(name, "FILE", help).required(true)))
        .args([
            option(
                "tls-auth-clients",
                "WHEN",
                "Whether clients need certificates",
            )
            .value_parser(["yes", "no", "optional"]),
            flag(
                "no-rewrite",
                "Do not run CONFIG REWRITE, but print the lines for each node's file",
            ),
            flag("dry-run", "Show the ports without changing anything"),
            flag("yes", "Do not ask for confirmation").short('y'),
        ])
        .args(observer::args())
}

/// Runs the command with the arguments that follow `enable-tls`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let parsed = holdfast_args::parse(command(), args, |matches| {
        let observer = Observer::from_matches(matches, environment)?;
        Ok((observer, matches.clone()))
    });
    execute("enable-tls", parsed, enable)
}

struct Node {
    name: String,
    connection: Connection,
    tls_port: u16,
    bus_port: u16,
    /// The address at which the other nodes reach it.
    host: String,
    /// The original values of the directives that [`prepare`] has changed.
    previous: Vec<(&'static str, String)>,
}

impl Node {
    fn get(&mut self, name: &str) -> Result<String, String> {
        let reply = self.connection.query(&["CONFIG", "GET", name]);
        let reply = reply.map_err(|error| format!("{}: {error}", self.name))?;
        let value = reply::record(&reply).remove(name);
        value.ok_or_else(|| format!("{} does not report '{name}'", self.name))
    }

    fn set(&mut self, values: &[(&str, String)]) -> Result<(), String> {
        let mut words = vec!["SET"];
        words.extend(values.iter().flat_map(|(name, value)| [*name, value]));
        match self.config(&words) {
            // The reply blames the first TLS directive, whichever one is wrong.
            Err(error) if error.contains("Unable to update TLS") => Err(self.tls_error(values)),
            outcome => outcome,
        }
    }

    /// Describes why the node has rejected the TLS directives in `values`.
    fn tls_error(&mut self, values: &[(&str, String)]) -> String {
        let report = self.connection.text(&["HOLDFAST", "REPORT"]).ok();
        let cause = report.and_then(|it| NodeReport::decode(it.as_bytes()).ok()?.tls_error);
        let cause = cause.unwrap_or_else(|| "its server log has the cause".into());
        let files = values.iter().filter(|it| it.0.ends_with("-file"));
        let files: Vec<&str> = files.map(|it| it.1.as_str()).collect();
        match files.is_empty() || files.iter().any(|it| cause.contains(&format!("{it}:"))) {
            true => format!("{}: {cause}", self.name),
            false => format!("{} cannot use {}: {cause}", self.name, files.join(", ")),
        }
    }

    fn config(&mut self, words: &[&str]) -> Result<(), String> {
        let reply = self.connection.query(&[&["CONFIG"], words].concat());
        reply
            .map(drop)
            .map_err(|error| format!("{}: {error}", self.name))
    }
}

/// Returns whether the system has lost contact with a node, and no shard depends on it.
fn is_replaced(cluster: &Cluster, id: &str) -> bool {
    !cluster.nodes[id].peer.is_connected
        && cluster.shards_of(id).all(|shard| match shard.primary {
            Some(_) => !shard.has_voter(id),
            None => !cluster.is_server() && shard.slots.is_empty(),
        })
}

/// Connects to every node, and chooses its TLS port.
fn connect(
    observer: &Observer,
    cluster: &Cluster,
    seed: &str,
    tls_port: u16,
) -> Result<Vec<Node>, String> {
    let first = cluster.find(seed).ok_or_else(|| cluster.silence(seed))?;
    let offset = i32::from(tls_port) - i32::from(first.peer.port);
    let mut nodes = Vec::new();
    for node in cluster.nodes.values() {
        let name = node.name.clone();
        if !node.answers() && is_replaced(cluster, node.id()) {
            println!("{name}: skipped, because it is down and has no vote");
            continue;
        }
        let report = node.report.as_ref().ok_or_else(|| cluster.silence(&name))?;
        if report.is_derived || !report.me.is_durable {
            return Err(format!(
                "{name} is not a durable node of the current version"
            ));
        }
        let Ok(tls_port @ 1..) = u16::try_from(i32::from(node.peer.port) + offset) else {
            return Err(format!("the TLS port of {name} would be out of range"));
        };
        let connection = observer::connect(observer.login(), &name, TIMEOUT);
        let connection = connection.map_err(|error| format!("{name}: {error}"))?;
        let host = match Place::parse(&name) {
            Some(place) if node.peer.ip.is_empty() => place.host,
            _ => node.peer.ip.clone(),
        };
        nodes.push(Node {
            host,
            previous: Vec::new(),
            name,
            connection,
            tls_port,
            bus_port: node.peer.bus_port,
        });
    }
    Ok(nodes)
}

/// Opens the TLS ports, and checks that each node can connect to all of them.
fn prepare(nodes: &mut [Node], given: &[(&'static str, String)]) -> Result<(), String> {
    const AUTH: &str = "tls-auth-clients";
    let mut modes = Vec::new();
    for node in &mut *nodes {
        let mut values = given.to_vec();
        let mode = match values.iter().position(|it| it.0 == AUTH) {
            Some(index) => values.remove(index).1,
            None => node.get(AUTH)?,
        };
        // The cluster port always verifies the caller's certificate, so the check must do so too.
        let checked = if mode == "no" { "optional" } else { &mode };
        values.push((AUTH, checked.into()));
        values.push(("tls-port", node.tls_port.to_string()));
        let previous = values.iter().map(|it| Ok((it.0, node.get(it.0)?)));
        node.previous = previous.collect::<Result<_, String>>()?;
        node.set(&values)?;
        modes.push(mode);
    }
    let target = |it: &Node| (it.host.clone(), it.tls_port.to_string());
    for (host, port) in Vec::from_iter(nodes.iter().map(target)) {
        let check = ["HOLDFAST", "TLSCHECK", &host, &port];
        for node in &mut *nodes {
            if let Err(error) = node.connection.query(&check) {
                return Err(format!(
                    "{} cannot connect to {host}:{port} over TLS: {error}. The port must be \
                     reachable, and the CA must have signed the certificates of both nodes",
                    node.name
                ));
            }
        }
    }
    let mut all = nodes.iter_mut().zip(modes);
    all.try_for_each(|(node, mode)| node.set(&[(AUTH, mode)]))
}

/// Undoes [`prepare`], and adds the outcome to its error.
fn roll_back(nodes: &mut [Node], error: &str) -> String {
    let changed = nodes.iter_mut().filter(|it| !it.previous.is_empty());
    let failures = changed.filter_map(|it| it.set(&it.previous.clone()).err());
    match Vec::from_iter(failures).join("; ").as_str() {
        "" => unchanged(error.into()),
        failures => with_advice(
            error,
            &format!("Cannot restore the TLS settings of {failures}"),
        ),
    }
}

fn enable((mut observer, matches): (Observer, ArgMatches)) -> Result<(), String> {
    let matches = &matches;
    let seed = observer::seed(matches, environment).unwrap_or_else(|| DEFAULT_SEED.into());
    let cluster = observer.observe(std::slice::from_ref(&seed));
    let tls_port = value(matches, "tls-port").expect("a required option");
    let mut nodes = connect(&observer, &cluster, &seed, tls_port)?;
    for node in &nodes {
        println!("{}: TLS on port {}", node.name, node.tls_port);
    }
    if cluster
        .running()
        .any(|node| node.reports(|it| it.has_plain_proxy))
    {
        eprintln!(
            "Warning: proxies are connected without TLS, and will need it to reconnect. After this \
             command, restart them with --tls and the TLS ports, and only then the nodes."
        );
    }
    if matches.get_flag("dry-run") {
        return Ok(());
    }
    if !matches.get_flag("yes") {
        confirm(&mut Screen::new())?;
    }
    let names = FILES.iter().map(|it| it.0).chain(["tls-auth-clients"]);
    let given: Vec<(&str, String)> = names
        .filter_map(|name| Some((name, value(matches, name)?)))
        .collect();
    let rewrites = !matches.get_flag("no-rewrite");
    prepare(&mut nodes, &given).map_err(|error| roll_back(&mut nodes, &error))?;
    if rewrites {
        for node in &mut nodes {
            let hint = "The TLS ports stay open. Run this command again with --no-rewrite";
            node.config(&["REWRITE"])
                .map_err(|error| format!("{error}. {hint}"))?;
        }
    }
    for node in &mut nodes {
        let switched = node.config(&["SET", "tls-cluster", "yes", "tls-replication", "yes"]);
        switched.map_err(|error| format!("{error}. Run this command again now"))?;
    }
    for node in &mut nodes {
        if rewrites {
            node.config(&["REWRITE"])?;
            continue;
        }
        // The announced port can differ from the local one. Release 1.0 may not have pinned it.
        let pinned = node.get("cluster-port")?.parse().ok().filter(|it| *it != 0);
        let bus_port = pinned.unwrap_or(node.bus_port);
        println!("\n# Add to the configuration of {}:", node.name);
        for (name, value) in &given {
            println!("{name} {value:?}");
        }
        println!("tls-port {}\ncluster-port {bus_port}", node.tls_port);
        println!("tls-cluster yes\ntls-replication yes");
    }
    println!(
        "New connections between nodes use TLS. Run 'holdfast restart' to replace the open ones."
    );
    if !cluster.is_server() {
        println!(
            "If you keep a cluster.toml, put the TLS ports in it, and pass --tls to 'holdfast \
             apply' from then on."
        );
    }
    Ok(())
}
