//! Command-line conventions that all `holdfast` commands share, built on [`clap`].
//!
//! An option takes its value as `--name value` or `--name=value`, and the value may start with a
//! hyphen. If an option is repeated, the last value counts. The exit code is 0 after `--help`, 2
//! for an invalid command line, and 1 for a command that fails.

#![forbid(unsafe_code)]

use clap::error::ErrorKind;
use std::ffi::OsString;
use std::fmt::Display;
use std::process::ExitCode;

pub use clap::{Arg, ArgAction, ArgMatches, Command, Error, ValueHint, value_parser};

/// A command. `summary` is its line in the list of commands, and `details` is added in its help.
pub fn command(name: &'static str, summary: &'static str, details: &'static str) -> Command {
    Command::new(name)
        .about(summary)
        .before_help(details)
        .help_template("{about}.\n\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}")
        .args_override_self(true)
        .disable_help_flag(true)
        .arg(help().short('h'))
}

/// The `--help` flag.
pub fn help() -> Arg {
    flag("help", "Print help")
        .action(ArgAction::HelpShort)
        .display_order(usize::MAX)
}

/// `--name`, without a value.
pub fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name)
        .long(name)
        .help(help)
        .action(ArgAction::SetTrue)
}

/// `--name VALUE`. The value is a `String` unless the caller sets a parser.
pub fn option(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    let hint = match value {
        "FILE" => ValueHint::FilePath,
        "DIR" => ValueHint::DirPath,
        "PATH" => ValueHint::AnyPath,
        _ => ValueHint::Other,
    };
    Arg::new(name)
        .long(name)
        .value_name(value)
        .value_hint(hint)
        .help(help)
        .allow_hyphen_values(true)
}

/// The value of an option, if it was given or has a default.
///
/// # Panics
/// The command has no such option, or its parser yields another type.
pub fn value<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, name: &str) -> Option<T> {
    matches.get_one(name).cloned()
}

/// All values of an argument. Panics like [`value`].
pub fn values<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, name: &str) -> Vec<T> {
    matches
        .get_many(name)
        .into_iter()
        .flatten()
        .cloned()
        .collect()
}

/// Parses the arguments that follow a command's name, and converts them to its options.
///
/// # Errors
/// The command line is invalid, `convert` rejects it, or it asks for help. Pass the error to
/// [`report`].
pub fn parse<T>(
    command: Command,
    args: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    convert: impl FnOnce(&ArgMatches) -> Result<T, String>,
) -> Result<T, Error> {
    let name = format!("holdfast {}", command.get_name());
    let mut command = command.bin_name(name).no_binary_name(true);
    let matches = command.try_get_matches_from_mut(args)?;
    convert(&matches).map_err(|reason| command.error(ErrorKind::ValueValidation, reason))
}

/// Prints the help or the usage error, and returns the exit code for it.
pub fn report(error: &Error) -> ExitCode {
    // A closed pipe does not change the outcome.
    let _ = error.print();
    ExitCode::from(if error.use_stderr() { 2 } else { 0 })
}

/// Prints the error of the command `name`, if any, and returns its exit code.
pub fn finish(name: &str, outcome: Result<(), impl Display>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("holdfast {name}: {reason}");
            ExitCode::FAILURE
        }
    }
}
