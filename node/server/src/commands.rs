//! The table of commands. Dispatch, help, shell completions and manual pages derive from it.

use crate::{generate, proxy};
use holdfast_admin::{
    backup, config, enable_tls, form, local_cluster, log, make_cluster, make_durable, migrate,
    operate, restore, standby, status, upgrade,
};
use holdfast_args::{Arg, Command, ValueHint, flag, option};
use holdfast_offline::{check_aof, check_rdb, log_entry, rebuild};
use std::env::ArgsOs;
use std::ffi::OsString;
use std::process::ExitCode;
use std::vec::IntoIter;

/// One command of `holdfast`.
pub struct Tool {
    name: &'static str,
    definition: fn() -> Command,
    /// Takes the name of the program, and the arguments that follow the command's name.
    pub run: fn(&str, ArgsOs) -> ExitCode,
}

const fn tool(
    name: &'static str,
    definition: fn() -> Command,
    run: fn(&str, ArgsOs) -> ExitCode,
) -> Tool {
    Tool {
        name,
        definition,
        run,
    }
}

/// Runs `apply`, which is often the main process of a container.
fn apply(args: ArgsOs) -> ExitCode {
    match holdfast_process::exit_on_signals_as_init() {
        Ok(()) => operate::run(operate::apply_command(), args),
        Err(error) => {
            holdfast_args::finish("apply", Err(format!("cannot handle signals: {error}")))
        }
    }
}

/// Runs a command that checks a file, and parses its arguments as Valkey's program does.
fn check(command: Command, args: ArgsOs, run: fn(IntoIter<OsString>) -> ExitCode) -> ExitCode {
    let args = Vec::from_iter(args);
    // Their messages would quote the URL with its password.
    if args.iter().any(|it| it.to_string_lossy().contains("://")) {
        return holdfast_args::finish(command.get_name(), Err("expected a file, not a URL"));
    }
    holdfast_args::print_help_if_asked(command, &args).unwrap_or_else(|| run(args.into_iter()))
}

#[rustfmt::skip]
static TOOLS: &[Tool] = &[
    tool("server", server, |program, args| crate::server(&format!("{program} server"), args)),
    tool("proxy", proxy::command, |_, args| proxy::run(args)),
    tool("local-server", local_cluster::server_command, |_, args| local_cluster::run_server(args)),
    tool("local-cluster", local_cluster::command, |_, args| local_cluster::run(args)),
    tool("status", status::command, |_, args| status::run(args)),
    tool("apply", operate::apply_command, |_, args| apply(args)),
    tool("shard", operate::shard_command, |_, args| operate::run(operate::shard_command(), args)),
    tool("node", operate::node_command, |_, args| operate::run(operate::node_command(), args)),
    tool("rebalance", operate::rebalance_command, |_, args| operate::run(operate::rebalance_command(), args)),
    tool("restart", operate::restart_command, |_, args| operate::run(operate::restart_command(), args)),
    tool("upgrade", upgrade::command, |_, args| upgrade::run(args)),
    tool("config", config::command, |_, args| config::run(args)),
    tool("form", form::command, |_, args| form::run(args)),
    tool("enable-tls", enable_tls::command, |_, args| enable_tls::run(args)),
    tool("migrate", migrate::command, |_, args| migrate::run(args)),
    tool("standby", standby::command, |_, args| standby::run(args)),
    tool("backup", backup::command, |_, args| backup::run(args)),
    tool("restore", restore::command, |_, args| restore::run(args)),
    tool("log", log::command, |_, args| log::run(args)),
    tool("make-durable", make_durable::command, |_, args| make_durable::run(args)),
    tool("make-cluster", make_cluster::command, |_, args| make_cluster::run(args)),
    tool("bench", holdfast_bench::command_line::command, |_, args| holdfast_bench::app::main(args)),
    tool("check-rdb", check_rdb, |_, args| check(check_rdb(), args, check_rdb::run)),
    tool("check-aof", check_aof, |_, args| check(check_aof(), args, check_aof::run)),
    tool("rebuild-shard", rebuild::command, |_, args| rebuild::run(args)),
    tool("log-entry", log_entry::command, |_, args| log_entry::run(args)),
    tool("completions", generate::completions_command, |_, args| generate::completions(args)),
    tool("man", generate::man_command, |_, args| generate::man(args)),
];

const SYNOPSIS: &str = "\
Common forms:
  holdfast server [file.conf] [--directive value ...]
  holdfast proxy HOST:PORT...
  holdfast status HOST:PORT
  holdfast migrate --from HOST:PORT --to HOST:PORT
  holdfast backup DEST --from HOST:PORT [--follow]
  holdfast restore FILE... --to HOST:PORT
  holdfast make-cluster --node HOST:PORT
  holdfast check-rdb FILE [--format table|info|csv] [--stats] [--output FILE]
  holdfast check-aof [--fix | --truncate-to-timestamp TIME] FILE

Run 'holdfast help COMMAND' for the options of a command.";

pub fn find(name: &str) -> Option<&'static Tool> {
    TOOLS.iter().find(|tool| tool.name == name)
}

/// The definition of the whole command line.
pub fn program() -> Command {
    holdfast_args::group("holdfast", env!("CARGO_PKG_DESCRIPTION"))
        .bin_name("holdfast")
        .after_help(SYNOPSIS)
        .arg(flag("version", "Print the version").short('v'))
        .subcommands(TOOLS.iter().map(|tool| (tool.definition)()))
}

// The next three commands parse their arguments themselves, as Valkey's programs do. Their
// definitions only serve help, completions and manual pages.

fn file(help: &'static str) -> Arg {
    Arg::new("file")
        .value_name("FILE")
        .value_hint(ValueHint::FilePath)
        .help(help)
}

fn server() -> Command {
    let details = "Takes the same configuration file and directives as valkey-server.";
    holdfast_args::command("server", "Run a server", details)
        .override_usage("holdfast server [file.conf] [--directive value ...]")
        .arg(file("The configuration file"))
}

fn check_rdb() -> Command {
    holdfast_args::command(
        "check-rdb",
        "Check an RDB file",
        "Takes the same arguments as valkey-check-rdb.",
    )
    .override_usage("holdfast check-rdb <FILE> [OPTIONS]")
    .args([
        file("The RDB file").required(true),
        flag("stats", "Print statistics about the keys"),
        option("format", "FORMAT", "The format of the statistics")
            .value_parser(["table", "info", "csv"]),
        option("output", "FILE", "Write the statistics to this file"),
        option(
            "export",
            "FILE",
            "Copy a .snapshot file and its cold values to this new RDB file, and check that",
        ),
    ])
}

fn check_aof() -> Command {
    holdfast_args::command(
        "check-aof",
        "Check or repair an append-only file",
        "Takes the same arguments as valkey-check-aof.",
    )
    .args([
        file("The manifest, or a single append-only file").required(true),
        flag("fix", "Truncate the file at the first error"),
        option(
            "truncate-to-timestamp",
            "TIME",
            "Remove the commands after this time, such as a Unix time",
        ),
    ])
}
