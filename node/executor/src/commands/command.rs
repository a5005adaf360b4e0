//! The `COMMAND` command: introspection derived from the command table.

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::rows::*;
use crate::table::Entry;
use holdfast_engine::{Find, Flags, Key, KeySpec, boxed, docs, glob};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Proto, write};
use std::iter;

fn command(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let table = ex.core.table;
    let proto = ex.core.conns[id].proto;
    let out = ex.core.out(id);
    let all = table.callable();
    write::array(out, all.len());
    all.for_each(|e| describe(out, proto, table, e));
}

fn describe(out: &mut Vec<u8>, proto: Proto, table: &crate::table::Table, e: &Entry) {
    docs::begin_info(out, proto, &e.full_name, e.spec, e.subs.len());
    for sub in &e.subs {
        describe(out, proto, table, table.entry(*sub));
    }
}

fn command_count(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let n = ex.core.table.callable().len();
    write::int(ex.core.out(id), n as i64);
}

fn command_info(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() == 2 {
        return command(ex, id, argv);
    }
    let table = ex.core.table;
    let proto = ex.core.conns[id].proto;
    write::array(ex.core.out(id), argv.len() - 2);
    for name in &argv[2..] {
        if !ex.core.bound_output(id) {
            return;
        }
        let out = ex.core.out(id);
        match table.by_name(name) {
            Some(e) => describe(out, proto, table, e),
            None => write::null(out, proto),
        }
    }
}

fn command_docs(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let table = ex.core.table;
    let proto = ex.core.conns[id].proto;
    let chosen: Vec<&Entry> = if argv.len() == 2 {
        table.callable().collect()
    } else {
        argv[2..].iter().filter_map(|n| table.by_name(n)).collect()
    };
    write::map(ex.core.out(id), proto, chosen.len());
    for e in chosen {
        if !ex.core.bound_output(id) {
            return;
        }
        document(ex.core.out(id), proto, table, e);
    }
}

fn document(out: &mut Vec<u8>, proto: Proto, table: &crate::table::Table, e: &Entry) {
    docs::begin_docs(out, proto, &e.full_name, e.spec, e.subs.len());
    for sub in &e.subs {
        document(out, proto, table, table.entry(*sub));
    }
}

fn command_list(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let table = ex.core.table;
    let keep: Box<dyn Fn(&Entry) -> bool> = match argv[2..] {
        [] => Box::new(|_| true),
        [by, kind, value] if by.eq_ignore_ascii_case(b"filterby") => {
            let value = excerpt(value).to_ascii_lowercase();
            if kind.eq_ignore_ascii_case(b"aclcat") {
                Box::new(move |e| e.spec.acl_categories().category_names().any(|c| c == value))
            } else if kind.eq_ignore_ascii_case(b"pattern") {
                Box::new(move |e| glob::matches_nocase(value.as_bytes(), e.full_name.as_bytes()))
            } else if kind.eq_ignore_ascii_case(b"module") {
                let mut modules = boxed::modules().iter();
                let is_it = |(name, _): &(&str, u32)| name.as_bytes() == argv[4];
                let module = modules.find(|module| module.names.iter().any(is_it));
                let commands = module.map_or(&[][..], |module| module.commands);
                let commands = commands.iter().copied().flatten();
                let names: Vec<&str> = commands.map(|command| command.spec.name).collect();
                Box::new(move |e| e.parent.is_none() && names.contains(&e.spec.name))
            } else {
                return ex.core.reply_error(id, "ERR syntax error");
            }
        }
        _ => return ex.core.reply_error(id, "ERR syntax error"),
    };
    let mut names: Vec<&str> = Vec::new();
    for e in table.callable() {
        let subs = e.subs.iter().map(|sub| table.entry(*sub));
        let kept = iter::once(e).chain(subs).filter(|e| keep(e));
        names.extend(kept.map(|e| e.full_name.as_str()));
    }
    let out = ex.core.out(id);
    write::array(out, names.len());
    names.iter().for_each(|n| write::bulk(out, n.as_bytes()));
}

/// Looks up and validates the command passed to `COMMAND GETKEYS`.
fn asked<'t>(ex: &Executor, argv: &[&[u8]]) -> Result<&'t Entry, &'static str> {
    let Some(e) = ex.core.table.find(argv) else {
        return Err("ERR Invalid command specified");
    };
    if !e.subs.is_empty() && argv.len() > 1 {
        return Err("ERR Invalid command specified");
    }
    if e.spec.keys.iter().all(|k| k.flags.has(Key::NOT_KEY)) {
        return Err("ERR The command has no key arguments");
    }
    if !e.spec.arity_ok(argv.len()) {
        return Err("ERR Invalid number of arguments specified for command");
    }
    Ok(e)
}

/// Returns whether `argv` is valid for the key spec `rule`. A spec with a `numkeys` argument must
/// also find at least one key.
fn counts_some(rule: &KeySpec, argv: &[&[u8]]) -> bool {
    let mut some = !matches!(rule.find, Find::KeyNum { .. });
    let found = rule.each_key(argv, &mut |_| some = true);
    found.is_ok() && some
}

fn keys_of(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) -> Option<Vec<(usize, Key)>> {
    let found = asked(ex, argv).and_then(|e| {
        let mut keys = Vec::new();
        match e.spec.each_key(argv, &mut |i, flags| keys.push((i, flags))) {
            // A command with a `numkeys` argument must name at least one key there.
            Ok(()) if !keys.is_empty() && e.spec.keys.iter().all(|k| counts_some(k, argv)) => {
                Ok(keys)
            }
            _ if e.spec.flags.has(Flags::NO_MANDATORY_KEYS) => Ok(Vec::new()),
            _ => Err("ERR Invalid arguments specified for command"),
        }
    });
    match found {
        Ok(keys) => Some(keys),
        Err(text) => {
            ex.core.reply_error(id, text);
            None
        }
    }
}

fn command_getkeys(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let argv = &argv[2..];
    if let Some(keys) = keys_of(ex, id, argv) {
        let out = ex.core.out(id);
        write::array(out, keys.len());
        keys.iter().for_each(|(i, _)| write::bulk(out, argv[*i]));
    }
}

fn command_getkeysandflags(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let argv = &argv[2..];
    if let Some(keys) = keys_of(ex, id, argv) {
        let proto = ex.core.conns[id].proto;
        let out = ex.core.out(id);
        write::array(out, keys.len());
        for (i, flags) in keys {
            write::array(out, 2);
            write::bulk(out, argv[i]);
            let about_rules = Key::VARIABLE_FLAGS.and(Key::INCOMPLETE);
            let names: Vec<&str> = flags
                .names()
                .filter(|name| about_rules.names().all(|other| other != *name))
                .collect();
            write::set(out, proto, names.len());
            names.iter().for_each(|n| write::simple(out, n));
        }
    }
}

/// The command table entries for this module.
pub(super) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("command", -1, command)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale")
        .acl("connection")
        .tips("nondeterministic_output_order")
        .docs("2.8.13", "O(N)")
        .summary("Describes all commands.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("count", 2, command_count)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale")
        .acl("connection")
        .docs("2.8.13", "O(1)")
        .summary("Counts the commands."),
    Row::command("info", -2, command_info)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale")
        .acl("connection")
        .args("[command-name...]")
        .tips("nondeterministic_output_order")
        .docs("2.8.13", "O(N)")
        .summary("Describes commands: arity, flags, keys."),
    Row::command("docs", -2, command_docs)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale")
        .acl("connection")
        .args("[command-name...]")
        .tips("nondeterministic_output_order")
        .docs("7.0.0", "O(N)")
        .summary("Documents commands."),
    Row::command("list", -2, command_list)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale")
        .acl("connection")
        .args(
            "[FILTERBY=(MODULE=module-name | ACLCAT=category | \
         PATTERN=pattern:pattern)<filterby>]",
        )
        .tips("nondeterministic_output_order")
        .docs("7.0.0", "O(N)")
        .summary("Lists the names of commands."),
    Row::command("getkeys", -3, command_getkeys)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale")
        .acl("connection")
        .args("command [arg...]")
        .docs("2.8.13", "O(N)")
        .summary("Extracts the keys from a command."),
    Row::command("getkeysandflags", -3, command_getkeysandflags)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale")
        .acl("connection")
        .args("command [arg...]")
        .docs("7.0.0", "O(N)")
        .summary("Extracts the keys and their access flags from a command."),
    Row::help("5.0.0", help)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .acl("connection"),
]);
