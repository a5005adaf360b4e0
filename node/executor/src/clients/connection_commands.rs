//! Connection commands: `PING`, `ECHO`, `AUTH`, `HELLO`, `SELECT`, `QUIT`, `RESET`, `ASKING`,
//! `READONLY` and `READWRITE`.

use crate::connection::directory::{Inquiry, Verdict};
use crate::connection::{Close, ConnId, ReplyMode};
use crate::executor::Executor;
use crate::rows::*;
use crate::texts::{NO_CLUSTER, NOT_AN_INTEGER};
use crate::{acl, settings, transactions};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Proto, parse_i64, write};

fn ping(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() > 2 {
        return ex
            .core
            .reply_error(id, "ERR wrong number of arguments for 'ping' command");
    }
    let c = &mut ex.core.conns[id];
    let subscribed = c.subs.as_ref().is_some_and(|s| !s.is_empty());
    let out = &mut c.out.buf;
    if subscribed && c.proto == Proto::Resp2 {
        write::array(out, 2);
        write::bulk(out, b"pong");
        write::bulk(out, argv.get(1).copied().unwrap_or_default());
    } else if let Some(message) = argv.get(1) {
        write::bulk(out, message);
    } else {
        write::simple(out, "PONG");
    }
}

fn echo(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    write::bulk(ex.core.out(id), argv[1]);
}

fn select(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let Some(n) = parse_i64(argv[1]) else {
        return ex.core.reply_error(id, NOT_AN_INTEGER);
    };
    // A forwarded client's own node predicts the outcome from its own setting.
    let own = ex.core.conns[id]
        .forwarded_client_mut()
        .map(|it| it.databases);
    let databases = own.filter(|n| *n > 0).unwrap_or(ex.core.settings.databases);
    match u16::try_from(n) {
        Ok(db) if db < databases => {
            if own.is_some() {
                ex.core.engine.make_database(db);
            }
            ex.core.conns[id].select(db);
            write::ok(ex.core.out(id));
        }
        _ => ex.core.reply_error(id, "ERR DB index is out of range"),
    }
}

const FETCHING_USERS: &str = "LOADING This node has not received the current users yet";
const NO_DIRECTORY: &str = "ERR LDAP authentication is unavailable, try again later";
const WRONG_PASS: &str = "WRONGPASS invalid username-password pair or user is disabled.";

/// Authenticates the client. On failure, logs the attempt, replies with an error and returns
/// `false`. `command` is the command name as the client sent it. `inquiry` has the LDAP directory's
/// verdict, which is valid for this command only.
fn authenticate(
    ex: &mut Executor,
    id: ConnId,
    name: &[u8],
    password: &[u8],
    command: &[u8],
    inquiry: Option<Box<Inquiry>>,
) -> bool {
    let local = ex.access.authenticate(&ex.core, name, password);
    let remote = ex.access.directory_user(&ex.core, name);
    let inquiry = inquiry.filter(|it| remote.is_some_and(|user| it.is_for(user, password)));
    let verdict = inquiry.and_then(|mut it| it.poll());
    match local.or(remote.filter(|_| verdict == Some(Verdict::Accepted))) {
        Some(user) => {
            // Other nodes log in with their keys, which are not passwords of the user.
            let named = ex.access.users.get(user).filter(|it| it.name() == name);
            let is_own = |user: &_| {
                !ex.forwarding
                    .proxy()
                    .is_some_and(|it| it.directory_users.contains(user))
            };
            let login =
                named.and_then(|it| acl::login(ex, it, local.filter(is_own).and(Some(password))));
            settings::note_password(ex, name, password);
            let c = &mut ex.core.conns[id];
            c.auth.log_in(user);
            c.auth.login = login;
            ex.forwarding.on_login(c);
            true
        }
        None => {
            crate::settings::acl_command::log_password(ex, id, name, command);
            let is_joining = ex.core.settings.mode.is_durable_server()
                && !ex.shared_settings.standing.is_attached;
            let may_be_new = acl::replicates_settings(ex)
                && (ex.shared_settings.may_be_outdated()
                    || is_joining && ex.access.users.find(name).is_none());
            let text = match verdict {
                Some(Verdict::Unavailable) => NO_DIRECTORY,
                _ if may_be_new => FETCHING_USERS,
                _ => WRONG_PASS,
            };
            ex.core.reply_error(id, text);
            false
        }
    }
}

fn auth(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let inquiry = ex.core.conns[id].auth.inquiry.take();
    let ok = match argv {
        [_, _] if ex.access.has_no_password() => {
            return ex.core.reply_error(
                id,
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
            );
        }
        [command, password] => authenticate(ex, id, b"default", password, command, None),
        [command, user, password] => authenticate(ex, id, user, password, command, inquiry),
        _ => return ex.core.reply_error(id, "ERR syntax error"),
    };
    if ok {
        write::ok(ex.core.out(id));
    }
}

fn hello(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let inquiry = ex.core.conns[id].auth.inquiry.take();
    let mut proto = None;
    let mut name = None;
    let mut credentials = None;
    if let Some(version) = argv.get(1) {
        proto = match parse_i64(version) {
            Some(2) => Some(Proto::Resp2),
            Some(3) => Some(Proto::Resp3),
            Some(_) => {
                return ex
                    .core
                    .reply_error(id, "NOPROTO unsupported protocol version");
            }
            None => {
                return ex
                    .core
                    .reply_error(id, "ERR Protocol version is not an integer or out of range");
            }
        };
    }
    let mut i = 2;
    while i < argv.len() {
        let more = argv.len() - i - 1;
        if argv[i].eq_ignore_ascii_case(b"auth") && more >= 2 {
            credentials = Some((argv[i + 1], argv[i + 2]));
            i += 3;
        } else if argv[i].eq_ignore_ascii_case(b"setname") && more >= 1 {
            if !valid_name(argv[i + 1]) {
                return ex.core.reply_error(id, NAME_ERROR);
            }
            name = Some(argv[i + 1]);
            i += 2;
        } else {
            let option = excerpt(argv[i]).into_owned();
            return ex
                .core
                .reply_error(id, &format!("ERR Syntax error in HELLO option '{option}'"));
        }
    }
    if let Some((user, password)) = credentials
        && !authenticate(ex, id, user, password, argv[0], inquiry)
    {
        return;
    }
    if !ex.core.conns[id].auth.is_authenticated() && !ex.access.needs_no_login() {
        return ex.core.reply_error(
            id,
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        );
    }
    let is_proxy = ex.core.settings.is_proxy;
    let cluster = ex.core.settings.mode.is_cluster() && !is_proxy;
    let zone = ex.core.config.get("availability-zone").to_string();
    let (server, version) = match ex.core.config.yes("extended-redis-compatibility") {
        true => ("redis", ex.core.config.get("reported-redis-version")),
        false => ("valkey", crate::COMPATIBLE_VALKEY_VERSION),
    };
    let role = crate::replication::role::role_name(ex);
    let c = &mut ex.core.conns[id];
    if let Some(name) = name {
        c.identity.set_name(name.into());
    }
    if let Some(proto) = proto {
        c.proto = proto;
    }
    let (client, proto) = (c.id, c.proto);
    let out = &mut c.out.buf;
    write::map(out, proto, 7 + usize::from(!zone.is_empty()));
    write::bulk(out, b"server");
    write::bulk(out, server.as_bytes());
    write::bulk(out, b"version");
    write::bulk(out, version.as_bytes());
    write::bulk(out, b"proto");
    write::int(out, if proto == Proto::Resp3 { 3 } else { 2 });
    write::bulk(out, b"id");
    write::int(out, client as i64);
    write::bulk(out, b"mode");
    write::bulk(out, if cluster { b"cluster" } else { b"standalone" });
    write::bulk(out, b"role");
    let is_replica = role == "slave" && !is_proxy;
    write::bulk(out, if is_replica { b"replica" } else { b"master" });
    write::bulk(out, b"modules");
    crate::core::describe::write_modules(out, proto);
    if !zone.is_empty() {
        write::bulk(out, b"availability_zone");
        write::bulk(out, zone.as_bytes());
    }
}

pub(crate) const NAME_ERROR: &str =
    "ERR Client names cannot contain spaces, newlines or special characters.";

/// Returns whether `name` is printable ASCII without spaces, as the `CLIENT LIST` format requires.
pub(crate) fn valid_name(name: &[u8]) -> bool {
    name.iter().all(|c| (b'!'..=b'~').contains(c))
}

fn quit(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    write::ok(ex.core.out(id));
    ex.core.close_client(id, Close::AfterReplies);
}

fn reset(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if ex.replicas.is_replica_link(id) {
        return ex
            .core
            .reply_error(id, "ERR can only reset normal client connections");
    }
    // `RESET` ends `CLIENT REPLY OFF`. The client may take the reply as confirmation of the writes
    // that it sent while replies were off, so the reply must wait until those writes are committed.
    // `CLIENT REPLY ON` does the same.
    let may_answer =
        ex.core.conns[id].reply != ReplyMode::Off || ex.core.gate_on_suppressed_writes(id);
    transactions::discard(ex, id);
    ex.core.stop_monitoring(id);
    ex.pubsub.drop_subscriptions(&mut ex.core, id);
    ex.caching.stop(&mut ex.core, id);
    ex.core.set_readonly(id, false);
    let authenticated = ex.access.needs_no_login();
    let login = acl::open_login(ex);
    let c = &mut ex.core.conns[id];
    c.db = 0;
    c.proto = Proto::Resp2;
    c.identity.set_name(Box::default());
    c.options.reset();
    // A preceding `CLIENT REPLY SKIP` applies to this command too.
    if c.reply != ReplyMode::Skip {
        c.reply = ReplyMode::On;
    }
    c.auth.reset(authenticated);
    c.auth.login = login;
    ex.forwarding.on_login(c);
    if may_answer {
        write::simple(&mut c.out.buf, "RESET");
    }
}

fn asking(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if !ex.core.settings.mode.is_cluster() {
        return ex.core.reply_error(id, NO_CLUSTER);
    }
    ex.core.conns[id].options.set_asking(true);
    write::ok(ex.core.out(id));
}

fn readonly(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.core.set_readonly(id, true);
    write::ok(ex.core.out(id));
}

fn readwrite(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.core.set_readonly(id, false);
    write::ok(ex.core.out(id));
}

fn hello_secrets(argv: &[&[u8]]) -> Vec<usize> {
    let (mut secrets, mut at) = (Vec::new(), 2);
    while let Some(option) = argv.get(at) {
        if option.eq_ignore_ascii_case(b"auth") {
            secrets.extend([at + 1, at + 2]);
            at += 2;
        } else if option.eq_ignore_ascii_case(b"setname") {
            at += 1;
        }
        at += 1;
    }
    secrets
}

/// With arguments, `HELLO` changes how later commands are executed.
fn hello_in_transaction(argv: &[&[u8]]) -> InTransaction {
    match argv {
        [_] => InTransaction::Delayed,
        _ => InTransaction::DelayedIfLast,
    }
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] = &Group::Connection.commands([
    Row::command("ping", -1, ping)
        .policy(Runs::Local, AtProxy::Local, Repeat::Safe)
        .in_transaction(InTransaction::Forwarded)
        .flags("fast allow_subscribed")
        .args("[message]")
        .tips("request_policy:all_shards response_policy:all_succeeded")
        .docs("1.0.0", "O(1)")
        .summary("Tests whether the server responds."),
    Row::command("echo", 2, echo)
        .policy(Runs::Local, AtProxy::Local, Repeat::Safe)
        .in_transaction(InTransaction::Forwarded)
        .flags("loading stale fast")
        .args("message")
        .docs("1.0.0", "O(1)")
        .summary("Returns its argument."),
    Row::command("select", 2, select)
        .policy(Runs::Local, AtProxy::Local, Repeat::Safe)
        .in_transaction(InTransaction::Forwarded)
        .flags("loading stale fast allow_busy selects_db")
        .databases(|argv, found| databases_at(argv, &[1], found))
        .args("index:int")
        .docs("1.0.0", "O(1)")
        .summary("Selects the database of this connection."),
    Row::command("auth", -2, auth)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .in_transaction(InTransaction::DelayedIfLast)
        .flags("noscript loading stale fast no_auth allow_busy")
        .secrets(|argv| (1..argv.len().min(3)).collect())
        .args("[username@6.0.0] password")
        .docs("1.0.0", "O(N)")
        .summary("Logs in."),
    Row::command("hello", -1, hello)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .in_transaction(InTransaction::Depends(hello_in_transaction))
        .flags("noscript loading stale fast no_auth allow_busy")
        .secrets(hello_secrets)
        .args("[{protover:int [AUTH={username password}<auth>] [SETNAME=clientname]}<arguments>]")
        .docs("6.0.0", "O(1)")
        .summary("Selects the protocol version and optionally authenticates."),
    Row::command("quit", -1, quit)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale fast no_auth allow_busy not_queued allow_subscribed")
        .docs("1.0.0", "O(1)")
        .summary("Closes this connection."),
    Row::command("reset", 1, reset)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags(
            "noscript loading stale fast no_auth allow_busy not_queued resets_client \
             allow_subscribed",
        )
        .docs("6.2.0", "O(1)")
        .summary("Resets this connection to its initial state."),
    Row::command("asking", 1, asking)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("fast")
        .group(Group::Cluster)
        .acl("connection")
        .docs("3.0.0", "O(1)")
        .summary("Allows the next command to access a slot that is being imported."),
    Row::command("readonly", 1, readonly)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale fast")
        .group(Group::Cluster)
        .acl("connection")
        .docs("3.0.0", "O(1)")
        .summary("Allows reads from a replica in a cluster."),
    Row::command("readwrite", 1, readwrite)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("loading stale fast")
        .group(Group::Cluster)
        .acl("connection")
        .docs("3.0.0", "O(1)")
        .summary("Ends READONLY."),
]);
