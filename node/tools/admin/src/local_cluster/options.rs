//! Command-line parsing for `holdfast local-cluster` and `holdfast local-server`.

use holdfast_args::{Arg, Command, Error, flag, option, value};
use std::ffi::OsString;
use std::path::PathBuf;

const CLUSTER_DETAILS: &str = "\
Starts one process per node, and keeps them running until Ctrl-C. A second run with the same --dir \
restarts the same cluster, under 'durability quorum' with its data. Each node also listens on its \
port plus 10000 for the cluster bus, and normally plus 3000 for the status page.";

const SERVER_DETAILS: &str = "\
Starts two data nodes and a witness, which clients use as one server without a cluster, and keeps \
them running until Ctrl-C. An acknowledged write is on two disks. A second run with the same --dir \
restarts the same server with its data. Each node also listens on its port plus 10000 for the \
other nodes, plus 20000 for Sentinel clients, and normally plus 3000 for the status page.";

/// The kind of deployment to start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    #[default]
    Cluster,
    /// A durable server.
    Server,
}

impl Kind {
    /// Returns the name of the subcommand.
    pub fn command(self) -> &'static str {
        match self {
            Kind::Cluster => "local-cluster",
            Kind::Server => "local-server",
        }
    }

    /// The definition of the command line.
    pub fn definition(self) -> Command {
        let name = self.command();
        let command = match self {
            Kind::Cluster => {
                holdfast_args::command(name, "Run a whole cluster on this machine", CLUSTER_DETAILS)
                    .args(shape_args())
            }
            Kind::Server => {
                holdfast_args::command(name, "Run a durable server on this machine", SERVER_DETAILS)
            }
        };
        let dir = format!(
            "The directory in which one subdirectory per node is created [default: ./{name}]"
        );
        let port = "Port of the first node; the others use consecutive ports [default: 7000]";
        command.args([
            number("port", 1, 45_535, port).short('p'),
            option("dir", "DIR", "").help(dir),
            flag("json", "Once ready, print the nodes as one line of JSON"),
            flag(
                "no-restart",
                "Do not restart a node that has exited. By default it is restarted after 3 s",
            ),
        ])
    }
}

fn shape_args() -> [Arg; 4] {
    let shards = "Number of shards, which share the 16384 slots [default: 3]";
    let replicas = "Data replicas of each primary [default: 1]";
    let witnesses = "Number of witnesses; each serves all shards [default: 1]";
    let durability = "quorum: an acknowledged write is on a majority of disks. async: no replicas or \
                      witnesses, and a killed node loses what it has not saved [default: quorum]";
    [
        number("shards", 1, 256, shards),
        number("replicas", 0, 6, replicas),
        number("witnesses", 0, 5, witnesses),
        option("durability", "MODE", durability)
            .value_parser(["quorum", "async"])
            .hide_possible_values(true),
    ]
}

fn number(name: &'static str, min: u16, max: u16, help: &'static str) -> Arg {
    option(name, "N", help).value_parser(move |text: &str| match text.parse::<u16>() {
        Ok(n) if (min..=max).contains(&n) => Ok(n),
        _ => Err(format!("not a number from {min} to {max}")),
    })
}

/// The value of the `durability` directive, which determines when a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    Async,
    /// Acknowledged once it is on disk at a majority of the shard's voters.
    Quorum,
}

impl Durability {
    pub fn as_str(self) -> &'static str {
        match self {
            Durability::Async => "async",
            Durability::Quorum => "quorum",
        }
    }

    /// Parses the directive's value.
    pub fn parse(text: &str) -> Option<Durability> {
        match text {
            "async" => Some(Durability::Async),
            "quorum" => Some(Durability::Quorum),
            _ => None,
        }
    }
}

/// The options as given. Omitted options are `None`, so that a later run can take their values from
/// the shape file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub kind: Kind,
    pub shards: Option<u16>,
    pub replicas: Option<u16>,
    pub witnesses: Option<u16>,
    pub port: Option<u16>,
    pub dir: Option<PathBuf>,
    pub durability: Option<Durability>,
    pub json: bool,
    pub no_restart: bool,
}

/// Parses the arguments that follow the command's name.
///
/// # Errors
/// The command line is invalid, or asks for help.
pub fn parse(kind: Kind, args: impl IntoIterator<Item = OsString>) -> Result<Options, Error> {
    holdfast_args::parse(kind.definition(), args, |matches| {
        let common = Options {
            kind,
            port: value(matches, "port"),
            dir: value::<String>(matches, "dir").map(PathBuf::from),
            json: matches.get_flag("json"),
            no_restart: matches.get_flag("no-restart"),
            ..Options::default()
        };
        Ok(match kind {
            Kind::Server => common,
            Kind::Cluster => Options {
                shards: value(matches, "shards"),
                replicas: value(matches, "replicas"),
                witnesses: value(matches, "witnesses"),
                durability: value::<String>(matches, "durability")
                    .and_then(|it| Durability::parse(&it)),
                ..common
            },
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(kind: Kind, line: &str) -> Result<Options, String> {
        parse(kind, line.split_whitespace().map(OsString::from)).map_err(|e| e.to_string())
    }

    #[test]
    fn both_spellings_of_a_value() {
        let want = Options {
            port: Some(7100),
            shards: Some(1),
            ..Options::default()
        };
        assert_eq!(check(Kind::Cluster, "--port 7100 --shards=1"), Ok(want));
    }

    #[test]
    fn errors_name_the_argument() {
        for (kind, line, part) in [
            (Kind::Cluster, "--port", "a value is required for '--port"),
            (
                Kind::Cluster,
                "--port 70000",
                "'--port <N>': not a number from 1 to 45535",
            ),
            (
                Kind::Cluster,
                "--shards 0",
                "'--shards <N>': not a number from 1 to 256",
            ),
            (
                Kind::Cluster,
                "--durability maybe",
                "'maybe' for '--durability",
            ),
            (Kind::Cluster, "--json=yes", "'yes' for '--json'"),
            (Kind::Cluster, "--speed 9", "unexpected argument '--speed'"),
            (Kind::Server, "--shards 3", "unexpected argument '--shards'"),
        ] {
            let error = check(kind, line).expect_err(line);
            assert!(error.contains(part), "{line}: {error}");
        }
    }
}
