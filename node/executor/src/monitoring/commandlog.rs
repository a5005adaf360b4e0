//! The `COMMANDLOG` and `SLOWLOG` commands.

use crate::connection::ConnId;
use crate::core::observer::commandlog::LogKind;
use crate::executor::Executor;
use crate::rows::*;
use holdfast_resp::{parse_i64, write};

const BAD_COUNT: &str = "ERR count should be greater than or equal to -1";
/// Default number of entries that `SLOWLOG GET` returns.
const DEFAULT_COUNT: i64 = 10;

fn kind_of(ex: &mut Executor, id: ConnId, name: &[u8]) -> Option<LogKind> {
    let kind = LogKind::named(name);
    if kind.is_none() {
        let text = "ERR type should be one of the following: slow, large-request, large-reply";
        ex.core.reply_error(id, text);
    }
    kind
}

fn count_of(ex: &mut Executor, id: ConnId, word: &[u8]) -> Option<i64> {
    let count = parse_i64(word).filter(|n| *n >= -1);
    if count.is_none() {
        ex.core.reply_error(id, BAD_COUNT);
    }
    count
}

fn show(ex: &mut Executor, id: ConnId, kind: LogKind, count: i64) {
    let len = ex.core.observer.log.entries(kind).len();
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let count = count.min(len);
    reply_bounded(ex, id, |ex, out, _| {
        out.array(count);
        for entry in ex.core.observer.log.entries(kind).take(count) {
            out.array(6);
            out.int(entry.id as i64);
            out.int(entry.at_s as i64);
            out.int(entry.value as i64);
            out.array(entry.argv.len());
            entry.argv.iter().for_each(|arg| out.bulk(arg));
            out.bulk(entry.peer.as_bytes());
            out.bulk(&entry.name);
        }
    });
}

fn show_len(ex: &mut Executor, id: ConnId, kind: LogKind) {
    let len = ex.core.observer.log.entries(kind).len();
    write::int(ex.core.out(id), len as i64);
}

fn slowlog_get(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let count = match argv {
        [_, _] => Some(DEFAULT_COUNT),
        [_, _, count] => count_of(ex, id, count),
        _ => return crate::rows::wrong_arguments(ex, id, argv),
    };
    if let Some(count) = count {
        show(ex, id, LogKind::Slow, count);
    }
}

fn slowlog_len(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    show_len(ex, id, LogKind::Slow);
}

fn slowlog_reset(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.core.observer.log.reset(LogKind::Slow);
    write::ok(ex.core.out(id));
}

fn commandlog_get(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let Some(count) = count_of(ex, id, argv[2]) else {
        return;
    };
    if let Some(kind) = kind_of(ex, id, argv[3]) {
        show(ex, id, kind, count);
    }
}

fn commandlog_len(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if let Some(kind) = kind_of(ex, id, argv[2]) {
        show_len(ex, id, kind);
    }
}

fn commandlog_reset(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if let Some(kind) = kind_of(ex, id, argv[2]) {
        ex.core.observer.log.reset(kind);
        write::ok(ex.core.out(id));
    }
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("slowlog", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .docs("2.2.12", "")
        .summary("Manages the slow log.")
        .subcommands(SLOWLOG_SUBCOMMANDS),
    Row::command("commandlog", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .docs("8.1.0", "")
        .summary("Manages the logs of slow commands, large requests and large replies.")
        .subcommands(COMMANDLOG_SUBCOMMANDS),
]);

const SLOWLOG_SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("get", -2, slowlog_get)
        .policy(
            Runs::Local,
            AtProxy::AllShards(Merge::CommandLog),
            Repeat::Safe,
        )
        .flags("admin loading stale")
        .args("[count:int]")
        .tips("request_policy:all_nodes nondeterministic_output")
        .docs("2.2.12", "O(N)")
        .summary("Lists recent slow commands."),
    Row::command("len", 2, slowlog_len)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Sum), Repeat::Safe)
        .flags("admin loading stale")
        .tips("request_policy:all_nodes response_policy:agg_sum nondeterministic_output")
        .docs("2.2.12", "O(1)")
        .summary("Counts the entries."),
    Row::command("reset", 2, slowlog_reset)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Never)
        .flags("admin loading stale")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("2.2.12", "O(N)")
        .summary("Deletes the entries."),
    Row::help("6.2.0", help).policy(Runs::Local, AtProxy::Forward, Repeat::Safe),
]);

const COMMANDLOG_SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("get", 4, commandlog_get)
        .policy(
            Runs::Local,
            AtProxy::AllShards(Merge::CommandLog),
            Repeat::Safe,
        )
        .flags("admin loading stale")
        .args("count:int (SLOW | LARGE-REQUEST | LARGE-REPLY)<type>")
        .tips("request_policy:all_nodes nondeterministic_output")
        .docs("8.1.0", "O(N)")
        .summary("Lists the entries of a command log."),
    Row::command("len", 3, commandlog_len)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Sum), Repeat::Safe)
        .flags("admin loading stale")
        .args("(SLOW | LARGE-REQUEST | LARGE-REPLY)<type>")
        .tips("request_policy:all_nodes response_policy:agg_sum nondeterministic_output")
        .docs("8.1.0", "O(1)")
        .summary("Counts the entries of a command log."),
    Row::command("reset", 3, commandlog_reset)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Never)
        .flags("admin loading stale")
        .args("(SLOW | LARGE-REQUEST | LARGE-REPLY)<type>")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("8.1.0", "O(N)")
        .summary("Clears a command log."),
    Row::help("8.1.0", help).policy(Runs::Local, AtProxy::Forward, Repeat::Safe),
]);
