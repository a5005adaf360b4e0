//! The `HOLDFAST` command, through which the `holdfast` tool observes and changes a node. It is
//! never forwarded.

use crate::connection::ConnId;
use crate::core::Core;
use crate::core::control::{ReportTo, ToControl};
use crate::core::current_keys::CurrentKeys;
use crate::executor::Executor;
use crate::forwarding::proxy::vouchers;
use crate::health;
use crate::migration::keys::slot_of;
use crate::rows::*;
use crate::texts::{LOADING, NO_CLUSTER};
use holdfast_engine::Mode;
use holdfast_ids::ShardId;
use holdfast_resp::{parse_i64, write};

/// Maximum number of slots per `SLOTSIZES` call, so that the executor does not stall.
const SLOTS_MAX: u16 = 256;
/// Number of keys that are measured per slot. They are divided among its databases.
const SAMPLE_KEYS: usize = 16;

fn report(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let known = match argv[2..] {
        [] => None,
        [option, digest] if option.eq_ignore_ascii_case(b"known") => Some(digest.to_vec()),
        _ => return ex.core.reply_error(id, "ERR syntax error"),
    };
    if let Some(report) = health::immediate_report(ex) {
        return write::bulk(ex.core.out(id), report.encode().as_bytes());
    }
    let token = ex.core.await_answer(id);
    let to = ReportTo::Client(token, known, ex.core.control.pending_changes.kinds());
    ex.core.control.send(ToControl::Report(to));
}

fn lock(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    match ex.reporting.lock.update(argv[2], ex.core.now.mono_ms()) {
        Ok(()) => write::ok(ex.core.out(id)),
        Err(error) => ex.core.reply_error(id, &error),
    }
}

fn leave(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let error = if !ex.core.settings.mode.is_cluster() {
        NO_CLUSTER
    } else if !ex.core.config.yes("witness") {
        "ERR This node is not a witness. A data node leaves its shard with CLUSTER RESET"
    } else if ShardId::parse(argv[2]).is_none() {
        "ERR Invalid shard ID"
    } else {
        return ex.core.defer(id, argv);
    };
    ex.core.reply_error(id, error);
}

fn nodes(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let (mode, is_restricted) = (ex.core.settings.mode, ex.is_restricted_proxy(id));
    let is_forming = !ex.forwarding.knows_primary() || health::leads_provisionally(&ex.core);
    let error = if !mode.is_durable() || !mode.has_bus() {
        "ERR A proxy needs 'durability quorum' with 'durable-nodes' or 'cluster-enabled yes'"
    } else if mode.is_durable_server() && is_forming {
        "LOADING This node knows no primary yet"
    } else if is_restricted && !ex.core.finalized.reaches_1_0() {
        "LOADING A proxy without '+psync' must wait until the upgrade is finalized. Run \
         'holdfast upgrade finalize'"
    } else if is_restricted && !vouchers::can_issue(&ex.core, &ex.access) {
        "LOADING A proxy without '+psync' needs replicated settings, and a password for the \
         default user"
    } else {
        return ex.core.defer(id, argv);
    };
    ex.core.reply_error(id, error);
}

fn finalize(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let merges = ex.settings_role().is_some_and(|it| it.is_merged());
    match ex.core.finalized.is_complete() && !merges {
        true => write::ok(ex.core.out(id)),
        false => ex.core.defer(id, argv),
    }
}

fn resync(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let error = "ERR Only a data node with 'durability quorum' can be resynchronized";
    match ex.core.shard.journal.quorum() {
        Some(_) => ex.core.defer(id, argv),
        None => ex.core.reply_error(id, error),
    }
}

fn tls_check(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    ex.core.defer(id, argv);
}

fn slot_sizes(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let core = &mut ex.core;
    if !core.settings.mode.is_cluster() {
        return core.reply_error(id, NO_CLUSTER);
    }
    let slots = match [argv[2], argv[3]].map(|arg| parse_i64(arg).and_then(slot_of)) {
        [Some(first), Some(last)] if (first..first + SLOTS_MAX).contains(&last) => first..=last,
        _ => {
            let error = format!("ERR Invalid range: it must have 1 to {SLOTS_MAX} slots");
            return core.reply_error(id, &error);
        }
    };
    let Ok(mut keys) = CurrentKeys::for_read(ex) else {
        return ex.core.reply_error(id, LOADING);
    };
    let core = keys.core();
    let databases = (0..=u16::MAX).take(core.engine.databases_len());
    let databases: Vec<u16> = databases.filter(|db| core.engine.dbsize(*db) > 0).collect();
    let samples = SAMPLE_KEYS.div_ceil(databases.len().max(1));
    write::array(core.out(id), slots.len());
    for slot in slots {
        let sizes = databases
            .iter()
            .map(|db| estimate(core, *db, slot, samples));
        let bytes: usize = sizes.sum();
        write::int(core.out(id), bytes as i64);
    }
}

/// Estimates the memory of a slot's visible keys in one database, including their share of indexes.
fn estimate(core: &mut Core, db: u16, slot: u16, samples: usize) -> usize {
    let keys = core.engine.slot_keys(db, slot, samples);
    let infos = keys
        .iter()
        .filter_map(|key| core.key_info(db, key, Mode::Replica));
    let bytes: usize = infos.map(|it| it.entry_bytes + it.value_bytes).sum();
    let indexed = keys
        .iter()
        .map(|key| core.engine.derived_key_bytes(db, key));
    (bytes + indexed.sum::<usize>()) * core.engine.slot_count_in(db, slot) / keys.len().max(1)
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Server.commands([Row::command("holdfast", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .docs("9.0.0", "")
        .summary("Observes and changes this node for the holdfast tool.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("report", -2, report)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript loading stale no_multi allow_busy")
        .args("[KNOWN=view-digest]")
        .tips("nondeterministic_output")
        .docs("9.0.0", "O(N)")
        .summary("Describes this node, its shards and its peers as JSON."),
    Row::command("nodes", 2, nodes)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript loading stale no_multi allow_busy")
        .tips("nondeterministic_output")
        .docs("9.0.0", "O(N)")
        .summary("Lists the addresses of all nodes for a proxy."),
    Row::command("lock", 3, lock)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript loading stale no_multi allow_busy")
        .args("operation")
        .docs("9.0.0", "O(N)")
        .summary("Takes, renews or releases the lease that excludes other operators."),
    Row::command("log", -3, crate::change_stream::commands::log)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_multi allow_busy")
        .args("operation [argument...]")
        .tips("nondeterministic_output")
        .docs("9.0.0", "O(N)")
        .summary("Reads the shard's committed log and snapshots, and registers archives."),
    Row::command("standby", -3, crate::standby::commands::standby)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_multi allow_busy")
        .secrets(|argv| (3..argv.len()).collect())
        .args("operation [argument...]")
        .tips("nondeterministic_output")
        .docs("9.0.0", "O(N)")
        .summary("Reports and changes the shard's relationship with a standby."),
    Row::command("finalize", 2, finalize)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_multi")
        .docs("9.0.0", "O(N)")
        .summary("Ends the period in which an upgrade can be rolled back."),
    Row::command("differences", 2, health::copies::differences)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript loading stale no_multi allow_busy")
        .tips("nondeterministic_output")
        .docs("9.0.0", "O(1)")
        .summary("Lists the keys that are known to differ from another copy."),
    Row::command("resync", 2, resync)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_multi")
        .docs("9.0.0", "O(N)")
        .summary("Replaces this node's data with the primary's. A primary steps down first."),
    Row::command("leave", 3, leave)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_multi")
        .args("shard-id")
        .docs("9.0.0", "O(N)")
        .summary("Makes this witness leave one shard and delete its log."),
    Row::command("slotsizes", 4, slot_sizes)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_multi")
        .args("first-slot:int last-slot:int")
        .tips("nondeterministic_output")
        .docs("9.0.0", "O(N)")
        .summary("Estimates the memory of each of up to 256 slots, in bytes."),
    Row::command("tlscheck", 4, tls_check)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale no_multi")
        .args("host port:int")
        .docs("9.0.0", "O(N)")
        .summary("Tests the connection from this node to the TLS port of another."),
    Row::help("9.0.0", help).policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded),
]);
