//! Command-line parsing for `holdfast standby`.

use super::driver::Driver;
use super::site::Site;
use crate::common::command_line::{FROM, NODE, TO, environment, timeout_arg};
use crate::common::driver::confirm;
use crate::common::peer::Server;
use crate::common::screen::Screen;
use holdfast_args::{ArgMatches, Command, ValueHint, flag, option, value};
use holdfast_client::options;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

const CREATE: &str = "\
Makes an empty durable server or cluster follow another, and waits for the initial copy. Run it \
again to resume, after adding or removing a shard, or to make a former source the standby after \
'promote'. The standby receives the source's users and passwords.";
const SWITCHOVER: &str = "\
Stops writes at the source, lets the standby catch up, and reverses the roles. No write is lost. If \
the command is interrupted, run it again with the site that should be the source.";
const PROMOTE: &str = "\
Makes a standby writable after the loss of its source. Writes that it has not received are lost. A \
source that still runs accepts writes until it reaches the promoted site.";
const REMOVE: &str = "Both sites keep their data, and accept writes independently.";

/// The definition of the command line.
pub fn command() -> Command {
    let action = |name, summary, details| {
        holdfast_args::command(name, summary, details)
            .arg(flag("yes", "Do not ask for confirmation").short('y'))
            .arg(timeout_arg(
                "Fail if a step is blocked for this long",
                TIMEOUT,
            ))
            .args(options::login_args())
    };
    let ignore_maxmemory = || flag("ignore-maxmemory", "Proceed even if the data may not fit");
    let source = || FROM.args("Any node of the other site [default: its recorded addresses]");
    let target = || TO.args("Any node of the site that becomes the source");
    holdfast_args::group("standby", "Manage a standby at another site")
        .subcommand_required(true)
        .subcommands([
            action("create", "Create a standby", CREATE)
                .args(FROM.args("Any node of the source"))
                .args(TO.args("Any node of the standby"))
                .args([
                    flag(
                        "replace",
                        "Delete the standby's data, and copy the source again",
                    ),
                    ignore_maxmemory(),
                    option(
                        "save-dir",
                        "DIR",
                        "Where to save a former source's unshipped writes",
                    )
                    .value_hint(ValueHint::DirPath)
                    .default_value("."),
                ]),
            action(
                "switchover",
                "Reverse the roles without losing a write",
                SWITCHOVER,
            )
            .arg(ignore_maxmemory())
            .args(target())
            .args(source()),
            action("promote", "Replace a lost source", PROMOTE)
                .args(target())
                .args(source()),
            action("remove", "End the relationship", REMOVE)
                .args(NODE.args("Any node of either site"))
                .arg(flag(
                    "force",
                    "Proceed even if the other site rejects the login",
                ))
                .args(source()),
        ])
}

pub struct Options {
    pub action: String,
    /// `--to`, or `--node`.
    pub to: Server,
    pub from: Option<Server>,
    pub timeout: Duration,
    pub matches: ArgMatches,
}

impl Options {
    pub fn confirm(&self, screen: &mut Screen) -> Result<(), String> {
        if self.matches.get_flag("yes") {
            Ok(())
        } else {
            confirm(screen)
        }
    }

    pub fn driver(&self, from: Site, to: Site) -> Driver {
        Driver {
            from,
            to,
            screen: Screen::new(),
            timeout: self.timeout,
        }
    }
}

pub fn read(matches: &ArgMatches) -> Result<Options, String> {
    let (action, matches) = matches.subcommand().expect("a required subcommand");
    let to = if action == "remove" { NODE } else { TO };
    let tls = options::tls(matches, FROM.is_secure(matches) || to.is_secure(matches))?;
    let needs_from = action == "create"
        || matches.get_flag("from-tls")
        || ["from", "from-user", "from-password"]
            .iter()
            .any(|it| matches.contains_id(it));
    let from = needs_from.then(|| FROM.server(matches, tls.as_ref(), environment));
    Ok(Options {
        action: action.to_owned(),
        from: from.transpose()?,
        to: to.server(matches, tls.as_ref(), environment)?,
        timeout: value(matches, "timeout").unwrap_or(TIMEOUT),
        matches: matches.clone(),
    })
}
