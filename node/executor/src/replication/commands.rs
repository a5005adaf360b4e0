//! Replication commands: `SYNC`, `PSYNC` and `REPLCONF`, which replicas send to their primary, and
//! the administrative `REPLICAOF` and `FAILOVER`.

use super::failover::{abort_handover, begin_handover};
use crate::connection::ConnId;
use crate::core::describe::client_for_log;
use crate::executor::Executor;
use crate::persistence;
use crate::replication::primary::serve::{follow, on_replica_ack};
use crate::replication::replica::failed_writes::accept_unapplied;
use crate::replication::replica::logged::no_slots_refusal;
use crate::replication::replica::logged_sync::{follow_refusal, may_discard_keys};
use crate::replication::replica::sync::{replica_of, replica_of_no_one};
use crate::rows::*;
use crate::texts::NOT_AN_INTEGER;
use holdfast_config::NodeMode;
use holdfast_ids::NodeId;
use holdfast_resp::{parse_i64, write};

/// Length limit for `REPLCONF ip-address`.
const ADDRESS_BYTES_MAX: usize = 255;

fn sync(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if ex.replicas.is_replica_link(id) {
        return;
    }
    if let [_, stream, next, word] = argv
        && word.eq_ignore_ascii_case(b"failover")
        && !take_over(ex, id, stream, parse_i64(next).unwrap_or(0))
    {
        return;
    }
    if ex.upstream.is_failing_over() {
        return ex
            .core
            .reply_error(id, "NOMASTERLINK Can't SYNC while failing over");
    }
    if let Some(text) = persistence::backup_refusal(ex) {
        return ex.core.reply_error(id, &text);
    }
    // Any node with data can serve an RDB file, but only the leader can serve the replication
    // stream after it. A bare `SYNC` is ambiguous: `valkey-cli --cluster backup` needs only the
    // file, while `valkey-cli --replica` needs the stream too. So send the stream if this node can,
    // and otherwise only the file.
    let has_file = ex.core.shard.journal.slots().is_some();
    let streams = ex.core.leads() && !ex.core.role().is_copy();
    let f = ex.replicas.handshake(id);
    f.rdb_only |= has_file && argv.len() == 1 && !streams;
    let has_file = has_file && f.rdb_only;
    if ex.core.is_standby() && !has_file {
        return ex
            .core
            .reply_error(id, "NOMASTERLINK A standby serves no replication stream");
    }
    if ex.core.follows() && !ex.is_linked() {
        return ex.core.reply_error(
            id,
            "NOMASTERLINK Can't SYNC while not connected with my master",
        );
    }
    if ex.core.settings.mode.is_durable() && ex.core.role().has_primary() && !has_file {
        // This shard is itself a replica of an external primary, and the requester may be that very
        // server. Sending it the stream would create a loop in which each write is replicated back
        // and logged here again.
        return ex
            .core
            .reply_error(id, "NOMASTERLINK This shard follows a primary itself");
    }
    let has_stream = match ex.core.settings.mode.is_durable() {
        true => ex.core.leads(),
        false => ex.core.shard.leadership.term().is_none(),
    };
    if !has_stream && !has_file {
        let text = match ex.core.config.yes("witness") {
            true => "NOMASTERLINK A witness keeps no data. Connect to the shard's primary",
            false => {
                "NOMASTERLINK This node does not lead its shard. Connect to the shard's primary"
            }
        };
        return ex.core.reply_error(id, text);
    }
    if !ex.core.conns[id].out.is_empty() {
        return ex
            .core
            .reply_error(id, "ERR SYNC and PSYNC are invalid with pending output");
    }
    let f = ex.replicas.handshake(id);
    if f.without_keys && !f.takes_eof_mark {
        return ex
            .core
            .reply_error(id, "ERR Filtered replica requires EOF capability");
    }
    let asked = match argv {
        [_, name, offset, ..] => match parse_i64(offset) {
            Some(offset) => Some((*name, offset)),
            None => {
                let peer = ex.core.conns[id].info.peer_name();
                tracing::warn!("Replica {peer} asks for synchronization but with a wrong offset");
                return ex.core.reply_error(id, NOT_AN_INTEGER);
            }
        },
        _ => None,
    };
    let peer = ex.core.conns[id].info.peer.map(|peer| peer.to_string());
    tracing::info!(
        "Replica {} asks for synchronization",
        peer.as_deref().unwrap_or("on a Unix socket")
    );
    follow(ex, id, asked);
}

/// Handles `PSYNC FAILOVER`, with which this replica's primary asks it to take over. `next` is the
/// next offset in the primary's stream. Replies with an error and returns `false` if the request is
/// rejected.
fn take_over(ex: &mut Executor, id: ConnId, stream: &[u8], next: i64) -> bool {
    let name = String::from_utf8_lossy(stream);
    tracing::info!("Failover request received for replid {name}.");
    let refusal = if !ex.core.follows() {
        "ERR PSYNC FAILOVER can't be sent to a master."
    } else if ex.core.settings.mode.is_cluster() {
        // In cluster mode, the cluster state decides which node is the primary. This command does
        // not change that state, so the node would still be listed as a replica.
        "ERR PSYNC FAILOVER not allowed in cluster mode. Use CLUSTER FAILOVER command instead."
    } else if !name.eq_ignore_ascii_case(ex.replicas.id()) {
        "ERR PSYNC FAILOVER replid must match my replid."
    } else if ex.upstream.unapplied(&ex.core) > 0 {
        "ERR PSYNC FAILOVER can't be sent to a replica that could not apply some writes."
    } else if ex.upstream.has_old_file_only(&ex.core, next) {
        // This replica has restarted from a file that lacks recent writes. If it took over, the old
        // primary would resynchronize from it and lose those writes.
        "ERR PSYNC FAILOVER can't be sent to a replica that has restarted and lacks writes."
    } else {
        replica_of_no_one(ex);
        let client = client_for_log(&ex.core, &ex.access.users, id);
        tracing::info!("PRIMARY MODE enabled (failover request from '{client}')");
        return true;
    };
    ex.core.reply_error(id, refusal);
    false
}

/// Implements `FAILOVER` on the primary of a durable server by transferring leadership to another
/// member. The reply is sent once that member leads.
fn transfer_leadership(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let text = match argv {
        _ if !ex.core.leads() => "ERR FAILOVER is not valid when server is a replica.",
        _ if ex.core.is_executing_transaction() => {
            "ERR FAILOVER is not allowed in a transaction here"
        }
        [_] => return ex.core.defer(id, argv),
        _ => "ERR FAILOVER takes no arguments here: the members elect the next primary",
    };
    ex.core.reply_error(id, text);
}

fn failover(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if ex.core.settings.mode.is_cluster() {
        return ex.core.reply_error(
            id,
            "ERR FAILOVER not allowed in cluster mode. Use CLUSTER FAILOVER command instead.",
        );
    }
    if ex.core.settings.mode.is_durable_server() {
        return transfer_leadership(ex, id, argv);
    }
    if ex.core.settings.mode.is_durable() {
        // Refuse, because `FAILOVER` swaps roles with a replica outside the Raft group. The whole
        // shard would then discard its data and replicate that server.
        return ex.core.reply_error(
            id,
            "ERR FAILOVER is not possible under durability quorum: replicas do not vote there",
        );
    }
    if let [_, word] = argv
        && word.eq_ignore_ascii_case(b"abort")
    {
        return match abort_handover(ex, "Failover manually aborted") {
            true => write::ok(ex.core.out(id)),
            false => ex.core.reply_error(id, "ERR No failover in progress."),
        };
    }
    let (mut timeout, mut target, mut is_forced) = (None, None, false);
    let mut rest = &argv[1..];
    while let Some(word) = rest.first() {
        rest = match (word.to_ascii_lowercase().as_slice(), rest) {
            (b"timeout", [_, ms, rest @ ..]) if timeout.is_none() => {
                match parse_i64(ms) {
                    Some(ms @ 1..) => timeout = Some(ms as u64),
                    Some(_) => {
                        return ex
                            .core
                            .reply_error(id, "ERR FAILOVER timeout must be greater than 0");
                    }
                    None => return ex.core.reply_error(id, NOT_AN_INTEGER),
                }
                rest
            }
            (b"to", [_, host, port, rest @ ..]) if target.is_none() => {
                let Some(port) = parse_i64(port) else {
                    return ex.core.reply_error(id, NOT_AN_INTEGER);
                };
                let host = String::from_utf8_lossy(host).into_owned();
                target = Some((host, u16::try_from(port).unwrap_or(0)));
                rest
            }
            (b"force", [_, rest @ ..]) if !is_forced => {
                is_forced = true;
                rest
            }
            _ => return ex.core.reply_error(id, "ERR syntax error"),
        };
    }
    let refusal = if ex.upstream.is_failing_over() {
        Some("ERR FAILOVER already in progress.")
    } else if ex.shutdown.is_some() {
        Some("ERR FAILOVER is not possible while the server shuts down.")
    } else if ex.core.role().has_primary() {
        Some("ERR FAILOVER is not valid when server is a replica.")
    } else if ex.upstream.unapplied(&ex.core) > 0 {
        Some(
            "ERR FAILOVER is not possible while the data is incomplete. Restore a backup, or run \
             REPLICAOF NO-ONE FORCE to accept the loss.",
        )
    } else if ex.replicas.len() == 0 {
        Some("ERR FAILOVER requires connected replicas.")
    } else if is_forced && (timeout.is_none() || target.is_none()) {
        Some("ERR FAILOVER with force option requires both a timeout and target HOST and IP.")
    } else if let Some((host, port)) = &target {
        match ex.replicas.replica_at(&ex.core, host, *port) {
            None => Some("ERR FAILOVER target HOST and PORT is not a replica."),
            Some(replica) if !ex.replicas.is_online(replica) => {
                Some("ERR FAILOVER target replica is not online.")
            }
            Some(_) => None,
        }
    } else {
        None
    };
    if let Some(refusal) = refusal {
        return ex.core.reply_error(id, refusal);
    }
    begin_handover(ex, target, timeout, is_forced);
    write::ok(ex.core.out(id));
}

/// Packs a version such as `9.1.2` into one comparable number.
fn version(text: &[u8]) -> Option<u32> {
    let text = std::str::from_utf8(text).ok()?;
    let mut parts = text.split('.').map(|p| p.parse::<u8>().ok());
    let mut next = || parts.next().flatten().map(u32::from);
    let n = next()? << 16 | next()? << 8 | next()?;
    parts.next().is_none().then_some(n)
}

fn replconf(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len().is_multiple_of(2) {
        return ex.core.reply_error(id, "ERR syntax error");
    }
    let (pairs, _) = argv[1..].as_chunks::<2>();
    for [option, value] in pairs {
        let number = parse_i64(value);
        let f = ex.replicas.handshake(id);
        match option.to_ascii_lowercase().as_slice() {
            b"listening-port" => match number.and_then(|n| u16::try_from(n).ok()) {
                Some(port) => f.port = port,
                None => return ex.core.reply_error(id, NOT_AN_INTEGER),
            },
            b"ip-address" if value.len() < ADDRESS_BYTES_MAX => {
                f.address = Some(String::from_utf8_lossy(value).into_owned());
            }
            b"ip-address" => {
                let text = format!(
                    "ERR REPLCONF ip-address provided by replica instance is too long: {} bytes",
                    value.len()
                );
                return ex.core.reply_error(id, &text);
            }
            b"capa" => match value.to_ascii_lowercase().as_slice() {
                b"eof" => f.takes_eof_mark = true,
                b"psync2" => f.capa_psync2 = true,
                // Dual-channel sync is disabled under `durability quorum`: the stream after the RDB
                // file may still be uncommitted when the replica requests it.
                b"dual-channel" if ex.core.settings.mode.is_durable() => {}
                b"dual-channel" if !ex.core.config.yes("dual-channel-replication-enabled") => {}
                b"dual-channel" if !ex.core.config.yes("repl-diskless-sync") => {
                    tracing::info!("Dual channel capability ignored: repl-diskless-sync disabled");
                }
                b"dual-channel" => f.takes_dual_channel = true,
                _ => {}
            },
            b"ack" => {
                // `REPLCONF ACK` gets no reply.
                let synced = match argv {
                    [_, _, _, word, synced, ..] if word.eq_ignore_ascii_case(b"fack") => {
                        parse_i64(synced).and_then(|n| u64::try_from(n).ok())
                    }
                    _ => None,
                };
                if let Some(offset) = number.and_then(|n| u64::try_from(n).ok()) {
                    on_replica_ack(ex, id, offset, synced);
                }
                return;
            }
            b"getack" => return,
            b"rdb-only" => match number {
                Some(n @ (0 | 1)) => f.rdb_only = n == 1,
                _ => {
                    return ex
                        .core
                        .reply_error(id, "ERR value is out of range, value must between 0 and 1");
                }
            },
            b"rdb-filter-only" => {
                let words = value.split(|b| *b == b' ').filter(|w| !w.is_empty());
                let other = words
                    .into_iter()
                    .find(|w| !w.eq_ignore_ascii_case(b"functions"));
                if let Some(other) = other {
                    let text = format!(
                        "ERR Unsupported rdb-filter-only option: {}",
                        String::from_utf8_lossy(other)
                    );
                    return ex.core.reply_error(id, &text);
                }
                f.without_keys = true;
            }
            b"version" => match version(value) {
                Some(v) => f.version = v,
                None => {
                    let text = format!(
                        "ERR Unrecognized version format: {}",
                        String::from_utf8_lossy(value)
                    );
                    return ex.core.reply_error(id, &text);
                }
            },
            b"set-cluster-node-id" => f.node = NodeId::parse(value),
            b"rdb-channel" => match number {
                Some(n @ (0 | 1)) => f.is_file_channel = n == 1,
                _ => {
                    return ex
                        .core
                        .reply_error(id, "ERR value is out of range, value must between 0 and 1");
                }
            },
            b"set-rdb-client-id" => {
                let Some(number) = number else {
                    return ex.core.reply_error(id, NOT_AN_INTEGER);
                };
                let client = u64::try_from(number).unwrap_or(0);
                if !ex.replicas.pair_with_file_channel(id, client) {
                    let text = format!("ERR Unrecognized RDB client id {number}");
                    return ex.core.reply_error(id, &text);
                }
                if ex.replicas.delays_reply_until_file_sent(id, client) {
                    return;
                }
            }
            _ => {
                let text = format!(
                    "ERR Unrecognized REPLCONF option: {}",
                    String::from_utf8_lossy(option)
                );
                return ex.core.reply_error(id, &text);
            }
        }
    }
    write::ok(ex.core.out(id));
}

fn replicaof(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let says = |words: [&[u8]; 2]| {
        argv[1].eq_ignore_ascii_case(words[0]) && argv[2].eq_ignore_ascii_case(words[1])
    };
    let is_forced = says([b"no-one", b"force"]);
    // A primary is incomplete if it has started from incomplete files.
    if is_forced && !ex.core.settings.mode.is_durable() && !ex.core.role().is_copy() {
        accept_unapplied(ex);
        return write::ok(ex.core.out(id));
    }
    if ex.core.settings.mode == NodeMode::Cluster {
        return ex
            .core
            .reply_error(id, "ERR REPLICAOF not allowed in cluster mode.");
    }
    if ex.upstream.is_failing_over() {
        return ex
            .core
            .reply_error(id, "ERR REPLICAOF not allowed while failing over.");
    }
    let client = client_for_log(&ex.core, &ex.access.users, id);
    let ends = is_forced || says([b"no", b"one"]);
    let host = String::from_utf8_lossy(argv[1]).into_owned();
    if ex.core.settings.mode.is_durable()
        && let Some(text) = follow_refusal(ex, (!ends).then_some(host.as_str()))
        && !may_discard_keys(ex, id, text)
    {
        return ex.core.reply_error(id, text);
    }
    let kept = match ends {
        true if is_forced => None,
        true => ex.upstream.promotion_refusal(&ex.core),
        false => no_slots_refusal(&ex.core),
    };
    if let Some(text) = kept {
        return ex.core.reply_error(id, text);
    }
    if ends {
        if replica_of_no_one(ex) {
            tracing::info!("PRIMARY MODE enabled (user request from '{client}')");
        }
        // Under `durability quorum`, delay the reply until the change is committed. This is needed
        // even if this command changed nothing, because an earlier `REPLICAOF NO ONE` may still be
        // uncommitted.
        ex.core.note_written();
        return write::ok(ex.core.out(id));
    }
    if ex.replicas.is_replica_link(id) {
        return ex
            .core
            .reply_error(id, "ERR Command is not valid when client is a replica.");
    }
    let Some(port) = parse_i64(argv[2]).and_then(|port| u16::try_from(port).ok()) else {
        return ex.core.reply_error(id, "ERR Invalid master port");
    };
    let known = ex.upstream.primary();
    if known.is_some_and(|up| up.host.eq_ignore_ascii_case(&host) && up.port == port) {
        tracing::info!(
            "REPLICAOF would result into synchronization with the primary we are already connected with. \
             No operation performed."
        );
        ex.core.note_written();
        return write::simple(ex.core.out(id), "OK Already connected to specified master");
    }
    tracing::info!("REPLICAOF {host}:{port} enabled (user request from '{client}')");
    replica_of(ex, host, port);
    ex.core.note_written();
    write::ok(ex.core.out(id));
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("sync", 1, sync)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript no_multi no_async_loading uses_position")
        .docs("1.0.0", "")
        .summary("Starts a full synchronization for a legacy replica."),
    Row::command("psync", -3, sync)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript no_multi no_async_loading uses_position")
        .args("replicationid offset:int")
        .docs("2.8.0", "")
        .summary("Starts or resumes the replication stream for a replica."),
    Row::command("replconf", -1, replconf)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript loading stale allow_busy")
        .docs("3.0.0", "O(1)")
        .summary("Configures a replication connection.")
        .syscmd(),
    Row::command("failover", -1, failover)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale uses_position")
        .args("[TO={host port:int [FORCE]}<target>] [ABORT] [TIMEOUT=milliseconds:int]")
        .docs("6.2.0", "O(1)")
        .summary("Transfers the primary role to a replica."),
    Row::command("replicaof", 3, replicaof)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_async_loading uses_position")
        .args("({host port:int}<host-port> | {NO ONE}<no-one>)<args>")
        .docs("5.0.0", "O(1)")
        .summary("Makes this server a replica of another one, or a primary."),
    Row::command("slaveof", 3, replicaof)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_async_loading uses_position")
        .args("({host port:int}<host-port> | {NO ONE}<no-one>)<args>")
        .docs("1.0.0", "O(1)")
        .summary("Makes this server a replica of another one, or a primary.")
        .deprecated("5.0.0", "`REPLICAOF`"),
]);
