//! `holdfast log find`: searches an archive or the nodes' own logs for a write, and prints the
//! commands that undo it.

mod flushes;
mod search;
mod shell;
mod skipped;
mod sources;
mod transactions;
mod undo;

use crate::common::archive;
use crate::common::command_line::{environment, parse_place};
use crate::common::observer::{self, Observer};
use crate::common::screen::Screen;
use crate::common::selectors::{Patterns, time_arg};
use holdfast_archive::format_time;
use holdfast_args::{Arg, ArgMatches, Command, flag, option, value, value_parser};
use holdfast_client::Place;
use search::{Query, Search};
use sources::Source;
use std::ffi::OsString;
use std::process::ExitCode;

const DETAILS: &str = "\
Lists the committed writes of all shards that match, and prints the commands that undo them. It \
reads an archive of 'holdfast backup', or the recent log of a running durable server or cluster.

The log has effects instead of the clients' commands: EXPIRE appears as PEXPIREAT, and a script as \
the writes that it made. The exit code is 1 if nothing is found.";

/// The definition of the command line.
pub fn command() -> Command {
    let find = holdfast_args::command("find", "Find a write, such as FLUSHALL", DETAILS)
        .override_usage("holdfast log find <COMMAND> <ARCHIVE | --from <HOST:PORT>> [OPTIONS]")
        .args([
            Arg::new("command")
                .value_name("COMMAND")
                .help("A command's name, or a pattern such as 'FLUSH*' or '*'")
                .required(true),
            Arg::new("archive")
                .value_name("ARCHIVE")
                .help("A directory, or s3://BUCKET/PREFIX")
                .conflicts_with_all(["from", "node", "host", "port"]),
            option("from", "HOST:PORT", "Any node of the server or cluster")
                .value_parser(parse_place)
                .conflicts_with_all(["node", "host", "port"]),
            Patterns::arg("Only writes to keys that match. Can be repeated"),
            time_arg(
                "since",
                "Only writes from this time on, such as 2026-03-01T14:30:00Z",
            ),
            time_arg("until", "Only writes up to this time"),
            flag("damaged", "Skip the damaged parts of an archive").requires("archive"),
            option("limit", "COUNT", "How many of the latest writes to list")
                .value_parser(value_parser!(u32).range(1..=100_000))
                .default_value("20"),
        ])
        .args(observer::args())
        .args(archive::args());
    holdfast_args::command("log", "Search the log for a write to undo", DETAILS)
        .subcommand_required(true)
        .subcommand(find)
}

/// Runs the command with the arguments that follow `log`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    match holdfast_args::parse(command(), args, parse) {
        Ok((source, query)) => holdfast_args::finish("log find", find(source, query)),
        Err(error) => holdfast_args::report(&error),
    }
}

fn parse(matches: &ArgMatches) -> Result<(Source, Query), String> {
    let (_, matches) = matches.subcommand().expect("a required subcommand");
    let source = match value::<String>(matches, "archive") {
        Some(text) => Source::Archive(archive::location(matches, &text)?),
        None => {
            let from = value::<Place>(matches, "from").map(|place| place.to_string());
            let seed = from.or_else(|| observer::seed(matches, environment));
            Source::Nodes {
                seed: seed.ok_or("which log? Specify an archive, or a node with --from")?,
                observer: Box::new(Observer::from_matches(matches, environment)?),
            }
        }
    };
    let query = Query {
        command: value(matches, "command").expect("a required argument"),
        patterns: Patterns::from_matches(matches),
        since_ms: value(matches, "since"),
        until_ms: value(matches, "until").unwrap_or(u64::MAX),
        skips_damage: matches.get_flag("damaged"),
        limit: value::<u32>(matches, "limit").expect("a default") as usize,
    };
    if let Some((name, _)) = query.command.split_once(' ') {
        return Err(format!(
            "give only the command's name, '{name}'. --match selects keys"
        ));
    }
    if query.command.contains('/') {
        return Err("give the command's name first, and then the archive".into());
    }
    if query.since_ms > Some(query.until_ms) {
        return Err("--since is later than --until".into());
    }
    Ok((source, query))
}

fn find(mut source: Source, query: Query) -> Result<(), String> {
    let (mut screen, mut search) = (Screen::new(), Search::new(query));
    let extent = source.read(&mut search)?;
    screen.line(&format!("Searched {extent}."));
    if search.hits.is_empty() && !search.skipped.breaks.is_empty() {
        return Err(
            "no write matches, but the damage may hide one. 'holdfast restore' accepts a time \
             before the damage, or the last intact position"
                .to_owned(),
        );
    }
    if search.hits.is_empty() {
        return Err(
            "no write matches. Scripts and some commands are logged under other names, such as \
             PEXPIREAT for EXPIRE: use '*' with --match to list all writes to a key, or 'FT.*' for \
             changes to indexes"
                .to_owned(),
        );
    }
    if search.has_more {
        screen.line("Earlier matches are not listed. --limit lists more.");
    }
    let widths = search.hits.iter().map(|it| it.position.to_string().len());
    let width = widths.max().unwrap_or(0);
    screen.line(&format!(
        "\n{:24}  {:width$}  DB  COMMAND",
        "TIME", "POSITION"
    ));
    for hit in &search.hits {
        let time = if hit.has_time {
            format_time(hit.time_ms)
        } else {
            "unknown".to_owned()
        };
        let (position, db, text) = (hit.position.to_string(), hit.db, hit.text());
        screen.line(&format!("{time:24}  {position:width$}  {db:<2}  {text}"));
    }
    screen.line(&undo::advice(&search, &source).join("\n"));
    Ok(())
}
