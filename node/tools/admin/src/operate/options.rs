//! The command lines of `apply`, `shard`, `node`, `rebalance` and `restart`.

use super::Task;
use crate::common::command_line::Environment;
use crate::common::hook::Hook;
use crate::common::observer::{self, Observer};
use holdfast_args::{Arg, ArgAction, ArgMatches, Command, Error, ValueHint};
use holdfast_args::{flag, option, time, value, values};
use holdfast_client::Endpoint;
use holdfast_planner::shape::Balance;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

pub enum Request {
    Change(Task),
    Watch(PathBuf),
    Drain { new: PathBuf, old: PathBuf },
    OkToStop(Vec<String>),
    Resync(String),
}

pub struct Options {
    pub observer: Observer,
    /// The address from `--node`, `--host` or `--port`.
    pub seed: Option<String>,
    pub dry_run: bool,
    pub yes: bool,
    pub force: bool,
    pub allow_eviction: bool,
    pub keep_drained: bool,
    pub timeout: Duration,
}

/// A command that changes the cluster.
fn change(name: &'static str, summary: &'static str, details: &'static str) -> Command {
    holdfast_args::command(name, summary, details)
        .args([
            flag("dry-run", "Show the plan without changing anything"),
            flag("yes", "Do not ask for confirmation").short('y'),
            flag(
                "force",
                "Proceed even if copies differ, redundancy drops, a proxy cannot reconnect, or an archive or stream reader misses writes",
            ),
            option(
                "timeout",
                "DURATION",
                "Give up after this long without progress [default: 10m]",
            )
            .value_parser(time::duration),
        ])
        .args(observer::args())
        .after_help("If the command is interrupted, run it again to resume.")
}

fn allow_eviction() -> Arg {
    flag(
        "allow-eviction",
        "Let a cache evict the keys that do not fit",
    )
}

fn group(name: &'static str, summary: &'static str) -> Command {
    holdfast_args::group(name, summary).subcommand_required(true)
}

fn parse_address(text: &str) -> Result<String, String> {
    Endpoint::parse(text).map(|it| it.place().to_string())
}

fn parse_name(text: &str) -> Result<String, String> {
    match text.len() >= 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(text.to_ascii_lowercase()),
        // A bare port is valid, but such a number is more likely an ordinal.
        false if text.parse::<u8>().is_ok() => Err(
            "shards and nodes are not numbered: give HOST:PORT, or an ID from 'holdfast status'"
                .into(),
        ),
        // A word without a port is more likely a mistyped ID than a host.
        false if text.contains(':') || text.parse::<u16>().is_ok() => parse_address(text),
        false => Err("expected HOST:PORT, or an ID of 8 or more digits".into()),
    }
}

fn address(help: &'static str) -> Arg {
    Arg::new("subject")
        .value_name("HOST:PORT")
        .help(help)
        .required(true)
        .value_parser(parse_address)
}

fn name(help: &'static str) -> Arg {
    address(help)
        .value_name("HOST:PORT|ID")
        .value_parser(parse_name)
}

pub fn apply_command() -> Command {
    let details = "\
Creates the cluster if all nodes are empty. Otherwise adds the listed shards and nodes, drains and \
removes all others, and balances the slots. An example file:

  witnesses = [\"10.0.3.1:6379\"]
  [[shard]]
  nodes = [\"10.0.1.1:6379\", \"10.0.2.1:6379\"]";
    change(
        "apply",
        "Make a cluster match a declared list of shards",
        details,
    )
    .args([
        Arg::new("subject")
            .value_name("FILE")
            .value_hint(ValueHint::FilePath)
            .help("The TOML file")
            .required(true),
        allow_eviction(),
        flag(
            "watch",
            "Keep running, and follow the file and the nodes without asking",
        )
        .conflicts_with("dry-run"),
        flag(
            "keep-drained",
            "With --watch: remove a drained shard only after its nodes have stopped",
        )
        .requires("watch"),
        option(
            "drain-from",
            "OLD_FILE",
            "Drain the shards that only OLD_FILE lists, without asking, and pause its watcher",
        )
        .value_hint(ValueHint::FilePath)
        .conflicts_with_all(["dry-run", "watch"]),
    ])
}

pub fn shard_command() -> Command {
    let add = "The nodes must be running and empty. Two data nodes get one of the cluster's \
               witnesses, unless you name another.";
    let remove =
        "The shard's nodes are emptied afterwards, including a witness that serves no other shard.";
    group("shard", "Add or remove a shard").subcommands([
        change("add", "Add a shard and move slots to it", add)
            .arg(allow_eviction())
            .arg(address("The new shard's nodes").action(ArgAction::Append)),
        change(
            "remove",
            "Move a shard's slots to the others and remove it",
            remove,
        )
        .arg(allow_eviction())
        .arg(name(
            "One of the shard's data nodes, or its ID from 'holdfast status'",
        )),
    ])
}

pub fn node_command() -> Command {
    let add = "The node must be running and empty. Without --shard, a witness joins all shards.";
    let replace = "The new node must be running and empty. It may have the address of a lost node. \
                   The old node is removed once the new one has the data.";
    let remove = "A running node is emptied. Do not remove a node that is down but will return.";
    let resync = "Repairs a shard whose copies differ. Name the node with the wrong data. If it is \
                  the primary, a replica takes over first. The node keeps its vote.";
    let stop =
        "Exits with 0 if every shard keeps serving without these nodes, and otherwise with 1.";
    group(
        "node",
        "Add, replace, remove or resync a node, or check that it can stop",
    )
    .subcommands([
        change("add", "Add a replica or a witness", add).args([
            allow_eviction(),
            address("The new node"),
            option(
                "shard",
                "HOST:PORT|ID",
                "One of the shard's data nodes, or its ID",
            )
            .value_parser(parse_name),
        ]),
        change("replace", "Replace a running or lost node", replace).args([
            allow_eviction(),
            name("The old node"),
            option("with", "HOST:PORT", "The new node")
                .required(true)
                .value_parser(parse_address),
        ]),
        change("remove", "Remove a node from a cluster", remove)
            .arg(allow_eviction())
            .arg(name("The node")),
        holdfast_args::command("resync", "Replace a node's data with another copy", resync)
            .arg(name("The node whose data is discarded"))
            .arg(flag("yes", "Do not ask for confirmation").short('y'))
            .args(observer::args()),
        holdfast_args::command("ok-to-stop", "Check that nodes can be stopped now", stop)
            .arg(name("The nodes that would stop together").action(ArgAction::Append))
            .args(observer::args()),
    ])
}

pub fn rebalance_command() -> Command {
    let details = "With --primaries, slots move only if --by is given too.";
    change("rebalance", "Distribute slots or primaries evenly", details).args([
        allow_eviction(),
        option(
            "by",
            "MEASURE",
            "What each shard gets equally much of [default: slots]",
        )
        .value_parser(["slots", "memory"]),
        flag("primaries", "Spread the primaries over zones and hosts"),
    ])
}

pub fn restart_command() -> Command {
    let details = "\
Runs a shell command for one node at a time, and waits until that node is ready again. In the \
command, {host}, {port}, {address}, {hostname} and {id} stand for the node:

  holdfast restart --exec 'ssh {host} sudo systemctl restart holdfast'";
    change("restart", "Restart all nodes without downtime", details).args([
        option("exec", "COMMAND", "The command that restarts a node")
            .required(true)
            .value_parser(Hook::parse),
        allow_eviction(),
    ])
}

/// Parses the arguments that follow the command's name.
///
/// # Errors
/// The command line is invalid, or asks for help.
pub fn parse(
    command: Command,
    args: impl IntoIterator<Item = OsString>,
    env: Environment,
) -> Result<(Request, Options), Error> {
    let name = command.get_name().to_owned();
    holdfast_args::parse(command, args, |matches| {
        let (subcommand, matches) = matches.subcommand().unwrap_or(("", matches));
        let request = request(&name, subcommand, matches);
        let asks = !matches!(request, Request::OkToStop(_));
        let changes = asks && !matches!(request, Request::Resync(_));
        let timeout = changes.then(|| value(matches, "timeout")).flatten();
        let options = Options {
            observer: Observer::with_subjects(matches, urls(matches), env)?,
            seed: observer::seed(matches, env),
            dry_run: changes && matches.get_flag("dry-run"),
            yes: asks && matches.get_flag("yes"),
            force: changes && matches.get_flag("force"),
            allow_eviction: changes && matches.get_flag("allow-eviction"),
            keep_drained: name == "apply" && matches.get_flag("keep-drained"),
            timeout: timeout.unwrap_or(DEFAULT_TIMEOUT),
        };
        Ok((request, options))
    })
}

/// Returns the nodes that are named by a URL, which may have the login.
fn urls(matches: &ArgMatches) -> Vec<Endpoint> {
    let names = ["subject", "with", "shard"].into_iter();
    let given = names.filter_map(|name| matches.try_get_raw(name).ok()?);
    let urls = given
        .flatten()
        .filter_map(|it| it.to_str().filter(|it| it.contains("://")));
    urls.flat_map(Endpoint::parse).collect()
}

fn request(command: &str, subcommand: &str, matches: &ArgMatches) -> Request {
    let required = |name| value::<String>(matches, name).expect("a required argument");
    let subject = || required("subject");
    Request::Change(match (command, subcommand) {
        ("apply", _) if matches.get_flag("watch") => return Request::Watch(subject().into()),
        ("apply", _) if matches.contains_id("drain-from") => {
            let (new, old) = (subject().into(), required("drain-from").into());
            return Request::Drain { new, old };
        }
        ("apply", _) => Task::Apply(subject().into()),
        ("shard", "add") => Task::AddShard(values(matches, "subject")),
        ("shard", "remove") => Task::RemoveShard(subject()),
        ("node", "add") => Task::AddNode {
            node: subject(),
            shard: value(matches, "shard"),
        },
        ("node", "replace") => Task::ReplaceNode {
            old: subject(),
            new: required("with"),
        },
        ("node", "remove") => Task::RemoveNode(subject()),
        ("node", "resync") => return Request::Resync(subject()),
        ("node", "ok-to-stop") => return Request::OkToStop(values(matches, "subject")),
        ("rebalance", _) => {
            let primaries = matches.get_flag("primaries");
            let balance = match value::<String>(matches, "by").as_deref() {
                Some("memory") => Balance::Memory,
                None if primaries => Balance::Keep,
                _ => Balance::Slots,
            };
            Task::Rebalance { balance, primaries }
        }
        ("restart", _) => Task::Restart(value(matches, "exec").expect("a required option")),
        _ => unreachable!("not a command of this module: {command} {subcommand}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_of_a_subject_provides_the_login() {
        let args = ["replace", "a:1", "--with", "redis://:secret@b:2"].map(OsString::from);
        let Ok((Request::Change(task), options)) = parse(node_command(), args, |_| None) else {
            panic!("rejected");
        };
        assert_eq!(task.to_string(), "node replace a:1 --with b:2");
        assert_eq!(options.observer.login().password.as_deref(), Some("secret"));
    }

    #[test]
    fn an_ordinal_is_not_taken_for_a_port() {
        assert!(parse_name("4").unwrap_err().contains("not numbered"));
        assert_eq!(parse_name("7000").unwrap(), "127.0.0.1:7000");
    }
}
