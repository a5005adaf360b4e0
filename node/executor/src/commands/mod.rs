//! The server's own commands.
//!
//! A row stands beside its function. Adding a command touches one place.

mod acl;
mod admin;
mod client;
mod client_filter;
mod client_tracking;
mod cluster;
mod command;
mod commandlog;
mod config;
mod connection;
mod debug;
mod info;
mod info_stats;
mod latency;
mod memory;
mod migrate;
pub(crate) mod modules;
mod persistence;
mod pubsub;
mod replication;
pub(crate) mod rows;
mod scripting;
mod slot_stats;
mod transactions;

pub use crate::executor::ServerFn;
pub use crate::path::leadership::role_name;
pub use crate::table::{Entry, Run, Special, Table};
pub use info::{executable, text as info_text};

use crate::connection::ConnId;
use crate::executor::Executor;
use holdfast_engine::Command;
use holdfast_resp::parse_i64;
use std::sync::OnceLock;

/// A row of a server command.
pub type ServerCommand = Command<ServerFn>;

/// The table without renamed commands, and the server's functions. Made once a process.
fn shared() -> &'static (Table, Vec<ServerFn>) {
    static SHARED: OnceLock<(Table, Vec<ServerFn>)> = OnceLock::new();
    SHARED.get_or_init(|| Table::of(server_tables(), &[]).unwrap_or_else(|e| panic!("{e}")))
}

/// The server's functions, by the numbers that [`Run::Server`] has.
pub(crate) fn functions() -> &'static [ServerFn] {
    &shared().1
}

impl Table {
    /// The table without renamed commands.
    pub fn shared() -> &'static Table {
        &shared().0
    }

    /// A table with `rename-command` pairs applied, in order; an empty new name removes the command.
    ///
    /// # Errors
    /// What is wrong with a pair, as Valkey says it.
    pub fn build(renames: &[(String, String)]) -> Result<Table, &'static str> {
        Table::of(server_tables(), renames).map(|(table, _)| table)
    }
}

fn server_tables() -> &'static [&'static [ServerCommand]] {
    &[
        acl::COMMANDS,
        connection::COMMANDS,
        client::COMMANDS,
        command::COMMANDS,
        config::COMMANDS,
        info::COMMANDS,
        commandlog::COMMANDS,
        latency::COMMANDS,
        admin::COMMANDS,
        memory::COMMANDS,
        persistence::COMMANDS,
        scripting::COMMANDS,
        replication::COMMANDS,
        debug::COMMANDS,
        transactions::COMMANDS,
        pubsub::COMMANDS,
        cluster::COMMANDS,
        migrate::COMMANDS,
        modules::COMMANDS,
    ]
}

/// `<CONTAINER> HELP`.
fn help(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let table = ex.core.table;
    let entry = table.find(argv).and_then(|entry| entry.parent);
    let container = table.entry(entry.expect("HELP is a subcommand of a container"));
    let subcommands = container.subs.iter().map(|id| table.entry(*id).spec);
    holdfast_engine::docs::write_help(ex.core.out(id), container.spec, subcommands);
}

/// The reply of `<CONTAINER> HELP` for words that are no subcommands.
fn reply_help(out: &mut Vec<u8>, container: &str, lines: &[&str]) {
    use holdfast_resp::write;
    write::array(out, lines.len() + 1);
    write::simple(
        out,
        &format!("{container} <subcommand> [<argument> ...]. Subcommands are:"),
    );
    lines.iter().for_each(|line| write::simple(out, line));
}

/// How long to wait, in milliseconds; 0 is without limit.
///
/// # Errors
/// What is wrong with the argument.
pub(crate) fn timeout_ms(ex: &Executor, arg: &[u8]) -> Result<u64, &'static str> {
    let ms = parse_i64(arg).ok_or("ERR timeout is not an integer or out of range")?;
    let ms = u64::try_from(ms).map_err(|_| "ERR timeout is negative")?;
    match ms > i64::MAX as u64 - ex.core.now.unix_ms() {
        true => Err("ERR timeout is out of range"),
        false => Ok(ms),
    }
}

/// The error for a subcommand with a number of arguments that its arity allows and it does not.
pub(crate) fn wrong_arguments(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let sub = String::from_utf8_lossy(argv.get(1).copied().unwrap_or_default()).into_owned();
    let name = String::from_utf8_lossy(argv[0]).to_ascii_uppercase();
    ex.core.reply_error(
        id,
        &format!(
            "ERR unknown subcommand or wrong number of arguments for '{sub}'. Try {name} HELP."
        ),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_can_be_taken_away() {
        let rename = |old: &str, new: &str| Table::build(&[(old.into(), new.into())]);
        assert!(rename("Failover", "").is_ok());
        assert!(rename("EVALUATE", "").is_err());
        let table = rename("KEYS", "").expect("a command");
        assert!(table.find(&[b"keys"]).is_none());
        assert!(table.callable().all(|entry| entry.spec.name != "keys"));
        let all = Table::shared().callable().len();
        assert_eq!(table.callable().len(), all - 1);
        let table = rename("KEYS", "all").expect("a command");
        assert_eq!(table.callable().len(), all);
    }

    /// `COMMAND DOCS` leaves out what it cannot read.
    #[test]
    fn the_arguments_of_all_commands_can_be_read() {
        for entry in Table::shared().entries() {
            let args = holdfast_engine::docs::arguments(entry.spec.args);
            assert!(args.is_some(), "{}: {}", entry.full_name, entry.spec.args);
        }
    }
}
