//! Helpers for defining server command table entries, and utilities shared by their handlers.

pub(crate) use holdfast_engine::Group;
pub(crate) use holdfast_engine::policy::{AtProxy, InTransaction, Merge, Repeat, Runs};
pub(crate) use holdfast_engine::rows::{counted_keys, key_at, keys_after, keys_from};
pub(crate) use holdfast_engine::spec::{Channels, databases_at};

use crate::connection::ConnId;
use crate::core::output_limits::output_len_max;
use crate::executor::{Executor, ServerFn};
use holdfast_engine::rows::RowOf;
use holdfast_engine::{CmdError, Command};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Proto, ReplyWriter, parse_i64, write};

/// The handler of a container command. Subcommands are resolved before dispatch, so it only runs
/// for an unknown subcommand.
pub(crate) const CONTAINER: ServerFn = unknown_subcommand;

/// The command table entry of a server command.
pub type ServerCommand = Command<ServerFn>;

/// Builds a [`ServerCommand`]. See [`holdfast_engine::rows`].
pub(crate) type Row = RowOf<ServerFn>;

/// Implements `<CONTAINER> HELP` from the container's subcommand entries.
pub(crate) fn help(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let table = ex.core.table;
    let entry = table.find(argv).and_then(|entry| entry.parent);
    let container = table.entry(entry.expect("HELP is a subcommand of a container"));
    let subcommands = container.subs.iter().map(|id| table.entry(*id).spec);
    holdfast_engine::docs::write_help(ex.core.out(id), container.spec, subcommands);
}

/// Writes a `HELP` reply from `lines`, for commands whose subcommands are not in the table.
pub(crate) fn reply_help(out: &mut Vec<u8>, container: &str, lines: &[&str]) {
    write::array(out, lines.len() + 1);
    write::simple(
        out,
        &format!("{container} <subcommand> [<argument> ...]. Subcommands are:"),
    );
    lines.iter().for_each(|line| write::simple(out, line));
}

/// Parses a timeout in milliseconds. 0 means no timeout.
///
/// # Errors
/// Returns the error reply if the argument is invalid.
pub(crate) fn timeout_ms(ex: &Executor, arg: &[u8]) -> Result<u64, &'static str> {
    let ms = parse_i64(arg).ok_or("ERR timeout is not an integer or out of range")?;
    let ms = u64::try_from(ms).map_err(|_| "ERR timeout is negative")?;
    match ms > i64::MAX as u64 - ex.core.now.unix_ms() {
        true => Err("ERR timeout is out of range"),
        false => Ok(ms),
    }
}

/// Replies with human-readable text, which is a verbatim string in RESP3.
pub(crate) fn reply_text(ex: &mut Executor, id: ConnId, text: &[u8]) {
    reply_bounded(ex, id, |_, out, proto| out.verbatim(proto, b"txt", text));
}

/// Writes a reply whose size depends on the node's state. At the client's limits, or if memory is
/// short, the client is closed instead, and a script receives an error.
pub(crate) fn reply_bounded(
    ex: &mut Executor,
    id: ConnId,
    encode: impl FnOnce(&Executor, &mut ReplyWriter<'_>, Proto),
) {
    let c = &mut ex.core.conns[id];
    let (len_max, proto) = (output_len_max(&ex.core.settings, c), c.proto);
    let mut buf = std::mem::take(&mut c.out.buf);
    let start = buf.len();
    let mut out = ReplyWriter::new(&mut buf, len_max, &ex.core.host);
    encode(ex, &mut out, proto);
    let is_cut = out.is_cut();
    if is_cut {
        out.fail(start, CmdError::REPLY_TOO_LONG.as_bytes());
    }
    *ex.core.out(id) = buf;
    if is_cut {
        ex.core.on_reply_cut(id);
    }
}

/// Replies with the error for a subcommand whose argument count passes the arity check but is still
/// invalid.
pub(crate) fn wrong_arguments(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let sub = excerpt(argv.get(1).copied().unwrap_or_default()).into_owned();
    let name = excerpt(argv[0]).to_ascii_uppercase();
    ex.core.reply_error(
        id,
        &format!(
            "ERR unknown subcommand or wrong number of arguments for '{sub}'. Try {name} HELP."
        ),
    );
}

/// Replies with the error for an unknown subcommand.
pub(crate) fn unknown_subcommand(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let sub = excerpt(argv.get(1).copied().unwrap_or_default()).into_owned();
    let sub: String = sub.chars().take(128).collect();
    let name = excerpt(argv[0]).to_ascii_uppercase();
    ex.core.reply_error(
        id,
        &format!("ERR unknown subcommand '{sub}'. Try {name} HELP."),
    );
}
