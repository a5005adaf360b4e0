//! Command-line parsing for `holdfast restore`.

use crate::common::command_line::{Environment, TO};
use crate::common::peer::Server;
use holdfast_args::{Arg, ArgAction, Command, Error, flag, value_parser, values};
use std::ffi::OsString;
use std::path::PathBuf;

const DETAILS: &str = "\
Loads the keys, functions and search indexes of RDB files (Redis, Valkey, Holdfast) into a running \
server or cluster, which clients can use meanwhile. The files and the server are checked before \
anything changes. Run the same command again to resume an interrupted restore.";

/// The definition of the command line.
pub fn command() -> Command {
    let files = Arg::new("files")
        .value_name("FILE")
        .help("RDB files, or directories that hold a backup, such as that of a cluster")
        .value_parser(value_parser!(PathBuf))
        .action(ArgAction::Append);
    holdfast_args::command(
        "restore",
        "Load RDB files into a running server or cluster",
        DETAILS,
    )
    .override_usage("holdfast restore <FILE>... --to <HOST:PORT> [OPTIONS]")
    .args(TO.only_args("The server, or any node of the cluster"))
    .args([
        files,
        flag(
            "replace",
            "Overwrite existing keys and definitions, which are kept by default",
        ),
        flag(
            "dry-run",
            "Run the checks, show what would be restored, and change nothing",
        ),
        flag(
            "damaged",
            "Restore what precedes the damage in a corrupt file",
        ),
        flag(
            "ignore-maxmemory",
            "Restore even if the keys exceed maxmemory, and accept evictions",
        ),
    ])
}

#[derive(Clone, Debug)]
pub struct Options {
    pub files: Vec<PathBuf>,
    pub to: Server,
    pub replace: bool,
    pub dry_run: bool,
    pub damaged: bool,
    pub ignore_maxmemory: bool,
}

/// Parses the arguments that follow the command's name.
///
/// # Errors
/// The command line is invalid, or asks for help.
pub fn parse(args: impl IntoIterator<Item = OsString>, env: Environment) -> Result<Options, Error> {
    holdfast_args::parse(command(), args, |matches| {
        let files = values(matches, "files");
        if files.is_empty() {
            return Err("which file? Specify an RDB file, or a directory of RDB files".to_owned());
        }
        Ok(Options {
            files,
            to: TO.only_server(matches, env)?,
            replace: matches.get_flag("replace"),
            dry_run: matches.get_flag("dry-run"),
            damaged: matches.get_flag("damaged"),
            ignore_maxmemory: matches.get_flag("ignore-maxmemory"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Options, Error> {
        let variable = |name: &str| (name == "HOLDFAST_TO_PASSWORD").then(|| "secret".to_owned());
        parse(line.split_whitespace().map(OsString::from), variable)
    }

    #[test]
    fn files_and_options_in_any_order() {
        let options =
            read("a=1.rdb --to=10.0.0.2:7000 --replace b.rdb --to-user ann").expect("valid");
        assert_eq!(options.files, ["a=1.rdb", "b.rdb"].map(PathBuf::from));
        assert_eq!(options.to.place.to_string(), "10.0.0.2:7000");
        assert_eq!(options.to.target.user.as_deref(), Some("ann"));
        assert_eq!(options.to.target.password.as_deref(), Some("secret"));
        assert!(options.replace && !options.dry_run && !options.damaged);
        assert!(read("--help").is_err_and(|help| !help.use_stderr()));
    }

    #[test]
    fn the_common_options_name_the_server() {
        let to = read("a --host db -p 7000 --pass x").expect("valid").to;
        assert_eq!(to.place.to_string(), "db:7000");
        assert_eq!(to.target.password.as_deref(), Some("x"));
    }

    #[test]
    fn invalid_arguments_are_reported() {
        for (line, part) in [
            ("--to 7000", "which file"),
            ("a", "--to is missing"),
            ("a --to", "value is required"),
            ("a --to x", "'x' for '--to"),
            ("a --to 7000 -p 7001", "cannot be used with"),
            ("a --to 7000 --speed", "'--speed'"),
            ("a --to 7000 --replace=1", "unexpected value"),
            ("a --to 7000 --insecure", "--tls"),
        ] {
            match read(line) {
                Err(error) => assert!(error.to_string().contains(part), "{line}: {error}"),
                Ok(_) => panic!("{line} was accepted"),
            }
        }
    }
}
