//! The `CLIENT` command and its subcommands.
//!
//! In a durable server (a Raft group that clients see as one standalone server), `LIST`, `KILL` and
//! `UNBLOCK` cover all nodes and include the results [gathered](crate::forwarding::gather) from the
//! peers. Each node reports the clients that are connected to it. To avoid duplicates, this node
//! then leaves out the clients whose commands a peer forwards to it.

use crate::caching::commands as client_tracking;
use crate::clients::connection_commands::{NAME_ERROR, valid_name};
use crate::clients::filter::Filter;
use crate::connection::options::Notifications;
use crate::connection::{Close, ConnId, DurabilityChoice, ReplyMode};
use crate::core::describe::describe;
use crate::executor::Executor;
use crate::rows::*;
use crate::texts::NOT_AN_INTEGER;
use crate::{blocking, replication};
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Proto, UNCHECKED_BYTES, parse_i64, write};

fn client_id(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let n = ex.core.conns[id].id;
    write::int(ex.core.out(id), n as i64);
}

fn client_getname(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    reply_bounded(ex, id, |ex, out, proto| {
        let c = &ex.core.conns[id];
        if c.identity.name().is_empty() {
            out.null(proto);
        } else {
            out.bulk(c.identity.name());
        }
    });
}

fn client_setname(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !valid_name(argv[2]) {
        return ex.core.reply_error(id, NAME_ERROR);
    }
    ex.core.conns[id].identity.set_name(argv[2].into());
    write::ok(ex.core.out(id));
}

fn client_setinfo(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let option = match argv[2].to_ascii_lowercase().as_slice() {
        b"lib-name" => "lib-name",
        b"lib-ver" => "lib-ver",
        _ => {
            let option = excerpt(argv[2]).into_owned();
            return ex
                .core
                .reply_error(id, &format!("ERR Unrecognized option '{option}'"));
        }
    };
    if !valid_name(argv[3]) {
        let option = excerpt(argv[2]).into_owned();
        return ex.core.reply_error(
            id,
            &format!("ERR {option} cannot contain spaces, newlines or special characters."),
        );
    }
    if option == "lib-name" {
        ex.core.conns[id]
            .options
            .set_wants_flat_search(argv[3].starts_with(b"Glide"));
    }
    ex.core.conns[id].identity.set_lib(option, argv[3].into());
    write::ok(ex.core.out(id));
}

fn client_info(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let (mut line, c) = (String::new(), &ex.core.conns[id]);
    describe(&mut line, &ex.core, &ex.access.users, c, id, argv, false);
    line.push('\n');
    reply_text(ex, id, line.as_bytes());
}

fn client_list(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let gathered = ex.forwarding.take_gathered(id);
    let mut text = match list_clients(ex, id, argv, gathered.is_none()) {
        Ok(text) => text.into_bytes(),
        Err(text) => return ex.core.reply_error(id, &text),
    };
    let gathered = gathered.unwrap_or_default();
    // The count is that of the nodes that could not list their clients.
    if gathered.count > 0 {
        return (ex.core).reply_error(id, "OOM Another node lacks the memory to list its clients");
    }
    text.extend(gathered.text);
    reply_text(ex, id, &text);
}

/// Returns the `CLIENT LIST` lines for this node.
pub(crate) fn list_clients(
    ex: &Executor,
    id: ConnId,
    argv: &[&[u8]],
    with_forwarded: bool,
) -> Result<String, String> {
    if argv.len() == 3 {
        return Err("ERR syntax error".into());
    }
    let filter = Filter::parse(ex, &argv[2..])?;
    let primary = ex.upstream.shown_primary();
    let mut clients: Vec<_> = ex
        .core
        .conns
        .iter()
        .chain(ex.migrate.links())
        .chain(&primary)
        // Hide killed clients, even if their sockets are still open.
        .filter(|c| filter.selects(ex, c) && c.close != Close::Now)
        .filter(|c| !(filter.skip_me == Some(true) && c.conn == id))
        .filter(|c| with_forwarded || !c.is_forwarded_client())
        .collect();
    clients.sort_by_key(|c| c.id);
    // A typical line has 350 bytes.
    let bytes: usize = clients.iter().map(|c| 400 + c.identity.bytes()).sum();
    // The text may double, and is then copied. A full node lists its clients from its reserve.
    if bytes > UNCHECKED_BYTES && 3 * bytes as u64 > ex.core.host.memory_margin() {
        return Err(holdfast_engine::CmdError::NO_MEMORY_TEXT.into());
    }
    let mut text = String::with_capacity(bytes);
    for c in clients {
        describe(&mut text, &ex.core, &ex.access.users, c, id, argv, false);
        text.push('\n');
    }
    Ok(text)
}

fn kill_all(
    ex: &mut Executor,
    id: ConnId,
    filter: &Filter,
    skip_me: bool,
    with_forwarded: bool,
) -> u64 {
    let doomed: Vec<ConnId> = ex
        .core
        .conns
        .iter()
        .filter(|c| filter.selects(ex, c) && !(skip_me && c.conn == id) && c.close != Close::Now)
        .filter(|c| with_forwarded || !c.is_forwarded_client())
        .map(|c| c.conn)
        .collect();
    for other in &doomed {
        // A client that kills itself still receives the reply.
        let when = match *other == id {
            true => Close::AfterReplies,
            false => Close::Now,
        };
        ex.core.close_client(*other, when);
    }
    doomed.len() as u64
}

fn client_kill(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let gathered = ex.forwarding.take_gathered(id);
    let killed = kill_clients(ex, id, argv, gathered.is_none());
    if gathered.is_some() {
        // Each peer that responded has closed the matching clients that are connected to it. A peer
        // that did not respond may still be forwarding the commands of matching clients to this
        // node, so close those forwarded sessions here.
        //
        // The result is ignored. Its count could repeat clients that the peers have counted, and
        // any error is already in `killed`.
        let _ = kill_clients(ex, id, argv, true);
    }
    match (killed.map(|n| n + gathered.unwrap_or_default().count), argv) {
        (Err(text), _) => ex.core.reply_error(id, &text),
        (Ok(0), [_, _, _]) => ex.core.reply_error(id, "ERR No such client"),
        (Ok(_), [_, _, _]) => write::ok(ex.core.out(id)),
        (Ok(n), _) => write::int(ex.core.out(id), n as i64),
    }
}

/// Executes `CLIENT KILL` for this node. Returns the number of closed connections.
pub(crate) fn kill_clients(
    ex: &mut Executor,
    id: ConnId,
    argv: &[&[u8]],
    with_forwarded: bool,
) -> Result<u64, String> {
    if let [_, _, addr] = argv {
        let filter = Filter::of_address(addr);
        let is_primary = |up: &crate::replication::replica::PrimaryConn| {
            format!("{}:{}", up.host, up.port).as_bytes() == *addr
        };
        if ex.upstream.primary().is_some_and(is_primary) && replication::renew_link(ex) {
            return Ok(1);
        }
        return Ok(kill_all(ex, id, &filter, false, with_forwarded));
    }
    let filter = Filter::parse(ex, &argv[2..])?;
    let n = kill_all(
        ex,
        id,
        &filter,
        filter.skip_me.unwrap_or(true),
        with_forwarded,
    );
    let primary = ex.upstream.shown_primary();
    let is_meant = primary.is_some_and(|primary| filter.selects(ex, &primary));
    Ok(n + u64::from(is_meant && replication::renew_link(ex)))
}

/// Parses `on` or `off`. Replies with a syntax error and returns `None` for anything else.
fn switch(ex: &mut Executor, id: ConnId, word: &[u8]) -> Option<bool> {
    match word.to_ascii_lowercase().as_slice() {
        b"on" => Some(true),
        b"off" => Some(false),
        _ => {
            ex.core.reply_error(id, "ERR syntax error");
            None
        }
    }
}

fn client_no_evict(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if let Some(on) = switch(ex, id, argv[2]) {
        ex.core.conns[id].options.set_no_evict(on);
        write::ok(ex.core.out(id));
    }
}

fn client_no_touch(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if let Some(on) = switch(ex, id, argv[2]) {
        ex.core.conns[id].options.set_no_touch(on);
        write::ok(ex.core.out(id));
    }
}

fn client_import_source(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !ex.core.settings.import_mode && !argv[2].eq_ignore_ascii_case(b"off") {
        return ex.core.reply_error(id, "ERR Server is not in import mode");
    }
    if let Some(on) = switch(ex, id, argv[2]) {
        ex.core.conns[id].options.set_import_source(on);
        write::ok(ex.core.out(id));
    }
}

fn client_reply(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    match argv[2].to_ascii_lowercase().as_slice() {
        b"on" => {
            let before = std::mem::replace(&mut ex.core.conns[id].reply, ReplyMode::On);
            if before != ReplyMode::Off || ex.core.gate_on_suppressed_writes(id) {
                write::ok(ex.core.out(id));
            }
        }
        b"off" => ex.core.conns[id].reply = ReplyMode::Off,
        b"skip" => {
            let c = &mut ex.core.conns[id];
            if c.reply != ReplyMode::Off {
                c.reply = ReplyMode::SkipNext;
            }
        }
        _ => ex.core.reply_error(id, "ERR syntax error"),
    }
}

fn client_durability(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let choice = match argv[2].to_ascii_lowercase().as_slice() {
        b"async" => DurabilityChoice::Async,
        b"quorum" if ex.core.settings.mode.is_durable() => DurabilityChoice::Quorum,
        b"quorum" => {
            return ex.core.reply_error(
                id,
                "ERR this server runs with 'durability async': there is no quorum to wait for",
            );
        }
        _ => return ex.core.reply_error(id, "ERR syntax error"),
    };
    ex.core.conns[id].options.set_durability(choice);
    write::ok(ex.core.out(id));
}

fn client_unblock(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let elsewhere = ex
        .forwarding
        .take_gathered(id)
        .is_some_and(|it| it.count > 0);
    match unblock_client(ex, argv) {
        Ok(here) => write::int(ex.core.out(id), i64::from(here || elsewhere)),
        Err(text) => ex.core.reply_error(id, text),
    }
}

/// Executes `CLIENT UNBLOCK` for this node. Returns whether the client was blocked.
pub(crate) fn unblock_client(ex: &mut Executor, argv: &[&[u8]]) -> Result<bool, &'static str> {
    let error = match argv.get(3).map(|w| w.to_ascii_lowercase()) {
        None => false,
        Some(w) if w == b"timeout" => false,
        Some(w) if w == b"error" => true,
        Some(_) => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
    };
    let n = parse_i64(argv[2]).ok_or(NOT_AN_INTEGER)?;
    let target = ex
        .core
        .conns
        .iter()
        .find(|c| c.id as i64 == n)
        .map(|c| c.conn);
    let done = target.is_some_and(|t| {
        ex.forwarding.unblock(&mut ex.core, t, error) || blocking::unblock_on_request(ex, t, error)
    });
    Ok(done)
}

fn client_pause(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let all = match argv.get(3).map(|w| w.to_ascii_lowercase()) {
        None => true,
        Some(w) if w == b"all" => true,
        Some(w) if w == b"write" => false,
        Some(_) => {
            return ex
                .core
                .reply_error(id, "ERR CLIENT PAUSE mode must be WRITE or ALL");
        }
    };
    let ms = match crate::rows::timeout_ms(ex, argv[2]) {
        Ok(ms) => ms,
        Err(text) => return ex.core.reply_error(id, text),
    };
    ex.begin_pause(ex.core.now.mono_ms().saturating_add(ms), all);
    write::ok(ex.core.out(id));
}

fn client_unpause(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    ex.end_pause_of_clients();
    write::ok(ex.core.out(id));
}

fn client_capa(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    // Unknown capabilities must be ignored.
    let redirects = argv[2..]
        .iter()
        .any(|w| w.eq_ignore_ascii_case(b"redirect"));
    if redirects {
        ex.core.conns[id].options.enable_capa_redirect();
    }
    if let Some(ms) = crate::migration::migrate_keys::restore_window_ms(argv[2]) {
        let until_ms = ex.core.now.mono_ms().saturating_add(ms);
        ex.core.conns[id].options.restore_until(until_ms);
    }
    write::ok(ex.core.out(id));
}

fn client_maint_notifications(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let Some(on) = switch(ex, id, argv[2]) else {
        return;
    };
    let wanted = match &argv[3..] {
        [] => Notifications::WithAddress,
        [option, kind] if option.eq_ignore_ascii_case(b"moving-endpoint-type") => {
            match kind.to_ascii_lowercase().as_slice() {
                b"internal-ip" | b"internal-fqdn" | b"external-ip" | b"external-fqdn" => {
                    Notifications::WithAddress
                }
                b"none" => Notifications::WithoutAddress,
                _ => return ex.core.reply_error(id, "ERR unknown moving-endpoint-type"),
            }
        }
        _ => return ex.core.reply_error(id, "ERR syntax error"),
    };
    let c = &mut ex.core.conns[id];
    if !on {
        c.options.set_notifications(Notifications::Off);
    } else if c.proto == Proto::Resp3 {
        c.options.set_notifications(wanted);
        ex.maintenance.enable();
    } else {
        return ex
            .core
            .reply_error(id, "ERR maintenance notifications require RESP3");
    }
    write::ok(ex.core.out(id));
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Connection.commands([Row::command("client", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .docs("2.4.0", "")
        .summary("Manages connections.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Connection.commands([
    Row::command("id", 2, client_id)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale allow_busy")
        .docs("5.0.0", "O(1)")
        .summary("Returns the ID of this connection."),
    Row::command("getname", 2, client_getname)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale allow_busy")
        .docs("2.6.9", "O(1)")
        .summary("Returns the name of this connection."),
    Row::command("setname", 3, client_setname)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale allow_busy")
        .args("connection-name")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("2.6.9", "O(1)")
        .summary("Names this connection."),
    Row::command("setinfo", 4, client_setinfo)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale allow_busy")
        .args("(LIB-NAME=libname | LIB-VER=libver)<attr>")
        .tips("request_policy:all_nodes response_policy:all_succeeded")
        .docs("7.2.0", "O(1)")
        .summary("Sets the client library name or version of this connection."),
    Row::command("info", 2, client_info)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale")
        .tips("nondeterministic_output")
        .docs("6.2.0", "O(1)")
        .summary("Describes this connection."),
    Row::command("list", -2, client_list)
        .policy(Runs::AllNodes, AtProxy::Local, Repeat::NotForwarded)
        .flags("admin noscript loading stale")
        .args(
            "[TYPE=(NORMAL | MASTER | REPLICA | PUBSUB)<client-type>@5.0.0] \
                 [ID=client-id:int...@6.2.0] [USER=username@8.1.0] [ADDR=addr~ip:port@8.1.0] \
                 [LADDR=laddr~ip:port@8.1.0] [SKIPME=(YES | NO)<skipme>@8.1.0] \
                 [MAXAGE=maxage:int@8.1.0] [NAME=name@9.0.0] [IDLE=idle:int@9.0.0] \
                 [FLAGS=flags@9.0.0] [LIB-NAME=lib-name@9.0.0] [LIB-VER=lib-ver@9.0.0] \
                 [DB=db:int@9.0.0] [CAPA=capa@9.0.0] [IP=ip@9.0.0] \
                 [NOT-TYPE=(NORMAL | MASTER | REPLICA | PUBSUB)<not-client-type>@9.0.0] \
                 [NOT-ID=not-client-id:int...@9.0.0] [NOT-USER=not-username@9.0.0] \
                 [NOT-ADDR=not-addr~ip:port@9.0.0] [NOT-LADDR=not-laddr~ip:port@9.0.0] \
                 [NOT-NAME=not-name@9.0.0] [NOT-FLAGS=not-flags@9.0.0] \
                 [NOT-LIB-NAME=not-lib-name@9.0.0] [NOT-LIB-VER=not-lib-ver@9.0.0] \
                 [NOT-DB=not-db:int@9.0.0] [NOT-CAPA=not-capa@9.0.0] [NOT-IP=not-ip@9.0.0]",
        )
        .tips("nondeterministic_output")
        .docs("2.4.0", "O(N)")
        .summary("Describes all connections."),
    Row::command("kill", -3, client_kill)
        .policy(Runs::AllNodes, AtProxy::Local, Repeat::NotForwarded)
        .flags("admin noscript loading stale")
        .args(
            "(old-format~ip:port!2.8.12 | ([ID=client-id:int...@2.8.12] | \
                 [TYPE=(NORMAL | MASTER@3.2.0 | PRIMARY@8.0.0 | SLAVE | REPLICA@5.0.0 | \
                 PUBSUB)<client-type>@2.8.12] | [USER=username] | [ADDR=addr~ip:port] | \
                 [LADDR=laddr~ip:port@6.2.0] | [SKIPME=(YES | NO)<skipme>] | \
                 [MAXAGE=maxage:int@8.0.0] | [NAME=name@9.0.0] | [IDLE=idle:int@9.0.0] | \
                 [FLAGS=flags@9.0.0] | [LIB-NAME=lib-name@9.0.0] | [LIB-VER=lib-ver@9.0.0] | \
                 [DB=db:int@9.0.0] | [CAPA=capa@9.0.0] | [IP=ip@9.0.0] | \
                 [NOT-TYPE=(NORMAL | MASTER | PRIMARY | SLAVE | REPLICA | \
                 PUBSUB)<not-client-type>@9.0.0] | [NOT-ID=not-client-id:int...@9.0.0] | \
                 [NOT-USER=not-username@9.0.0] | [NOT-ADDR=not-addr~ip:port@9.0.0] | \
                 [NOT-LADDR=not-laddr~ip:port@9.0.0] | [NOT-NAME=not-name@9.0.0] | \
                 [NOT-FLAGS=not-flags@9.0.0] | [NOT-LIB-NAME=not-lib-name@9.0.0] | \
                 [NOT-LIB-VER=not-lib-ver@9.0.0] | [NOT-DB=not-db:int@9.0.0] | \
                 [NOT-CAPA=not-capa@9.0.0] | [NOT-IP=not-ip@9.0.0])<new-format>...)<filter>",
        )
        .docs("2.4.0", "O(N)")
        .summary("Closes connections."),
    Row::command("no-evict", 3, client_no_evict)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("admin noscript loading stale allow_busy")
        .args("(ON | OFF)<enabled>")
        .docs("7.0.0", "O(1)")
        .summary("Protects this connection from eviction."),
    Row::command("no-touch", 3, client_no_touch)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .in_transaction(InTransaction::DelayedIfLast)
        .flags("noscript loading stale allow_busy")
        .args("(ON | OFF)<enabled>")
        .docs("7.2.0", "O(1)")
        .summary("Controls whether this connection updates the access time of keys."),
    Row::command("import-source", 3, client_import_source)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .in_transaction(InTransaction::DelayedIfLast)
        .flags("noscript loading stale")
        .args("(ON | OFF)<enabled>")
        .docs("8.1.0", "O(1)")
        .summary("Marks this connection as the source of an import."),
    Row::command("reply", 3, client_reply)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale no_multi allow_busy")
        .args("(ON | OFF | SKIP)<action>")
        .docs("3.2.0", "O(1)")
        .summary("Turns replies to this connection on or off."),
    Row::command("durability", 3, client_durability)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        // This setting applies to the reply of the whole transaction.
        .in_transaction(InTransaction::Refused)
        .flags("noscript loading stale")
        .docs("9.1.0", "O(1)")
        .summary("Controls whether this connection's replies wait for the quorum."),
    Row::command("unblock", -3, client_unblock)
        .policy(Runs::AllNodes, AtProxy::Local, Repeat::NotForwarded)
        .flags("admin noscript loading stale")
        .args("client-id:int [(TIMEOUT | ERROR)<unblock-type>]")
        .docs("5.0.0", "O(log(N))")
        .summary("Unblocks a client that is in a blocking command."),
    Row::command("pause", -3, client_pause)
        .policy(
            Runs::Primary,
            AtProxy::AllShards(Merge::Same),
            Repeat::Never,
        )
        .flags("admin noscript loading stale")
        .args("timeout:int [(WRITE | ALL)<mode>@6.2.0]")
        .docs("3.0.0", "O(1)")
        .summary("Pauses command processing for all clients."),
    Row::command("unpause", 2, client_unpause)
        .policy(
            Runs::Primary,
            AtProxy::AllShards(Merge::Same),
            Repeat::Never,
        )
        .flags("admin noscript loading stale")
        .docs("6.2.0", "O(N)")
        .summary("Ends CLIENT PAUSE."),
    client_tracking::TRACKING,
    client_tracking::CACHING,
    client_tracking::TRACKINGINFO,
    client_tracking::GETREDIR,
    Row::command("capa", -3, client_capa)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale allow_busy")
        .args("capability...")
        .docs("8.0.0", "O(1)")
        .summary("Declares the capabilities of this client."),
    Row::command("maint_notifications", -3, client_maint_notifications)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("noscript loading stale allow_busy")
        .args("(ON | OFF)<enabled> [MOVING-ENDPOINT-TYPE=type]")
        .docs("9.1.0", "O(1)")
        .summary(
            "Controls whether this connection is notified of failovers, slot migrations \
                 and shutdowns.",
        ),
    Row::help("5.0.0", help).policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded),
]);
