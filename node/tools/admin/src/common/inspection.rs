//! What the read-only commands share: the address argument, and safe output of what nodes report.

use super::command_line::{Environment, environment};
use super::observer::{self, Observer};
use holdfast_args::{Arg, ArgMatches, Command, Error};
use holdfast_client::Endpoint;
use std::ffi::OsString;

/// The observer's options, and the address as a positional argument.
pub fn args() -> impl Iterator<Item = Arg> {
    let address = Arg::new("address")
        .value_name("ADDRESS")
        .help("Any node, as HOST:PORT, a URL or a local port [default: 127.0.0.1:6379]")
        .value_parser(Endpoint::parse)
        .conflicts_with_all(["node", "host", "port"]);
    std::iter::once(address).chain(observer::args())
}

/// Returns the address from [`args`], or the default.
pub fn seed(matches: &ArgMatches, env: Environment) -> String {
    observer::seed(matches, env).unwrap_or_else(|| observer::DEFAULT_SEED.into())
}

/// Parses a command line whose only subcommand takes [`args`]. Returns the observer, the seed and
/// the subcommand's arguments.
pub fn parse(
    command: Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<(Observer, String, ArgMatches), Error> {
    holdfast_args::parse(command, args, |matches| {
        let (_, matches) = matches.subcommand().expect("a required subcommand");
        let observer = Observer::from_matches(matches, environment)?;
        Ok((observer, seed(matches, environment), matches.clone()))
    })
}

/// Removes the characters with which a node could control the terminal or reorder text.
pub fn printable(text: &str) -> String {
    let is_bidi = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|c: char| c.is_control() || is_bidi(c), "")
}
