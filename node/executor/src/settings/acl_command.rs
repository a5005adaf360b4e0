//! The `ACL` command and its subcommands.

use super::changes::change_settings;
use super::file_io::{Target, Write};
use super::file_waits::write_and_reply;
use super::rollback::check_reversible;
use crate::acl::{acl_file, would_forbid};
use crate::connection::ConnId;
use crate::executor::Executor;
use crate::rows::*;
use crate::settings::{Verb, values_of};
use crate::texts::NOT_AN_INTEGER;
use holdfast_acl::{Commands as _, Context, LogEntry, Selector, Why};
use holdfast_engine::Acl;
use holdfast_resp::{Proto, ReplyWriter, parse_i64, write};

/// Maximum and default password size of `ACL GENPASS`, in bits.
const PASSWORD_BITS_MAX: i64 = 4096;
const PASSWORD_BITS: i64 = 256;
/// Default number of entries that `ACL LOG` returns.
const LOG_ENTRIES: i64 = 10;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn setuser(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    change_settings(ex, id, Verb::SetUser, argv);
}

/// Executes `ACL SETUSER` on this node. `is_repeated` says that it may have been applied before.
pub(crate) fn set_user(
    ex: &mut Executor,
    id: ConnId,
    argv: &[&[u8]],
    is_repeated: bool,
) -> Result<(), String> {
    let (table, name, rules) = (ex.core.table, argv[2], &argv[3..]);
    if !holdfast_acl::is_name(name) {
        return Err("ERR Usernames can't contain spaces or null characters".into());
    }
    check_reversible(&ex.core, &rules.join(&b' ')).map_err(|it| format!("ERR {it}"))?;
    let set = match is_repeated {
        true => ex.access.users.set_again(table, name, rules),
        false => ex.access.users.set(table, name, rules),
    };
    let consequences = set.map_err(|reason| format!("ERR {}", text(&reason)))?;
    ex.access
        .after_users_change(&mut ex.core, Some(id), &consequences);
    Ok(())
}

fn deluser(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    change_settings(ex, id, Verb::DeleteUsers, argv);
}

/// Executes `ACL DELUSER` on this node, and returns the number of deleted users.
pub(crate) fn delete_users(ex: &mut Executor, id: ConnId, names: &[&[u8]]) -> Result<i64, String> {
    if names.contains(&&b"default"[..]) {
        return Err("ERR The 'default' user cannot be removed".into());
    }
    let users = &mut ex.access.users;
    let consequences = holdfast_acl::Consequences {
        gone: names.iter().filter_map(|name| users.delete(name)).collect(),
        ..Default::default()
    };
    ex.access
        .after_users_change(&mut ex.core, Some(id), &consequences);
    Ok(consequences.gone.len() as i64)
}

/// Writes the four fields of a selector, without the header of the enclosing map.
fn write_selector(out: &mut ReplyWriter<'_>, selector: &Selector) {
    out.bulk(b"commands");
    out.bulk(selector.describe_commands().as_bytes());
    out.bulk(b"keys");
    out.bulk(&selector.describe_keys());
    out.bulk(b"channels");
    out.bulk(&selector.describe_channels());
    out.bulk(b"databases");
    out.bulk(selector.describe_databases().as_bytes());
}

fn getuser(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    reply_bounded(ex, id, |ex, out, proto| {
        let Some((_, user)) = ex.access.users.find(argv[2]) else {
            return out.null(proto);
        };
        out.map(proto, 7);
        out.bulk(b"flags");
        let nopass = user.needs_no_password();
        out.set(proto, 1 + usize::from(nopass));
        out.bulk(if user.is_enabled() { b"on" } else { b"off" });
        if nopass {
            out.bulk(b"nopass");
        }
        out.bulk(b"passwords");
        out.array(user.passwords().len());
        for password in user.passwords() {
            out.bulk(password.to_hex().as_bytes());
        }
        write_selector(out, user.root());
        out.bulk(b"selectors");
        out.array(user.selectors().len());
        for selector in user.selectors() {
            out.map(proto, 4);
            write_selector(out, selector);
        }
    });
}

fn list(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    reply_bounded(ex, id, |ex, out, _| {
        let users = ex.access.users.iter();
        out.array(users.len());
        for user in users {
            let line = [b"user ", user.name(), b" ", &user.describe()].concat();
            out.bulk(&line);
        }
    });
}

fn users(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    reply_bounded(ex, id, |ex, out, _| {
        let users = ex.access.users.iter();
        out.array(users.len());
        users.for_each(|user| out.bulk(user.name()));
    });
}

fn whoami(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let c = &mut ex.core.conns[id];
    match ex.access.users.get(c.auth.user()) {
        Some(user) => write::bulk(&mut c.out.buf, user.name()),
        None => write::null(&mut c.out.buf, c.proto),
    }
}

fn load(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    change_settings(ex, id, Verb::LoadUsers, argv);
}

fn save(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if let Err(reason) = acl_file(&ex.core.config) {
        return ex.core.reply_error(id, &format!("ERR {reason}"));
    }
    let write = ex.with_drafts(|ex| Write {
        text: ex.access.users.to_file(),
        config: ex.core.config.clone(),
        values: values_of(&ex.core.config, &ex.access.users),
        base: None,
    });
    if ex.core.is_executing_transaction() && ex.shared_settings.drafts.is_empty() {
        // The transaction may load the file next.
        ex.shared_settings.io.contents.acl = Some(Ok(write.text.clone()));
    }
    write_and_reply(ex, id, Target::Acl, write);
}

fn cat(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() > 3 {
        return crate::rows::wrong_arguments(ex, id, argv);
    }
    let Some(name) = argv.get(2) else {
        let out = ex.core.out(id);
        write::array(out, Acl::known().len());
        return Acl::known()
            .iter()
            .for_each(|(_, name)| write::bulk(out, name.as_bytes()));
    };
    let category = Acl::named(name);
    if category == Acl::NONE {
        let name = text(name.get(..128).unwrap_or(name));
        return ex
            .core
            .reply_error(id, &format!("ERR Unknown category '{name}'"));
    }
    let entries = ex.core.table.entries().iter();
    let of_it: Vec<_> = entries
        .filter(|entry| ex.core.table.row(entry.id).categories.has(category))
        .collect();
    let out = ex.core.out(id);
    write::array(out, of_it.len());
    for entry in of_it {
        write::bulk(out, entry.full_name.as_bytes());
    }
}

fn genpass(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() > 3 {
        return crate::rows::wrong_arguments(ex, id, argv);
    }
    let bits = match argv.get(2).map(|bits| parse_i64(bits)) {
        None => PASSWORD_BITS,
        Some(Some(bits)) => bits,
        Some(None) => return ex.core.reply_error(id, NOT_AN_INTEGER),
    };
    if !(1..=PASSWORD_BITS_MAX).contains(&bits) {
        return ex.core.reply_error(
            id,
            &format!(
                "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to {PASSWORD_BITS_MAX}"
            ),
        );
    }
    let digits = (bits as usize).div_ceil(4);
    let mut password = String::with_capacity(digits + 16);
    while password.len() < digits {
        // Use random numbers from the operating system. The executor's own RNG is not safe for
        // passwords, because a client could predict it from other random results.
        password.push_str(&format!("{:016x}", ex.core.host.seed()));
    }
    password.truncate(digits);
    write::bulk(ex.core.out(id), password.as_bytes());
}

fn log(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() > 3 {
        return crate::rows::wrong_arguments(ex, id, argv);
    }
    let count = match argv.get(2) {
        None => LOG_ENTRIES,
        Some(word) if word.eq_ignore_ascii_case(b"reset") => {
            ex.access.log.clear();
            return write::ok(ex.core.out(id));
        }
        Some(count) => match parse_i64(count) {
            Some(count) => count,
            None => return ex.core.reply_error(id, NOT_AN_INTEGER),
        },
    };
    let now_ms = ex.core.now.unix_ms();
    let len = ex.access.log.entries().len();
    let count = usize::try_from(count).unwrap_or(0).min(len);
    reply_bounded(ex, id, |ex, out, proto| {
        out.array(count);
        for entry in ex.access.log.entries().take(count) {
            write_log_entry(out, proto, entry, now_ms);
        }
    });
}

fn write_log_entry(out: &mut ReplyWriter<'_>, proto: Proto, entry: &LogEntry, now_ms: u64) {
    let event = &entry.event;
    out.map(proto, 10);
    out.bulk(b"count");
    out.int(entry.count as i64);
    out.bulk(b"reason");
    out.bulk(event.why.name().as_bytes());
    out.bulk(b"context");
    out.bulk(event.context.name().as_bytes());
    out.bulk(b"object");
    out.bulk(&event.object);
    out.bulk(b"username");
    out.bulk(&event.user);
    out.bulk(b"age-seconds");
    let age_ms = now_ms.saturating_sub(entry.updated_ms);
    out.double(proto, age_ms as f64 / 1000.0);
    out.bulk(b"client-info");
    out.bulk(event.client.as_bytes());
    out.bulk(b"entry-id");
    out.int(entry.id as i64);
    out.bulk(b"timestamp-created");
    out.int(entry.created_ms as i64);
    out.bulk(b"timestamp-last-updated");
    out.int(entry.updated_ms as i64);
}

fn dryrun(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let (name, command) = (argv[2], &argv[3..]);
    let Some((_, user)) = ex.access.users.find(name) else {
        return ex
            .core
            .reply_error(id, &format!("ERR User '{}' not found", text(name)));
    };
    let found = ex.core.table.find(command);
    let Some(entry) = found.filter(|e| e.subs.is_empty() || command.len() == 1) else {
        let text = format!("ERR Command '{}' not found", text(command[0]));
        return ex.core.reply_error(id, &text);
    };
    if !entry.spec.arity_ok(command.len()) {
        let name = &entry.full_name;
        let text = format!("ERR wrong number of arguments for '{name}' command");
        return ex.core.reply_error(id, &text);
    }
    match would_forbid(&ex.core, user, entry, command, ex.core.conns[id].next_db()) {
        Some(reason) => write::bulk(ex.core.out(id), &reason),
        None => write::ok(ex.core.out(id)),
    }
}

/// Records a failed authentication in the ACL log.
pub(crate) fn log_password(ex: &mut Executor, id: ConnId, user: &[u8], command: &[u8]) {
    let context = match ex.core.conns[id].transaction.multi() {
        Some(_) => Context::Multi,
        None => Context::TopLevel,
    };
    ex.access.log_refusal(
        &mut ex.core,
        id,
        Why::Password,
        context,
        user.into(),
        command.into(),
    );
}

const PER_USER: &str = "O(N). Where N is the number of configured users.";

fn repeat_log(argv: &[&[u8]]) -> Repeat {
    match argv.get(2) {
        Some(word) if word.eq_ignore_ascii_case(b"reset") => Repeat::Never,
        _ => Repeat::Safe,
    }
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("acl", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .docs("6.0.0", PER_USER)
        .summary("Manages users and their rules.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("cat", -2, cat)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale")
        .args("[category]")
        .docs("6.0.0", "O(1)")
        .summary("Lists the categories, or the commands of one."),
    Row::command("deluser", -3, deluser)
        .policy(Runs::Replicated, AtProxy::Forward, Repeat::Never)
        .flags("admin noscript loading stale")
        .secrets(|argv| (2..argv.len()).collect())
        .args("username...")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("6.0.0", "O(1)")
        .summary("Deletes users and closes their connections."),
    Row::command("dryrun", -4, dryrun)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .flags("admin noscript loading stale")
        .args("username command [arg...]")
        .docs("7.0.0", "O(1)")
        .summary("Checks whether a user may run a command."),
    Row::command("genpass", -2, genpass)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale")
        .args("[bits:int]")
        .docs("6.0.0", "O(1)")
        .summary("Generates a password."),
    Row::command("getuser", 3, getuser)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .flags("admin noscript loading stale")
        .secrets(|_| vec![2])
        .args("username")
        .docs("6.0.0", "O(N)")
        .summary("Describes the rules of a user."),
    Row::help("6.0.0", help).policy(Runs::Local, AtProxy::Forward, Repeat::Safe),
    Row::command("list", 2, list)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .flags("admin noscript loading stale")
        .docs("6.0.0", PER_USER)
        .summary("Lists all users with their rules."),
    Row::command("load", 2, load)
        .policy(Runs::Replicated, AtProxy::Forward, Repeat::Never)
        .flags("admin noscript loading stale")
        .docs("6.0.0", PER_USER)
        .summary("Reloads the users from the ACL file."),
    Row::command("log", -2, log)
        .policy(
            Runs::Local,
            AtProxy::AllShards(Merge::AclLog),
            Repeat::Depends(repeat_log),
        )
        .flags("admin noscript loading stale")
        .args("[(count:int | RESET)<operation>]")
        .docs("6.0.0", "O(N)")
        .summary("Lists recent ACL denials."),
    Row::command("save", 2, save)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Same), Repeat::Safe)
        .flags("admin noscript loading stale")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("6.0.0", PER_USER)
        .summary("Saves the users to the ACL file."),
    Row::command("setuser", -3, setuser)
        .policy(Runs::Replicated, AtProxy::Forward, Repeat::Never)
        .flags("admin noscript loading stale")
        .secrets(|argv| (2..argv.len()).collect())
        .args("username [rule...]")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("6.0.0", "O(N)")
        .summary("Creates or changes a user."),
    Row::command("users", 2, users)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .flags("admin noscript loading stale")
        .docs("6.0.0", PER_USER)
        .summary("Lists the names of all users."),
    Row::command("whoami", 2, whoami)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale")
        .docs("6.0.0", "O(1)")
        .summary("Returns the user name of this connection."),
]);
