//! Command-line parsing for `holdfast backup`.

use super::source::Source;
use crate::common::archive;
use crate::common::command_line::{Environment, timeout_arg};
use crate::common::observer::{self, Observer};
use holdfast_archive::{ChainState, Location, Retention, Writer};
use holdfast_args::{Arg, ArgAction, ArgMatches, Command, Error, ValueHint};
use holdfast_args::{flag, option, time, value, value_parser};
use holdfast_client::Endpoint;
use holdfast_feed::Request;
use std::ffi::OsString;
use std::time::Duration;

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(1);
const SNAPSHOT_EVERY: Duration = Duration::from_secs(6 * 3600);

const DETAILS: &str = "\
Adds a complete backup of a running server or cluster to the archive at DEST. With --follow, keeps \
archiving every write, so that 'holdfast restore' can return to any point in time. Nothing is \
deleted without --keep or --keep-last, and the newest backup is always kept. With \
--encryption-key, the data is encrypted before it leaves this machine. S3 credentials and \
the region come from the AWS_* environment variables.";

/// The definition of the command line.
pub fn command() -> Command {
    let period = |name, help| {
        option(name, "DURATION", help)
            .value_parser(time::period)
            .requires("follow")
    };
    holdfast_args::command(
        "backup",
        "Back up a server or cluster, once or continuously",
        DETAILS,
    )
    .override_usage(
        "holdfast backup <DEST> --from <HOST:PORT> [OPTIONS]\n       \
             holdfast backup <COMMAND>",
    )
    .args_conflicts_with_subcommands(true)
    .subcommand_negates_reqs(true)
    .args(source_args())
    .args([
        flag("follow", "Keep archiving until SIGTERM or Ctrl-C"),
        flag(
            "history",
            "Start from the oldest snapshot that the nodes have, to undo a recent mistake",
        ),
        period(
            "snapshot-every",
            "With --follow: the time between snapshots [default: 6h]",
        ),
        period(
            "interval",
            "With --follow: how often new writes are stored [default: 1s]",
        ),
        name_arg().requires("follow"),
        timeout_arg("Give up after this long without progress", TIMEOUT).conflicts_with("follow"),
    ])
    .args(retention_args())
    .args(location_args())
    .subcommands(subcommands())
}

fn subcommands() -> [Command; 4] {
    use holdfast_args::command;
    [
        command(
            "list",
            "List the backups and snapshots in an archive",
            "Reads only the manifest. Any time in a listed range can be restored.",
        )
        .args(location_args())
        .arg(flag("json", "Print JSON")),
        command(
            "verify",
            "Check every object of an archive",
            "Reads the whole archive. Exits with 1 if an object is missing or damaged, or if there \
             is no complete backup.",
        )
        .args(location_args()),
        command(
            "prune",
            "Delete old backups",
            "The newest backup is always kept. An archive has one writer at a time, so pass --keep \
             to a running 'holdfast backup --follow' instead.",
        )
        .args(location_args())
        .args(retention_args())
        .arg(flag(
            "dry-run",
            "Show what would remain, and delete nothing",
        )),
        command(
            "unregister",
            "Tell the nodes that an archiver has stopped for good",
            "The nodes no longer report the archive's lag or keep log entries for it. The archive \
             is not changed.",
        )
        .args(source_args())
        .arg(name_arg().help("The archive's name, if several are registered")),
    ]
}

fn location_args() -> impl Iterator<Item = Arg> {
    let location = Arg::new("location")
        .value_name("DEST")
        .value_hint(ValueHint::DirPath)
        .help("The archive: a directory, or s3://BUCKET/PREFIX")
        .required(true);
    std::iter::once(location).chain(archive::args())
}

fn source_args() -> impl Iterator<Item = Arg> {
    let help = "Any node of the server or cluster, or several separated by commas";
    let from = option("from", "HOST:PORT", help)
        .value_parser(Endpoint::parse_list)
        .action(ArgAction::Append)
        .conflicts_with_all(["node", "host", "port"]);
    std::iter::once(from).chain(observer::args())
}

fn retention_args() -> [Arg; 2] {
    [
        option(
            "keep",
            "DURATION",
            "Delete what is not needed to restore this far back, such as 7d",
        )
        .value_parser(time::period),
        option(
            "keep-last",
            "N",
            "Keep the N newest backups, whatever their age",
        )
        .value_parser(value_parser!(u32).range(1..)),
    ]
}

fn name_arg() -> Arg {
    let parse = |text: &str| match Request::parse(&[b"FORGET", text.as_bytes()]) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(error.to_string().replacen("ERR ", "", 1)),
    };
    let help = "The name under which the nodes report the archive's lag [default: archive-ID]";
    option("name", "NAME", help).value_parser(parse)
}

pub(super) struct Options {
    pub location: Location,
    pub follow: bool,
    pub history: bool,
    pub snapshot_every: Duration,
    pub is_schedule_given: bool,
    pub interval: Duration,
    pub name: Option<String>,
    pub timeout: Duration,
    pub retention: Option<Retention>,
}

/// The name is unique, so that one archive's progress cannot hide another's lag.
pub(super) fn default_name(archive_id: u64) -> String {
    format!("archive-{:08x}", archive_id as u32)
}

impl Options {
    /// Returns the name under which the archive is registered with the nodes.
    pub fn name(&self, writer: &Writer) -> String {
        let default = || default_name(writer.archive_id());
        self.name.clone().unwrap_or_else(default)
    }

    /// Returns the state of the chains that this command extends.
    pub fn chain_state(&self) -> ChainState {
        match self.follow {
            true => ChainState::Following,
            false => ChainState::Copying,
        }
    }
}

pub(super) enum Task {
    Write(Options, Source),
    List {
        location: Location,
        json: bool,
    },
    Verify(Location),
    Prune {
        location: Location,
        retention: Retention,
        dry_run: bool,
    },
    Unregister {
        source: Source,
        name: Option<String>,
    },
}

fn location(matches: &ArgMatches) -> Result<Location, String> {
    archive::location(
        matches,
        &value::<String>(matches, "location").unwrap_or_default(),
    )
}

fn retention(matches: &ArgMatches) -> Option<Retention> {
    let retention = Retention {
        keep_ms: value(matches, "keep").map(|it: Duration| it.as_millis() as u64),
        keep_last: value::<u32>(matches, "keep-last").unwrap_or(0) as usize,
    };
    (retention != Retention::default()).then_some(retention)
}

fn source(matches: &ArgMatches, env: Environment) -> Result<Source, String> {
    let observer = Observer::from_matches(matches, env)?;
    match observer::seeds(matches, env) {
        seeds if seeds.is_empty() => Err("--from is missing".into()),
        seeds => Ok(Source::new(observer, seeds)),
    }
}

fn options(matches: &ArgMatches) -> Result<Options, String> {
    let (follow, retention) = (matches.get_flag("follow"), retention(matches));
    if follow && retention.is_some_and(|it| it.keep_ms.is_none()) {
        return Err("--keep-last does not limit a continuous backup: add --keep".into());
    }
    Ok(Options {
        location: location(matches)?,
        follow,
        history: matches.get_flag("history"),
        snapshot_every: value(matches, "snapshot-every").unwrap_or(SNAPSHOT_EVERY),
        is_schedule_given: value::<Duration>(matches, "snapshot-every").is_some(),
        interval: value(matches, "interval").unwrap_or(INTERVAL),
        name: value(matches, "name"),
        timeout: value(matches, "timeout").unwrap_or(TIMEOUT),
        retention,
    })
}

pub(super) fn parse(
    args: impl IntoIterator<Item = OsString>,
    env: Environment,
) -> Result<Task, Error> {
    let (args, command) = (Vec::from_iter(args), command());
    // Two words without an option between them can only be a subcommand and its archive.
    if let [first, second, ..] = &args[..]
        && [first, second]
            .iter()
            .all(|it| !it.as_encoded_bytes().starts_with(b"-"))
        && first != "help"
        && command.find_subcommand(first).is_none()
    {
        let reason = format!(
            "{first:?} is not list, verify, prune or unregister. A backup takes one DEST, and its server as --from"
        );
        return holdfast_args::parse(command, [first], |_| Err(reason));
    }
    holdfast_args::parse(command, args, |matches| {
        Ok(match matches.subcommand() {
            None => Task::Write(options(matches)?, source(matches, env)?),
            Some(("list", matches)) => Task::List {
                location: location(matches)?,
                json: matches.get_flag("json"),
            },
            Some(("verify", matches)) => Task::Verify(location(matches)?),
            Some(("prune", matches)) => Task::Prune {
                location: location(matches)?,
                retention: retention(matches).ok_or("prune needs --keep or --keep-last")?,
                dry_run: matches.get_flag("dry-run"),
            },
            Some(("unregister", matches)) => Task::Unregister {
                source: source(matches, env)?,
                name: value(matches, "name"),
            },
            Some((other, _)) => unreachable!("{other} is not a subcommand"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Task, Error> {
        parse(line.split_whitespace().map(OsString::from), |_| None)
    }

    #[test]
    fn durations_have_units() {
        let line = "dir --from a:1,b:2 --follow --keep 7d --interval 250ms --snapshot-every 5m";
        let Ok(Task::Write(options, _)) = read(line) else {
            panic!("rejected");
        };
        assert_eq!(
            options.retention.and_then(|it| it.keep_ms),
            Some(604_800_000)
        );
        assert_eq!(options.interval, Duration::from_millis(250));
        assert_eq!(options.snapshot_every, Duration::from_secs(300));
    }

    #[test]
    fn invalid_arguments_are_reported() {
        for (line, part) in [
            ("--from 7000", "<DEST>"),
            ("dir", "--from is missing"),
            ("dir --from 7000 --keep 7", "not a duration"),
            ("dir --from 7000 --keep 0d", "not a duration"),
            ("dir --from 7000 --interval 1s", "--follow"),
            ("dir --from 7000 --follow --keep-last 3", "add --keep"),
            ("dir --from 7000 --follow --name a/b", "Invalid name"),
            ("list gs://bucket", "neither a directory"),
            ("verfy dir --from 7000", "\"verfy\" is not list"),
            ("prune dir", "needs --keep"),
            ("prune dir --keep-last 0", "--keep-last"),
        ] {
            match read(line) {
                Err(error) => assert!(error.to_string().contains(part), "{line}: {error}"),
                Ok(_) => panic!("{line} was accepted"),
            }
        }
    }
}
