//! The `CLUSTER` command. Subcommands that only need the keyspace are executed here. The rest are
//! deferred to the control thread, which owns the cluster bus and shard state.

use crate::connection::ConnId;
use crate::core::Core;
use crate::core::current_keys::CurrentKeys;
use crate::core::routing::Open;
use crate::executor::Executor;
use crate::migration::exec::keeps_aside;
use crate::migration::keys::{slot_of, slot_to_flush};
use crate::rows::*;
use crate::texts::{NO_CLUSTER, NOT_AN_INTEGER};
use crate::{migration, replication};
use holdfast_engine::{Flags, key_slot};
use holdfast_ids::SlotSet;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::{parse_i64, write};

fn enabled(ex: &mut Executor, id: ConnId) -> bool {
    if !ex.core.settings.mode.is_cluster() {
        ex.core.reply_error(id, NO_CLUSTER);
    }
    ex.core.settings.mode.is_cluster()
}

/// Defers a subcommand to the control thread.
fn cluster(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    // The nodes of a durable server form a cluster that is hidden from clients. `CLUSTER FORGET` is
    // still allowed, so that an operator can remove a permanently lost node.
    let forgets = argv
        .get(1)
        .is_some_and(|it| it.eq_ignore_ascii_case(b"forget"));
    if !(forgets && ex.core.settings.mode.has_bus() || enabled(ex, id)) {
        return;
    }
    // A script may wait for read-only subcommands. Admin subcommands could deadlock: they may need
    // the executor, which is waiting for the script.
    let tells = |entry: &crate::table::Entry| !entry.spec.flags.has(Flags::ADMIN);
    let may_wait = ex.scripts.may_wait(id) && ex.core.table.find(argv).is_some_and(tells);
    if ex.core.is_executing_transaction() && !may_wait {
        return ex.core.reply_error(
            id,
            "ERR this CLUSTER subcommand is not allowed inside a transaction",
        );
    }
    ex.core.defer(id, argv);
}

fn cluster_keyslot(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    // As in Valkey, this also works with cluster mode disabled, since it depends only on the key.
    write::int(ex.core.out(id), i64::from(key_slot(argv[2])));
}

/// Returns whether `slot` is being imported manually (`SETSLOT IMPORTING`) while another shard owns
/// it.
///
/// The routing table alone is not enough, because it forgets the import once the source node has
/// been removed from the cluster. The slot state recorded in the Raft log is therefore checked too.
fn is_manual_import(core: &Core, slot: u16) -> bool {
    let routing = core.shard.routing.as_deref();
    let by_log = core.shard.served.open(slot) == Some(Open::In);
    let is_open = by_log || routing.is_some_and(|it| it.importing.contains_key(&slot));
    is_open && routing.is_some_and(|it| it.is_elsewhere(slot))
}

fn cluster_countkeysinslot(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !enabled(ex, id) {
        return;
    }
    let Some(slot) = parse_i64(argv[2]) else {
        return ex.core.reply_error(id, NOT_AN_INTEGER);
    };
    let Some(slot) = slot_of(slot) else {
        return ex.core.reply_error(id, "ERR Invalid slot");
    };
    CurrentKeys::reply(ex, id, |core| {
        let db = core.conns[id].db;
        // Without Raft (`durability async`), the count includes keys that are still being imported, as
        // in Valkey.
        let count = match core.settings.mode.is_durable() {
            // Report zero keys for a slot that is being imported manually. `valkey-cli --cluster fix`
            // assigns a half-migrated slot to the node that reports the most keys. If it chose this
            // node, it would ignore the keys that have not moved yet. With zero, it continues the
            // migration instead.
            true if is_manual_import(core, slot) && !injected("coming_keys_counted") => 0,
            true => core.engine.slot_count_in(db, slot),
            false => core.engine.slot_len_in(db, slot),
        };
        write::int(core.out(id), count as i64);
    });
}

fn cluster_getkeysinslot(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !enabled(ex, id) {
        return;
    }
    let (Some(slot), Some(count)) = (parse_i64(argv[2]), parse_i64(argv[3])) else {
        return ex.core.reply_error(id, NOT_AN_INTEGER);
    };
    let (Some(slot), Ok(count)) = (slot_of(slot), usize::try_from(count)) else {
        return ex
            .core
            .reply_error(id, "ERR Invalid slot or number of keys");
    };
    CurrentKeys::reply(ex, id, |core| {
        let (engine, db) = (&core.engine, core.conns[id].db);
        // The names are copied to a list, and then to a reply that grows by doubling.
        let mut needed = 0;
        engine.each_slot_key(db, slot, count, |key| needed += 3 * key.len() + 64);
        if needed > (core.host.memory_room() as usize).max(holdfast_resp::UNCHECKED_BYTES) {
            return core.reply_error(id, holdfast_engine::CmdError::NO_MEMORY_TEXT);
        }
        let keys = engine.slot_keys(db, slot, count);
        write::array(core.out(id), keys.len());
        for key in keys {
            write::bulk(core.out(id), &key);
        }
    });
}

fn cluster_flushslot(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if !enabled(ex, id) {
        return;
    }
    let slot = match slot_to_flush(argv) {
        Ok(slot) => slot,
        Err(error) => return ex.core.reply_error(id, error),
    };
    let leaves = |slots: &SlotSet| slots.contains(slot);
    if ex.core.shard.served.paused().is_some_and(leaves) {
        let text = "TRYAGAIN The keys of this slot are being migrated to another node";
        return ex.core.reply_error(id, text);
    }
    if keeps_aside(&ex.core, slot) {
        let text = "ERR The keys of this slot are kept for its owner. See CLUSTER GETHELDSLOTS";
        return ex.core.reply_error(id, text);
    }
    let encodes = ex.core.fx.enabled();
    let in_one_word = encodes && replication::replicas_know_flushslot(ex);
    // If the replicas understand `FLUSHSLOT`, propagate it instead of the individual deletions.
    ex.core.fx.set_enabled(encodes && !in_one_word);
    let gone = migration::delete_slot(&mut ex.core, slot);
    ex.core.fx.set_enabled(encodes);
    if in_one_word && gone > 0 {
        let db = ex.core.conns[id].db;
        ex.core.fx.propagate(db, argv);
    }
    // While loading and on a replica, only a file or the primary can have sent the command.
    let is_replayed = ex.is_loading() || ex.core.role().is_copy();
    if gone == 0 && !is_replayed {
        // `OK` tells the client that the slot is empty.
        return CurrentKeys::reply(ex, id, |core| write::ok(core.out(id)));
    }
    ex.core.note_written();
    write::ok(ex.core.out(id));
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Cluster.commands([Row::command("cluster", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .docs("3.0.0", "")
        .summary("Manages the cluster.")
        .subcommands(SUBCOMMANDS)]);

const SUBCOMMANDS: &[ServerCommand] = &Group::Cluster.commands([
    Row::command("keyslot", 3, cluster_keyslot)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("stale")
        .args("key")
        .docs("3.0.0", "O(N)")
        .summary("Returns the slot of a key."),
    Row::command("slot-stats", -4, super::slot_stats::slot_stats)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("loading stale")
        .args(
            "(SLOTSRANGE={start-slot:int end-slot:int}<slotsrange> | \
         ORDERBY={metric [LIMIT=limit:int] [(ASC | DESC)<order>]}<orderby>)<filter>",
        )
        .tips("nondeterministic_output request_policy:all_shards")
        .docs("8.0.0", "O(N)")
        .summary("Returns usage statistics for this node's slots."),
    Row::command("countkeysinslot", 3, cluster_countkeysinslot)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("stale")
        .args("slot:int")
        .docs("3.0.0", "O(1)")
        .summary("Counts the keys of a slot."),
    Row::command("getkeysinslot", 4, cluster_getkeysinslot)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("stale")
        .args("slot:int count:int")
        .tips("nondeterministic_output")
        .docs("3.0.0", "O(N)")
        .summary("Lists keys of a slot."),
    Row::command("addslots", -3, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading changes_slots")
        .args("slot:int...")
        .docs("3.0.0", "O(N)")
        .summary("Assigns slots to this node."),
    Row::command("addslotsrange", -4, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading changes_slots")
        .args("{start-slot:int end-slot:int}<range>...")
        .docs("7.0.0", "O(N)")
        .summary("Assigns slot ranges to this node."),
    Row::command("bumpepoch", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading changes_slots")
        .tips("nondeterministic_output")
        .docs("3.0.0", "O(1)")
        .summary("Advances this node's config epoch."),
    Row::command("cancelslotmigrations", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading all_dbs")
        .docs("9.0.0", "O(N)")
        .summary("Cancels all slot migrations."),
    Row::command("count-failure-reports", 3, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale")
        .args("node-id")
        .tips("nondeterministic_output")
        .docs("3.0.0", "O(N)")
        .summary("Counts how many nodes report a node as failed."),
    Row::command("delslots", -3, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading changes_slots")
        .args("slot:int...")
        .docs("3.0.0", "O(N)")
        .summary("Marks slots as unassigned on this node."),
    Row::command("delslotsrange", -4, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading changes_slots")
        .args("{start-slot:int end-slot:int}<range>...")
        .docs("7.0.0", "O(N)")
        .summary("Marks slot ranges as unassigned on this node."),
    Row::command("failover", -2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .args("[(FORCE | TAKEOVER)<options>]")
        .docs("3.0.0", "O(1)")
        .summary("Promotes this replica to primary."),
    // The control thread parses the arguments of these internal subcommands.
    Row::command("syncslots", -2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .args("subcommand [arg...]")
        .docs("9.0.0", "")
        .summary("Internal command for slot migration.")
        .syscmd(),
    Row::command("getheldslots", -2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .docs("9.0.0", "")
        .summary("Lists the slots whose keys this shard holds but does not serve.")
        .syscmd(),
    Row::command("adoptheldslots", -2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading all_dbs")
        .args("name")
        .docs("9.0.0", "")
        .summary("Assigns held slots and their keys to this shard.")
        .syscmd(),
    Row::command("dropheldslots", -2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading all_dbs")
        .args("name")
        .docs("9.0.0", "")
        .summary("Deletes the keys of held slots.")
        .syscmd(),
    Row::command("exportheldslots", -2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading all_dbs")
        .args("name file")
        .docs("9.0.0", "")
        .summary("Writes the keys of held slots to an RDB file.")
        .syscmd(),
    Row::command("flushslot", -3, cluster_flushslot)
        .policy(Runs::Local, AtProxy::Refused, Repeat::Write)
        .flags("write admin no_async_loading all_dbs")
        .acl("keyspace")
        .args("slot:int [(ASYNC | SYNC)<flush-type>]")
        .docs("9.0.0", "O(N)")
        .summary("Deletes all keys of a slot."),
    Row::command("flushslots", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .docs("3.0.0", "O(1)")
        .summary("Removes this node's slot assignments."),
    Row::command("forget", 3, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .args("node-id")
        .docs("3.0.0", "O(1)")
        .summary("Removes a node from the cluster."),
    Row::command("getslotmigrations", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .docs("9.0.0", "O(N)")
        .summary("Lists current and recent slot migrations."),
    Row::help("5.0.0", help).policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded),
    Row::command("info", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("loading stale")
        .tips("nondeterministic_output")
        .docs("3.0.0", "O(1)")
        .summary("Describes the state of the cluster."),
    Row::command("links", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("stale")
        .tips("nondeterministic_output")
        .docs("7.0.0", "O(N)")
        .summary("Lists the connections to other nodes."),
    Row::command("meet", -4, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .args("ip port:int [cluster-bus-port:int@4.0.0]")
        .docs("3.0.0", "O(1)")
        .summary("Connects this node to another node and its cluster."),
    Row::command("migrateslots", -4, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading all_dbs")
        .args(
            "{SLOTSRANGE<slotsrange-token> {start-slot:int end-slot:int}<range>... \
         NODE<node-token> node-id}<migration-group>...",
        )
        .docs("9.0.0", "O(N)")
        .summary("Moves slots with their keys to other nodes."),
    Row::command("myid", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("loading stale")
        .docs("3.0.0", "O(1)")
        .summary("Returns the ID of this node."),
    Row::command("myshardid", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("loading stale")
        .tips("nondeterministic_output")
        .docs("7.2.0", "O(1)")
        .summary("Returns the ID of this node's shard."),
    Row::command("nodes", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("loading stale")
        .tips("nondeterministic_output")
        .docs("3.0.0", "O(N)")
        .summary("Lists the nodes of the cluster."),
    Row::command("replicas", 3, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale")
        .args("node-id")
        .tips("nondeterministic_output")
        .docs("5.0.0", "O(N)")
        .summary("Lists the replicas of a node."),
    Row::command("replicate", -3, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .args("(node-id | {NO ONE}<no-one>@9.0.0)<args>")
        .docs("3.0.0", "O(1)")
        .summary("Makes this node a replica of another one."),
    Row::command("reset", -2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin noscript stale")
        .args("[(HARD | SOFT)<reset-type>]")
        .docs("3.0.0", "O(N)")
        .summary("Removes this node from its cluster."),
    Row::command("saveconfig", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .docs("3.0.0", "O(1)")
        .summary("Writes the cluster's configuration file."),
    Row::command("set-config-epoch", 3, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale no_async_loading")
        .args("config-epoch:int")
        .docs("3.0.0", "O(1)")
        .summary("Sets the config epoch of a new node."),
    Row::command("setslot", -4, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale may_replicate no_async_loading")
        .args(
            "slot:int (IMPORTING=importing~node-id | MIGRATING=migrating~node-id | \
         NODE=node~node-id | STABLE)<subcommand> [TIMEOUT=timeout:int@8.0.0]",
        )
        .docs("3.0.0", "O(1)")
        .summary("Manually sets the migration state or owner of a slot."),
    Row::command("shards", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("loading stale slot_map")
        .tips("nondeterministic_output")
        .docs("7.0.0", "O(N)")
        .summary("Lists the shards with their nodes and slots."),
    Row::command("slaves", 3, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("admin stale")
        .args("node-id")
        .tips("nondeterministic_output")
        .docs("3.0.0", "O(N)")
        .summary("Lists the replicas of a node.")
        .deprecated("5.0.0", "`CLUSTER REPLICAS`"),
    Row::command("slots", 2, cluster)
        .policy(Runs::Local, AtProxy::Refused, Repeat::NotForwarded)
        .flags("loading stale slot_map")
        .tips("nondeterministic_output")
        .docs("3.0.0", "O(N)")
        .summary("Lists the ranges of slots with their nodes."),
]);
