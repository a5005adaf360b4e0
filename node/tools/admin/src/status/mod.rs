//! `holdfast status`: the health of a cluster or server on one screen.

mod differences;
mod render;

use crate::common::command_line::environment;
use crate::common::inspection::{self, printable};
use crate::common::observer::Observer;
use holdfast_args::{ArgMatches, Command, flag, option, time, value};
use holdfast_planner::report::split_address;
use holdfast_planner::status::{Problem, Severity, Status, Verdict};
use render::Style;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const WAIT_INTERVAL: Duration = Duration::from_millis(200);

const DETAILS: &str = "\
Finds all nodes from the address of any one, and lists each problem with its remedy. It changes \
nothing, and works without a quorum.

The exit code is 0 if the system is healthy, 1 if it is at risk, and 2 if some data is not served \
or no node answers.";

/// The definition of the command line.
pub fn command() -> Command {
    let wait = "Wait until it is healthy, at most for a time such as 30s or 5m";
    holdfast_args::command("status", "Show the health of a cluster or server", DETAILS)
        .args([
            flag("json", "Print the status as one line of JSON"),
            flag("all", "List every node and problem of a large cluster"),
            flag("expect-backup", "Warn if no continuous backup is running"),
            flag("watch", "Refresh every second"),
            option("wait-healthy", "DURATION", wait).value_parser(time::duration),
        ])
        .args(inspection::args())
}

/// Runs the command with the arguments that follow `status`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    match holdfast_args::parse(command(), args, Monitor::new).map(Monitor::run) {
        Ok(Verdict::Healthy) => ExitCode::SUCCESS,
        Ok(Verdict::AtRisk) => ExitCode::from(1),
        Ok(Verdict::NotServing) => ExitCode::from(2),
        Err(error) => holdfast_args::report(&error),
    }
}

struct Monitor {
    observer: Observer,
    seed: String,
    /// The members' addresses in the latest round that found any.
    remembered: Vec<String>,
    style: Style,
    is_terminal: bool,
    is_json: bool,
    is_watching: bool,
    expects_backup: bool,
    wait: Option<Duration>,
}

impl Monitor {
    fn new(matches: &ArgMatches) -> Result<Monitor, String> {
        let is_terminal =
            io::stdout().is_terminal() && environment("TERM").as_deref() != Some("dumb");
        Ok(Monitor {
            observer: Observer::from_matches(matches, environment)?,
            seed: inspection::seed(matches, environment),
            remembered: Vec::new(),
            style: Style {
                has_color: is_terminal && environment("NO_COLOR").is_none_or(|it| it.is_empty()),
                lists_all: matches.get_flag("all"),
            },
            is_terminal,
            is_json: matches.get_flag("json"),
            is_watching: matches.get_flag("watch"),
            expects_backup: matches.get_flag("expect-backup"),
            wait: value(matches, "wait-healthy"),
        })
    }

    fn run(mut self) -> Verdict {
        let started = Instant::now();
        let mut headline = String::new();
        loop {
            let status = self.observe();
            let verdict = match self.wait {
                Some(_) if status.is_settled() => Verdict::Healthy,
                _ => status.verdict,
            };
            let is_last = match self.wait {
                Some(limit) => verdict == Verdict::Healthy || started.elapsed() >= limit,
                None => !self.is_watching,
            };
            if is_last || self.is_watching {
                if self.print(&status).is_err() || is_last {
                    return verdict;
                }
            } else if status.headline != headline {
                let _ = writeln!(io::stderr(), "waiting: {}", printable(&status.headline));
                headline = status.headline;
            }
            self.observer.pause(if self.is_watching {
                WATCH_INTERVAL
            } else {
                WAIT_INTERVAL
            });
        }
    }

    /// Uses the remembered addresses only if the seed is down or has left. Otherwise a removed node
    /// would stay in the list for as long as it runs.
    fn observe(&mut self) -> Status {
        let mut status = Status::of(&self.observer.observe(std::slice::from_ref(&self.seed)));
        if status.shards.is_empty() && !self.remembered.is_empty() {
            status = Status::of(&self.observer.observe(&self.remembered));
        }
        if !status.shards.is_empty() {
            let members = status.nodes.iter().filter(|node| !node.shards.is_empty());
            let names = members.map(|node| node.name.clone());
            self.remembered = names.filter(|it| split_address(it).is_some()).collect();
        }
        differences::name_keys(&mut status, self.observer.login());
        if self.expects_backup {
            expect_backup(&mut status);
        }
        status
    }

    fn print(&self, status: &Status) -> io::Result<()> {
        let mut out = io::stdout().lock();
        if self.is_json {
            return writeln!(out, "{}", printable(&status.to_json()));
        }
        let mut lines = render::lines(status, self.style);
        if !(self.is_watching && self.is_terminal) {
            lines.extend(self.is_watching.then(String::new));
            return writeln!(out, "{}", lines.join("\n"));
        }
        // Keep the verdict from scrolling away, and overwrite in place to avoid flicker.
        let rows = rustix::termios::tcgetwinsize(&out).map_or(0, |it| usize::from(it.ws_row));
        if rows > 2 && lines.len() >= rows {
            let hidden = lines.split_off(rows - 2).len();
            lines.push(format!("({hidden} more lines)"));
        }
        let (no_wrap, wrap) = ("\x1b[?7l", "\x1b[?7h");
        write!(
            out,
            "\x1b[H{no_wrap}{}\x1b[K{wrap}\n\x1b[J",
            lines.join("\x1b[K\n")
        )?;
        out.flush()
    }
}

/// Warns if no shard has an archive. The nodes cannot tell that from an archiver that fails before
/// it registers, or never starts.
fn expect_backup(status: &mut Status) {
    let has_archive = status.shards.iter().any(|it| it.archive_lag_ms.is_some());
    // Only a primary reports the archives.
    if has_archive || status.verdict == Verdict::NotServing {
        return;
    }
    let message = "no continuous backup is running";
    if status.is_settled() {
        (status.verdict, status.headline) = (Verdict::AtRisk, message.into());
    }
    let problem = Problem {
        severity: Severity::Warning,
        kind: "archive_missing",
        shard: None,
        node: None,
        message: message.into(),
        remedy: "Start holdfast backup --follow, or check its log.".into(),
    };
    let at = (status.problems).partition_point(|it| it.severity >= problem.severity);
    status.problems.insert(at, problem);
}
