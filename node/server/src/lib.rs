//! What the program does, by the name and the first word that it is called with.

use holdfast_process::run::{self, Build};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

const COMMANDS: [&str; 11] = [
    "server",
    "local-server",
    "local-cluster",
    "form",
    "migrate",
    "restore",
    "make-durable",
    "make-cluster",
    "bench",
    "check-rdb",
    "check-aof",
];

const USAGE: &str = "usage: holdfast server [file.conf] [--directive value ...]
       holdfast local-server [options]
       holdfast local-cluster [options]
       holdfast form <address>... [options]
       holdfast migrate --from address --to address [options]
       holdfast restore FILE... --to address [options]
       holdfast make-durable [file.conf] [--directive value ...]
       holdfast make-cluster --node address [options]
       holdfast bench [options] [command]
       holdfast check-rdb <rdb-file-name> [--format table|info|csv] [--stats] [--output <file>]
       holdfast check-aof [--fix|--truncate-to-timestamp <time>] <file.manifest|file.aof>";

/// Runs the program. Under the name `holdfast` it takes a command. Under any other name it is the
/// server, as `holdfast-server`, `valkey-server` or a link of Redis's name, and takes directives;
/// there, too, a command may stand first, unless a configuration file has its name. A folder may:
/// `local-server` makes one.
pub fn main() -> ExitCode {
    end_with_reader();
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    if holdfast_offline::check_rdb::is_name(&name) {
        return holdfast_offline::check_rdb::run(args);
    }
    if holdfast_offline::check_aof::is_name(&name) {
        return holdfast_offline::check_aof::run(args);
    }
    let program = name.to_string_lossy();
    let first = args.next();
    let word = first.as_deref().and_then(OsStr::to_str).unwrap_or_default();
    let is_command = COMMANDS.contains(&word);
    if Path::new(&name).file_name() == Some("holdfast".as_ref()) {
        return match is_command {
            true => run(&program, word, args),
            false => other(word),
        };
    }
    match is_command && !Path::new(word).is_file() {
        true => run(&program, word, args),
        false => server(&program, first.into_iter().chain(args)),
    }
}

/// What reads our output may have enough, as `head` does. That is no crash.
fn end_with_reader() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let text = info.payload_as_str().unwrap_or_default();
        if text.starts_with("failed printing to stdout: Broken pipe") {
            std::process::exit(1);
        }
        report(info);
    }));
}

/// One of [`COMMANDS`].
fn run(program: &str, command: &str, args: impl Iterator<Item = OsString>) -> ExitCode {
    match command {
        "local-server" => holdfast_admin::local_cluster::run_server(args),
        "local-cluster" => holdfast_admin::local_cluster::run(args),
        "form" => holdfast_admin::form::run(args),
        "migrate" => holdfast_admin::migrate::run(args),
        "restore" => holdfast_admin::restore::run(args),
        "make-durable" => holdfast_admin::make_durable::run(args),
        "make-cluster" => holdfast_admin::make_cluster::run(args),
        "bench" => holdfast_bench::app::main(args),
        "check-rdb" => holdfast_offline::check_rdb::run(args),
        "check-aof" => holdfast_offline::check_aof::run(args),
        _ => server(&format!("{program} {command}"), args),
    }
}

/// Runs the server, or one of the commands that repair the files of a stopped server.
fn server(program: &str, args: impl Iterator<Item = OsString>) -> ExitCode {
    let mut args = args.peekable();
    let repair = match args.peek().and_then(|first| first.to_str()) {
        Some("rebuild-shard") => holdfast_offline::rebuild::run,
        Some("log-entry") => holdfast_offline::log_entry::run,
        _ => return run::run(program, args, build()),
    };
    let args = args.skip(1).map(|arg| arg.to_string_lossy().into_owned());
    holdfast_os::umask::keep_files_private();
    repair(&args.collect::<Vec<_>>())
}

fn build() -> Build {
    Build {
        commit: env!("HOLDFAST_COMMIT").split_once(' '),
        report_rdb: Some(|path| {
            // If standard output is closed, the log still has the error.
            let _ = holdfast_offline::check_rdb::report(path, &mut std::io::stdout().lock());
        }),
    }
}

/// No command stands first.
fn other(word: &str) -> ExitCode {
    match word {
        "--version" | "-v" => println!("{}", run::version(build())),
        "--help" | "-h" => println!("{USAGE}"),
        _ => {
            if !word.is_empty() {
                let meant = holdfast_admin::misspelt::nearest(word, &COMMANDS);
                let hint = meant.map_or(String::new(), |it| format!(". Did you mean '{it}'?"));
                eprintln!("holdfast: unknown command '{word}'{hint}");
            }
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}
