//! `holdfast enable-tls`: turns on TLS on all nodes of a running durable server or cluster.
//!
//! Nodes with different `tls-cluster` values cannot connect to each other. So no node switches
//! until every node has loaded its certificate and rewritten its file.

use crate::common::command_line::environment;
use crate::common::observer::{self, DEFAULT_SEED, Observer};
use holdfast_args::{ArgMatches, Command, flag, option, value, value_parser};
use holdfast_client::{Address, Connection};
use holdfast_planner::cluster::Cluster;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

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
        ])
        .args(observer::args())
}

/// Runs the command with the arguments that follow `enable-tls`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let parsed = holdfast_args::parse(command(), args, |matches| {
        Ok((
            Observer::from_matches(matches, environment)?,
            matches.clone(),
        ))
    });
    match parsed {
        Ok((observer, matches)) => holdfast_args::finish("enable-tls", enable(observer, &matches)),
        Err(error) => holdfast_args::report(&error),
    }
}

struct Node {
    name: String,
    connection: Connection,
    tls_port: u16,
    bus_port: u16,
}

impl Node {
    fn config(&mut self, words: &[&str]) -> Result<(), String> {
        let reply = self.connection.query(&[&["CONFIG"], words].concat());
        reply
            .map(drop)
            .map_err(|error| format!("{}: {error}", self.name))
    }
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
        let report = node.report.as_ref().ok_or_else(|| cluster.silence(&name))?;
        if report.is_derived || !report.me.is_durable {
            return Err(format!(
                "{name} is not a durable node of the current version"
            ));
        }
        let tls_port = u16::try_from(i32::from(node.peer.port) + offset)
            .ok()
            .filter(|it| *it > 0);
        let tls_port =
            tls_port.ok_or_else(|| format!("the TLS port of {name} would be out of range"))?;
        let connection = observer
            .login()
            .at(Address::parse(&name)?)
            .connect_within(TIMEOUT);
        let connection = connection.map_err(|error| format!("{name}: {error}"))?;
        nodes.push(Node {
            name,
            connection,
            tls_port,
            bus_port: node.peer.bus_port,
        });
    }
    Ok(nodes)
}

fn enable(mut observer: Observer, matches: &ArgMatches) -> Result<(), String> {
    let seed = observer::seed(matches, environment).unwrap_or_else(|| DEFAULT_SEED.into());
    let cluster = observer.observe(std::slice::from_ref(&seed));
    let tls_port = value(matches, "tls-port").expect("a required option");
    let mut nodes = connect(&observer, &cluster, &seed, tls_port)?;
    for node in &nodes {
        println!("{}: TLS on port {}", node.name, node.tls_port);
    }
    if matches.get_flag("dry-run") {
        return Ok(());
    }
    let names = FILES.iter().map(|it| it.0).chain(["tls-auth-clients"]);
    let given: Vec<(&str, String)> = names
        .filter_map(|name| Some((name, value(matches, name)?)))
        .collect();
    let rewrites = !matches.get_flag("no-rewrite");
    for node in &mut nodes {
        let port = node.tls_port.to_string();
        let mut words = vec!["SET", "tls-port", &port];
        words.extend(given.iter().flat_map(|(name, value)| [*name, value]));
        node.config(&words)?;
        if rewrites {
            let hint = |error| format!("{error}. To edit the files yourself, use --no-rewrite");
            node.config(&["REWRITE"]).map_err(hint)?;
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
        println!("\n# Add to the configuration of {}:", node.name);
        for (name, value) in &given {
            println!("{name} {value:?}");
        }
        println!("tls-port {}\ncluster-port {}", node.tls_port, node.bus_port);
        println!("tls-cluster yes\ntls-replication yes");
    }
    println!(
        "New connections between nodes use TLS. Run 'holdfast restart' to replace the open ones."
    );
    Ok(())
}
