//! The program's entry point: dispatches on the executable's name and the first argument.

mod commands;
mod generate;
mod proxy;

use holdfast_process::run::{self, Build};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

/// Runs the program.
///
/// When invoked as `holdfast`, it requires a subcommand. Under any other name, such as
/// `holdfast-server`, `valkey-server` or a `redis-server` link, it runs the server and accepts
/// directives. A subcommand is then still recognized as the first argument, unless a file of that
/// name exists. A directory of that name does not count, since `local-server` creates one.
pub fn main() -> ExitCode {
    exit_on_broken_pipe();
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
    let is_holdfast = Path::new(&name).file_name() == Some("holdfast".as_ref());
    match commands::find(word) {
        Some(tool) if is_holdfast || !Path::new(word).is_file() => (tool.run)(&program, args),
        _ if !is_holdfast => server(&program, first.into_iter().chain(args)),
        _ => other(first.into_iter().chain(args)),
    }
}

/// Exits quietly instead of panicking when stdout is a closed pipe, as with `| head`.
fn exit_on_broken_pipe() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let text = info.payload_as_str().unwrap_or_default();
        if text.starts_with("failed printing to stdout: Broken pipe") {
            std::process::exit(1);
        }
        report(info);
    }));
}

/// Runs the server, or one of the commands that repair the files of a stopped server.
fn server(program: &str, args: impl Iterator<Item = OsString>) -> ExitCode {
    let args = Vec::from_iter(args);
    match args.first().and_then(|first| first.to_str()) {
        Some("rebuild-shard") => holdfast_offline::rebuild::run(args.into_iter().skip(1)),
        Some("log-entry") => holdfast_offline::log_entry::run(args.into_iter().skip(1)),
        Some("-h") if args.len() > 1 => {
            eprintln!("-h prints help only if it stands alone. --bind selects the addresses");
            ExitCode::FAILURE
        }
        Some(file) if file.contains("://") && !file.starts_with('-') => {
            holdfast_args::finish("server", Err("expected a configuration file, not a URL"))
        }
        _ => run::run(program, args.into_iter(), build()),
    }
}

fn build() -> Build {
    Build {
        commit: env!("HOLDFAST_COMMIT").split_once(' '),
        report_rdb: Some(|path| {
            let mut text = Vec::new();
            // The log has the error either way.
            let _ = holdfast_offline::check_rdb::report(path, &mut text);
            String::from_utf8_lossy(&text).into_owned()
        }),
    }
}

/// Handles a first argument that is not a subcommand.
fn other(args: impl Iterator<Item = OsString>) -> ExitCode {
    let args = Vec::from_iter(args);
    if args == ["--version"] || args == ["-v"] {
        println!("{}", run::version(build()));
        return ExitCode::SUCCESS;
    }
    // What remains is a request for help or a mistake, and clap reports both as errors.
    let mistake = |_: &_| Err("the command must come first, and --version stands alone".into());
    match holdfast_args::parse(commands::program(), args, mistake) {
        Ok(code) => code,
        Err(error) => holdfast_args::report(&error),
    }
}
