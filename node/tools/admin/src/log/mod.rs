//! `holdfast log find`: searches an archive or the nodes' own logs for a write, and prints the
//! commands that undo it.

mod advice;
mod flushes;
mod outline;
mod search;
mod skipped;
mod sources;
mod undo;

pub(crate) use search::written_keys;

pub(crate) use search::SPREAD_MS_MAX;

use crate::common::archive;
use crate::common::command_line::environment;
use crate::common::observer::{self, Observer};
use crate::common::screen::Screen;
use crate::common::selectors::{Patterns, time_arg};
use advice::Advice;
use holdfast_archive::format_time;
use holdfast_args::{Arg, ArgMatches, Command, flag, option, value, value_parser};
use holdfast_client::Endpoint;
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
                .value_parser(Endpoint::parse)
                .conflicts_with_all(["node", "host", "port"]),
            Patterns::arg("Only writes to keys that match. Can be repeated"),
            time_arg(
                "since",
                "Only writes from this time on, such as 2026-03-01T14:30:00Z or '1 hour ago'",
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
        Ok((source, search)) => holdfast_args::finish("log find", find(source, search)),
        Err(error) => holdfast_args::report(&error),
    }
}

fn parse(matches: &ArgMatches) -> Result<(Source, Search), String> {
    let (_, matches) = matches.subcommand().expect("a required subcommand");
    let source = match value::<String>(matches, "archive") {
        Some(text) => Source::Archive(archive::location(matches, &text)?),
        None => Source::Nodes {
            observer: Box::new(Observer::from_matches(matches, environment)?),
            seed: observer::seed(matches, environment)
                .ok_or("which log? Specify an archive, or a node with --from")?,
        },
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
    let search = Search {
        query,
        ..Search::default()
    };
    Ok((source, search))
}

fn find(mut source: Source, mut search: Search) -> Result<(), String> {
    let (extent, mut screen) = (source.read(&mut search)?, Screen::new());
    screen.line(&format!("Searched {}.", extent.join(".\n")));
    let widths = search.rows.keys().map(|(_, it)| it.to_string().len());
    let width = widths.max().ok_or(match search.skipped.breaks.is_empty() {
        true => {
            "no write matches. Scripts and some commands are logged under other names, such as \
             PEXPIREAT for EXPIRE: use '*' with --match to list all writes to a key, or 'FT.*' for \
             changes to indexes"
        }
        false => {
            "no write matches, but the damage may hide one. 'holdfast restore' accepts a time \
             before the damage, or the last intact position"
        }
    })?;
    if search.has_more {
        screen.line("Earlier matches are not listed. --limit lists more.");
    }
    let (time, position) = ("TIME", "POSITION");
    screen.line(&format!("\n{time:24}  {position:width$}  DB  COMMAND"));
    for ((time_ms, position), row) in &search.rows {
        let show = |word: &Vec<u8>| match word.is_empty() || word.contains(&b' ') {
            true => format!("\"{}\"", word.escape_ascii()),
            false => word.escape_ascii().to_string(),
        };
        let (db, text) = (row.db, Vec::from_iter(row.words.iter().map(show)).join(" "));
        let time = row.has_time.then(|| format_time(*time_ms));
        let (time, position) = (time.unwrap_or("unknown".into()), position.to_string());
        screen.line(&format!("{time:24}  {position:width$}  {db:<2}  {text}"));
    }
    screen.line(&Advice::of(&search, &source));
    Ok(())
}
