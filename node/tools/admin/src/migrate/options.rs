//! Command-line parsing for `holdfast migrate`.

use crate::common::command_line::{Environment, FROM, TO, timeout_arg};
use crate::common::peer::Server;
use crate::common::waits::STALL_TIMEOUT;
use holdfast_args::{ArgMatches, Command, Error, ValueHint, flag, option, value};
use holdfast_client::options;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

const DETAILS: &str = "\
Moves the data, users and clients of a running Redis (6.2 to 8.8) or Valkey (7.2 to 9.1) server to a \
running Holdfast server, while clients write. It asks before the switch. The old server then follows \
the new one, so that going back loses nothing. Run the same command again to resume an interrupted \
move. The servers reach each other at the given addresses.

With --to-file, moves a whole Valkey, Redis (7.0 to 8.8) or plain Holdfast cluster to durable shards. \
The file lists one shard of empty nodes per old primary, as for 'holdfast apply'.";

/// The definition of the command line.
pub fn command() -> Command {
    holdfast_args::command(
        "migrate",
        "Move a running Redis or Valkey server or cluster to Holdfast",
        DETAILS,
    )
    .override_usage(
        "holdfast migrate --from <HOST:PORT> --to <HOST:PORT> [OPTIONS]\n       \
         holdfast migrate --from <HOST:PORT> --to-file <FILE> [OPTIONS]",
    )
    .args(options::login_args())
    .args(FROM.args("The old server, or any node of the old cluster"))
    .args(TO.args("The new server"))
    .args([
        option(
            "to-file",
            "FILE",
            "The durable shards that replace a cluster",
        )
        .value_hint(ValueHint::FilePath)
        .conflicts_with_all([
            "to",
            "to-user",
            "to-password",
            "to-tls",
            "ignore-clients",
            "no-appendonly",
        ]),
        flag(
            "force",
            "With --to-file: accept shards that cannot lose a node",
        )
        .conflicts_with("to"),
        flag(
            "ignore-settings",
            "Proceed even if clients could not log in, or settings that they depend on differ",
        ),
        flag(
            "dry-run",
            "Show the next step and what is not copied or not supported, and change nothing",
        ),
        flag("replace", "Delete the data of the new server"),
        flag("yes", "Do not ask for confirmation").short('y'),
        flag("back", "Move the clients back to the old server"),
        flag(
            "finish",
            "Detach the old server, which makes the move final. With --back: detach the new one",
        ),
        flag(
            "ignore-clients",
            "Detach it even if clients, such as monitoring tools, connect to it",
        ),
        flag("no-compare", "Switch without comparing the two copies"),
        flag(
            "no-appendonly",
            "Switch even if only the old server has an append-only file",
        ),
        flag(
            "ignore-maxmemory",
            "Switch even if a node can evict keys, or the data exceeds maxmemory. Evicted keys \
             are lost on both servers",
        ),
        timeout_arg(
            "Fail if the copy makes no progress for this long",
            STALL_TIMEOUT,
        ),
    ])
}

#[derive(Clone, Debug)]
pub enum Destination {
    Server(Box<Server>),
    /// The file that lists them.
    Shards(PathBuf),
}

#[derive(Clone, Debug)]
pub struct Options {
    pub from: Server,
    pub to: Destination,
    pub dry_run: bool,
    pub replace: bool,
    pub yes: bool,
    pub back: bool,
    pub finish: bool,
    pub ignore_clients: bool,
    pub compare: bool,
    pub needs_log: bool,
    pub ignore_maxmemory: bool,
    pub ignore_settings: bool,
    pub force: bool,
    pub timeout: Duration,
}

/// Parses the arguments that follow the command's name.
///
/// # Errors
/// The command line is invalid, or asks for help.
pub fn parse(args: impl IntoIterator<Item = OsString>, env: Environment) -> Result<Options, Error> {
    holdfast_args::parse(command(), args, |matches| {
        let (from, to) = sides(matches, env)?;
        Ok(Options {
            from,
            to,
            dry_run: matches.get_flag("dry-run"),
            replace: matches.get_flag("replace"),
            yes: matches.get_flag("yes"),
            back: matches.get_flag("back"),
            finish: matches.get_flag("finish"),
            ignore_clients: matches.get_flag("ignore-clients"),
            compare: !matches.get_flag("no-compare"),
            needs_log: !matches.get_flag("no-appendonly"),
            ignore_maxmemory: matches.get_flag("ignore-maxmemory"),
            ignore_settings: matches.get_flag("ignore-settings"),
            force: matches.get_flag("force"),
            timeout: value(matches, "timeout").unwrap_or(STALL_TIMEOUT),
        })
    })
}

fn sides(matches: &ArgMatches, env: Environment) -> Result<(Server, Destination), String> {
    let tls = options::tls(matches, FROM.is_secure(matches) || TO.is_secure(matches))?;
    let mut from = FROM.server(matches, tls.as_ref(), env)?;
    if let Some(file) = value::<String>(matches, "to-file") {
        // Both sides are one cluster, so the login of the other cluster commands applies.
        let login = &mut from.target;
        login.is_login_optional = false;
        if login.user.is_none() && (login.password.is_some() || login.password_file.is_some()) {
            login.user = env("HOLDFAST_USER").filter(|it| !it.is_empty());
        }
        return Ok((from, Destination::Shards(file.into())));
    }
    let to = TO.server(matches, tls.as_ref(), env)?;
    if from.place == to.place {
        return Err("--from and --to are one server".to_owned());
    }
    if from.target.address.is_local() != to.target.address.is_local() {
        return Err(
            "one of the addresses is valid on this machine only: specify an address that the \
             other server can reach"
                .to_owned(),
        );
    }
    Ok((from, Destination::Server(Box::new(to))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Options, Error> {
        let variable = |name: &str| (name == "HOLDFAST_TO_PASSWORD").then(|| "secret".to_owned());
        parse(line.split_whitespace().map(OsString::from), variable)
    }

    fn server(to: &Destination) -> &Server {
        match to {
            Destination::Server(server) => server,
            Destination::Shards(_) => panic!("not a server"),
        }
    }

    #[test]
    fn options_in_all_their_forms() {
        let options = read(
            "--from 10.0.0.1:6379 --to=10.0.0.2:7000 --from-user ann --from-password x --yes --back",
        ).expect("valid");
        assert_eq!(options.from.place.to_string(), "10.0.0.1:6379");
        assert_eq!(options.from.target.user.as_deref(), Some("ann"));
        assert_eq!(options.from.target.password.as_deref(), Some("x"));
        assert_eq!(
            server(&options.to).target.password.as_deref(),
            Some("secret")
        );
        assert!(options.yes && options.back && options.compare && options.needs_log);
        assert!(!options.finish && !options.replace && !options.dry_run);
        assert!(read("--help").is_err_and(|help| !help.use_stderr()));
    }

    #[test]
    fn a_servers_own_option_overrides_the_common_one() {
        let line = "--from 1 --to 3 --to 2 --user ann -a common --from-password -own";
        let Options { from, to, .. } = read(line).expect("valid");
        let to = server(&to);
        assert_eq!(from.target.password.as_deref(), Some("-own"));
        assert_eq!(to.target.password.as_deref(), Some("common"));
        assert_eq!((to.target.user.as_deref(), to.place.port), (Some("ann"), 2));
    }

    #[test]
    fn each_url_has_its_own_login_and_tls() {
        let line = "--from rediss://ann:x@old --to new:1 --insecure";
        let Options { from, to, .. } = read(line).expect("valid");
        let (from, to) = (&from.target, &server(&to).target);
        assert_eq!(from.address.to_string(), "old:6379");
        assert_eq!(
            (from.user.as_deref(), to.user.as_deref()),
            (Some("ann"), None)
        );
        assert_eq!(from.password.as_deref(), Some("x"));
        assert_eq!(to.password.as_deref(), Some("secret"));
        assert!(from.tls.is_some() && to.tls.is_none());
    }

    #[test]
    fn errors_name_the_problem() {
        for (line, part) in [
            ("--from 1", "--to is missing"),
            ("--to 1", "--from is missing"),
            ("--from 1 --to 2 --to-file f", "cannot be used"),
            ("--from", "value is required"),
            ("--from 1 --to x:y", "'x:y' for '--to"),
            ("--from 1 --to /socket", "host and a port"),
            ("--from 7000 --to 127.0.0.1:7000", "one server"),
            ("--from 7000 --to 10.0.0.1:7000", "this machine only"),
            ("--from 1 --to 2 --speed 9", "'--speed'"),
            ("--from 1 --to 2 --yes=1", "unexpected value"),
            ("--from 1 --to 2 --insecure", "--tls"),
            ("--from 1 --to 2 --tls --cacert /nothing", "/nothing"),
            ("--from 1 --to rediss://:2 --cacert /nothing", "/nothing"),
            ("--from redis://:1/3 --to 2", "remove /3"),
            ("--from 1 --to 2 --tls --insecure --cert a", "together"),
        ] {
            match read(line) {
                Err(error) => assert!(error.to_string().contains(part), "{line}: {error}"),
                Ok(_) => panic!("{line} was accepted"),
            }
        }
    }
}
