//! Command-line parsing for `holdfast form`.

use crate::common::command_line::Environment;
use holdfast_args::{Arg, ArgAction, Command, Error, option, value, value_parser};
use holdfast_client::{Endpoint, Place, Target, options};
use std::ffi::OsString;

const DETAILS: &str = "\
The nodes must be durable, running and empty. Name the primaries first, then their replicas in the \
same order. Replicas are regrouped if that keeps a shard out of a single availability-zone or \
host. A replica leads instead if that spreads the primaries more evenly. Witnesses are detected, \
and vote in every shard. Run the same command again to resume after an interruption.

All nodes get the same login.";

/// The definition of the command line.
pub fn command() -> Command {
    let nodes = Arg::new("nodes")
        .value_name("HOST:PORT")
        .help("The address of each node")
        .value_parser(Endpoint::parse)
        .action(ArgAction::Append);
    let replicas = option(
        "replicas",
        "N",
        "Data replicas of each primary [default: 1]",
    );
    holdfast_args::command("form", "Join running nodes into a cluster", DETAILS)
        .override_usage("holdfast form <HOST:PORT>... [OPTIONS]")
        .args([nodes, replicas.value_parser(value_parser!(u16))])
        .args(options::login_args())
}

#[derive(Clone, Debug)]
pub struct Options {
    pub nodes: Vec<Place>,
    pub login: Target,
    pub replicas: u16,
}

/// Parses the arguments that follow the command's name.
///
/// # Errors
/// The command line is invalid, or asks for help.
pub fn parse(args: impl IntoIterator<Item = OsString>, env: Environment) -> Result<Options, Error> {
    holdfast_args::parse(command(), args, |matches| {
        let endpoints = options::endpoints(matches, "nodes");
        if endpoints.is_empty() {
            return Err("which nodes? Specify the address of each".into());
        }
        let login = options::target(matches, &Endpoint::merge(&endpoints)?, env)?;
        let nodes = Vec::from_iter(endpoints.iter().map(Endpoint::place));
        for (index, place) in nodes.iter().enumerate() {
            if nodes[..index].contains(place) {
                return Err(format!("{place} is named twice"));
            }
        }
        let replicas = value(matches, "replicas").unwrap_or(1);
        Ok(Options {
            nodes,
            login,
            replicas,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Options, Error> {
        let variable = |name: &str| (name == "REDISCLI_AUTH").then(|| "secret".to_owned());
        parse(line.split_whitespace().map(OsString::from), variable)
    }

    #[test]
    fn nodes_and_options_in_any_order() {
        let options = read("7000 --replicas=2 10.0.0.2:7001 --user ann").expect("valid");
        let places: Vec<String> = options.nodes.iter().map(Place::to_string).collect();
        assert_eq!(places, ["127.0.0.1:7000", "10.0.0.2:7001"]);
        assert_eq!(options.replicas, 2);
        let target = &options.login;
        assert_eq!(target.user.as_deref(), Some("ann"));
        assert_eq!(target.password.as_deref(), Some("secret"));
        assert!(read("--help").is_err_and(|help| !help.use_stderr()));
    }

    #[test]
    fn errors_name_the_problem() {
        for (line, part) in [
            ("", "which nodes"),
            ("x:y", "'x:y'"),
            ("7000 127.0.0.1:7000", "twice"),
            ("/socket", "host and a port"),
            ("7000 --replicas x", "'x'"),
            ("7000 --speed", "'--speed'"),
            ("7000 --insecure", "--tls"),
        ] {
            match read(line) {
                Err(error) => assert!(error.to_string().contains(part), "{line}: {error}"),
                Ok(_) => panic!("{line} was accepted"),
            }
        }
    }
}
