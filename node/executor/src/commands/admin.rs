//! Administrative commands: `SHUTDOWN`, `ROLE`, `WAIT`, `WAITAOF`, `TIME`, `LASTSAVE` and `LOLWUT`.

use crate::blocking::{AcksWanted, NOT_LOGGED};
use crate::connection::ConnId;
use crate::connection::argv::keep_argv;
use crate::core::RunState;
use crate::core::describe::client_for_log;
use crate::executor::Executor;
use crate::replication::replica::Stage;
use crate::rows::*;
use crate::shutdown::ShutdownOptions;
use crate::texts::NOT_AN_INTEGER;
use crate::{blocking, health, shutdown};
use holdfast_engine::number::parse_f64;
use holdfast_resp::{parse_i64, write};

fn shutdown(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let mut options = ShutdownOptions::default();
    let mut abort = false;
    for word in &argv[1..] {
        match word.to_ascii_lowercase().as_slice() {
            b"nosave" if options.save != Some(true) => options.save = Some(false),
            b"save" if options.save != Some(false) => options.save = Some(true),
            b"now" => options.now = true,
            b"force" => options.force = true,
            b"safe" => options.safe = true,
            b"failover" => options.failover = true,
            b"abort" if argv.len() == 2 => abort = true,
            _ => return ex.core.reply_error(id, "ERR syntax error"),
        }
    }
    if options.failover && !ex.core.settings.mode.is_cluster() {
        let text = "ERR SHUTDOWN FAILOVER is only supported in cluster mode.";
        return ex.core.reply_error(id, text);
    }
    if abort {
        return match shutdown::abort_shutdown(ex) {
            true => {
                tracing::info!("Shutdown manually aborted.");
                write::ok(ex.core.out(id));
            }
            false => ex.core.reply_error(id, "ERR No shutdown in progress."),
        };
    }
    if let Some(paused) = ex.scripts.paused()
        && options.save != Some(false)
    {
        let text = paused.run.program.kind().busy();
        return ex.core.reply_error(id, text);
    }
    if options.save == Some(true) && !ex.persist.is_enabled() {
        return ex
            .core
            .reply_error(id, crate::persistence::commands::KEPT_BY_LOG);
    }
    let client = client_for_log(&ex.core, &ex.access.users, id);
    tracing::warn!("User requested shutdown... (user request from '{client}')");
    if ex.scripts.is_paused() {
        // Exit immediately: the partial writes of the running script must not be persisted or
        // replicated, and waiting for replicas is not possible.
        return ex.core.set_run_state(RunState::Done);
    }
    shutdown::begin_shutdown(ex, options, Some(id));
}

fn role(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let offset = ex.core.shard.journal.position().0 as i64;
    let replica = crate::replication::role::role_name(ex) == "slave";
    let primary = crate::replication::role::primary_endpoint(ex);
    let is_unled = ex.core.shard.journal.leaderless_s().is_some();
    let mut online = crate::replication::primary::listing::replicas(&ex.core, &ex.replicas);
    online.retain(|replica| replica.state == "online");
    let upstream = ex.upstream.primary().map(|up| {
        let stage = up.shown_stage(&ex.core);
        let offset = match stage {
            Stage::Connected => ex.upstream.stream_offset(&ex.core) as i64,
            _ => -1,
        };
        (up.host.clone(), up.port, stage.word(), offset)
    });
    let out = ex.core.out(id);
    let upstream = upstream.or(replica.then(|| {
        let is_linked = primary.is_some() && !is_unled;
        let stage = if is_linked { "connected" } else { "connect" };
        let (host, port) = primary.unwrap_or_default();
        (host, port, stage, offset)
    }));
    if let Some((host, port, stage, offset)) = upstream {
        write::array(out, 5);
        write::bulk(out, b"slave");
        write::bulk(out, host.as_bytes());
        write::int(out, i64::from(port));
        write::bulk(out, stage.as_bytes());
        write::int(out, offset);
    } else {
        write::array(out, 3);
        write::bulk(out, b"master");
        write::int(out, offset);
        write::array(out, online.len());
        for replica in online {
            write::array(out, 3);
            write::bulk(out, replica.host.as_bytes());
            write::bulk_int(out, i64::from(replica.port));
            write::bulk_int(out, replica.acked as i64);
        }
    }
}

/// Implements `WAIT`.
///
/// Under `durability quorum`, the reply is the number of other voters that have acknowledged the
/// client's last write as being on disk. A witness counts, because it also stores the log. No
/// voters are counted while the write is uncommitted.
fn wait(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if ex.core.role().is_copy() {
        return ex.core.reply_error(id, "ERR WAIT cannot be used with replica instances. Please also note that if a replica is configured to be writable (which is not the default) writes to replicas are just local and are not propagated.");
    }
    let Some(wanted) = parse_i64(argv[1]) else {
        return ex.core.reply_error(id, NOT_AN_INTEGER);
    };
    let timeout = match crate::rows::timeout_ms(ex, argv[2]) {
        Ok(ms) => ms,
        Err(text) => return ex.core.reply_error(id, text),
    };
    let wanted = AcksWanted {
        count: wanted,
        upto: ex.core.conns[id].last_write,
        on_disk: false,
        here: false,
    };
    wait_or_answer(ex, id, argv, wanted, timeout);
}

/// Implements `WAITAOF`. In a durable shard, "on disk" refers to the Raft logs of this node and the
/// other voters. Otherwise it refers to the append-only files.
fn waitaof(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let Some(local) = parse_i64(argv[1]) else {
        return ex.core.reply_error(id, NOT_AN_INTEGER);
    };
    if !(0..=1).contains(&local) {
        let text = "ERR value is out of range, value must between 0 and 1";
        return ex.core.reply_error(id, text);
    }
    let Some(count @ 0..) = parse_i64(argv[2]) else {
        let text = "ERR value is out of range, must be positive";
        return ex.core.reply_error(id, text);
    };
    let timeout = match crate::rows::timeout_ms(ex, argv[3]) {
        Ok(ms) => ms,
        Err(text) => return ex.core.reply_error(id, text),
    };
    if ex.core.role().is_copy() {
        return ex.core.reply_error(id, "ERR WAITAOF cannot be used with replica instances. Please also note that writes to replicas are just local and are not propagated.");
    }
    if local > 0 && !ex.core.shard.gated && ex.aof.synced().is_none() {
        return ex.core.reply_error(id, NOT_LOGGED);
    }
    let wanted = AcksWanted {
        count,
        upto: ex.core.conns[id].last_write,
        on_disk: true,
        here: local > 0,
    };
    wait_or_answer(ex, id, argv, wanted, timeout);
}

fn wait_or_answer(ex: &mut Executor, id: ConnId, argv: &[&[u8]], wanted: AcksWanted, timeout: u64) {
    let (is_there, answer) = blocking::acks_received(ex, wanted);
    // Position `u64::MAX` marks a write that was lost. It will never be replicated, so do not wait
    // for it.
    let is_lost = wanted.upto.0 == u64::MAX;
    if is_there
        || is_lost
        || ex.core.conns[id].transaction.is_open()
        || ex.core.is_executing_transaction()
    {
        return ex.core.out(id).extend_from_slice(&answer);
    }
    // As in Valkey, do not request acks while writes are paused. Each request advances the
    // replication offset, and a failover waits for a replica to reach that offset. Replicas report
    // their offset every second anyway.
    if ex.core.pause().is_none() {
        ex.replicas.ask_for_acks();
    }
    // Round up so that the timeout never fires early.
    let now_ms = ex.core.now.mono_us.div_ceil(1000);
    let left_ms = timeout.saturating_sub(ex.core.conns[id].waited_ms());
    let deadline_ms = (timeout > 0).then(|| now_ms.saturating_add(left_ms));
    let argv = keep_argv(&ex.core.engine, argv);
    ex.blocked
        .wait_for_acks(&mut ex.core, id, argv, wanted, deadline_ms);
}

fn time(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    // A script may poll `TIME` in a loop, so its clock has to advance.
    let late = ex.scripts.late_now.filter(|_| id == ConnId::SCRIPT);
    // Clients compute deadlines from the reply, so it is the time at which TTLs start.
    let margin_us = ex.core.engine.ttl_margin_ms().saturating_mul(1000);
    let mut us = (late.unwrap_or(ex.core.now).unix_us).saturating_add(margin_us);
    // Only data nodes run on the shard's time.
    if ex.core.settings.mode.is_durable() && !ex.core.shard.gated && health::is_witness(&ex.core) {
        us = us.saturating_add_signed(health::clock_error_ms(&ex.core).saturating_mul(-1000));
    }
    let out = ex.core.out(id);
    write::array(out, 2);
    write::bulk_int(out, (us / 1_000_000) as i64);
    write::bulk_int(out, (us % 1_000_000) as i64);
}

fn lastsave(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let at = ex.persist.figures().last_save_s as i64;
    write::int(ex.core.out(id), at);
}

/// Parses the arguments of `LOLWUT` into the picture size as `[columns, rows]`, or `None` if the
/// requested version has no picture.
///
/// Accepts the same arguments as Valkey, but ignores all except the size.
fn lolwut_size(argv: &[&[u8]]) -> Result<Option<[i64; 2]>, &'static str> {
    let parse = |n: &&[u8]| parse_i64(n).ok_or(NOT_AN_INTEGER);
    let (version, args) = match argv {
        [_, word, n, args @ ..] if word.eq_ignore_ascii_case(b"version") => {
            ((parse(n)? as u32).to_string(), args)
        }
        [_, args @ ..] => ("9".to_string(), args),
        [] => ("9".to_string(), argv),
    };
    let numbers = match version.as_str() {
        "5" => 3,
        "6" => 2,
        v if v.starts_with('9') => {
            if !matches!(args.len(), 0 | 2 | 4) {
                return Err("ERR Syntax error. Use: LOLWUT [columns rows] [real imaginary]");
            }
            2
        }
        _ => return Ok(None),
    };
    let mut size = [64, 16];
    for (i, arg) in args.iter().take(numbers).enumerate() {
        let n = parse(arg)?;
        if let Some(side) = size.get_mut(i) {
            *side = n;
        }
    }
    if version.starts_with('9') && !args.iter().skip(2).all(|n| parse_f64(n).is_some()) {
        return Err("ERR value is not a valid float");
    }
    Ok(Some([size[0].clamp(1, 160), size[1].clamp(1, 80)]))
}

/// Draws a cellular automaton (rule 30) from a random first row. Each cell of the next row is
/// `left ^ (center | right)`.
fn lolwut(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let size = match lolwut_size(argv) {
        Ok(size) => size,
        Err(text) => return ex.core.reply_error(id, text),
    };
    let mut text = String::new();
    if let Some([columns, rows]) = size {
        let columns = columns as usize;
        let mut cells: Vec<bool> = (0..columns)
            .map(|_| ex.core.rng.next_u64() & 1 == 1)
            .collect();
        for _ in 0..rows {
            text.extend(cells.iter().map(|set| if *set { '#' } else { ' ' }));
            text.push('\n');
            let at = |i: usize| cells[i % columns];
            cells = (0..columns)
                .map(|i| at(i + columns - 1) ^ (at(i) | at(i + 1)))
                .collect();
        }
        text.push('\n');
    }
    let (name, version) = match ex.core.config.yes("extended-redis-compatibility") {
        true => ("Redis", ex.core.config.get("reported-redis-version")),
        false => ("Valkey", crate::COMPATIBLE_VALKEY_VERSION),
    };
    let holdfast = crate::VERSION;
    text.push_str(&format!("Holdfast {holdfast}, as {name} ver. {version}\n"));
    reply_text(ex, id, text.as_bytes());
}

/// The command table entries for this module.
pub(super) const COMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("lolwut", -1, lolwut)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .flags("readonly fast")
        .args("[VERSION=version:int]")
        .docs("5.0.0", "")
        .summary("Displays a picture and the server version."),
    Row::command("shutdown", -1, shutdown)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript loading stale no_multi allow_busy awaits_busy uses_position")
        .args(
            "[({[(NOSAVE | SAVE)<save-selector>] [NOW@7.0.0] [FORCE@7.0.0] [SAFE@9.0.0] \
             [FAILOVER@9.0.0]}<save-selector-block> | ABORT@7.0.0)<abort-selector>]",
        )
        .docs("1.0.0", "O(N)")
        .summary("Saves the data and shuts down the server."),
    Row::command("role", 1, role)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .flags("noscript loading stale fast")
        .acl("admin dangerous")
        .docs("2.8.12", "O(1)")
        .summary("Returns the server's replication role and state."),
    Row::command("wait", 3, wait)
        .policy(Runs::LastWriter, AtProxy::Forward, Repeat::Safe)
        .flags("blocking")
        .group(Group::Generic)
        .acl("connection")
        .args("numreplicas:int timeout:int")
        .tips("request_policy:all_shards response_policy:agg_min")
        .docs("3.0.0", "O(1)")
        .summary("Blocks until replicas have acknowledged this connection's writes."),
    Row::command("waitaof", 4, waitaof)
        .policy(Runs::LastWriter, AtProxy::Forward, Repeat::Safe)
        .flags("blocking")
        .group(Group::Generic)
        .acl("connection")
        .args("numlocal:int numreplicas:int timeout:int")
        .tips("request_policy:all_shards response_policy:agg_min")
        .docs("7.2.0", "O(1)")
        .summary("Blocks until this connection's writes are on disk, locally and on replicas."),
    Row::command("time", 1, time)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .in_transaction(InTransaction::Forwarded)
        .flags("loading stale fast")
        .tips("nondeterministic_output")
        .docs("2.6.0", "O(1)")
        .summary("Returns the server time."),
    Row::command("lastsave", 1, lastsave)
        .policy(Runs::Local, AtProxy::AllShards(Merge::Min), Repeat::Safe)
        .flags("loading stale fast")
        .acl("admin dangerous")
        .tips("nondeterministic_output")
        .docs("1.0.0", "O(1)")
        .summary("Returns the time of the last save, in Unix seconds."),
]);
