//! `holdfast completions` and `holdfast man`, which are generated from the table of commands.

use crate::commands::program;
use clap_complete::Shell;
use clap_mangen::Man;
use holdfast_args::{Arg, Command, option, value, value_parser};
use std::env::ArgsOs;
use std::io::{self, Write};
use std::process::ExitCode;

pub fn completions_command() -> Command {
    let details =
        "To enable completions in the current Bash session: source <(holdfast completions bash)";
    let shell = Arg::new("shell")
        .value_name("SHELL")
        .help("The shell")
        .required(true);
    holdfast_args::command("completions", "Print a shell completion script", details)
        .arg(shell.value_parser(value_parser!(Shell)))
}

pub fn completions(args: ArgsOs) -> ExitCode {
    let script = holdfast_args::parse(completions_command(), args, |matches| {
        let shell: Shell = value(matches, "shell").ok_or("the shell is missing")?;
        // The generator panics if it cannot write, so it gets a buffer.
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut program(), "holdfast", &mut script);
        Ok(script)
    });
    match script {
        Ok(script) => holdfast_args::finish("completions", io::stdout().write_all(&script)),
        Err(error) => holdfast_args::report(&error),
    }
}

pub fn man_command() -> Command {
    let details = "To read a page: holdfast man migrate | man -l -";
    holdfast_args::command("man", "Print a manual page", details).args([
        Arg::new("command")
            .value_name("COMMAND")
            .help("Print the page of this command instead of the overview"),
        option("dir", "DIR", "Write all pages into this directory").conflicts_with("command"),
    ])
}

pub fn man(args: ArgsOs) -> ExitCode {
    let mut program = program().disable_help_subcommand(true);
    program.build();
    let parsed = holdfast_args::parse(man_command(), args, |matches| {
        let page = match value::<String>(matches, "command") {
            Some(name) => program
                .find_subcommand(&name)
                .ok_or(format!("unknown command '{name}'"))?,
            None => &program,
        };
        Ok((page, value::<String>(matches, "dir")))
    });
    let written = match parsed {
        Ok((page, None)) => manual(page)
            .render(&mut io::stdout())
            .map_err(|e| e.to_string()),
        Ok((_, Some(dir))) => write_all_pages(&program, &dir).map_err(|e| format!("{dir}: {e}")),
        Err(error) => return holdfast_args::report(&error),
    };
    holdfast_args::finish("man", written)
}

fn manual(command: &Command) -> Man {
    let mut page = command.clone();
    if let Some(details) = command.get_before_help() {
        page = page.long_about(details.clone());
    }
    Man::new(page).source(concat!("holdfast ", env!("CARGO_PKG_VERSION")))
}

fn write_all_pages(command: &Command, dir: &str) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    manual(command).generate_to(dir)?;
    command
        .get_subcommands()
        .try_for_each(|it| write_all_pages(it, dir))
}
