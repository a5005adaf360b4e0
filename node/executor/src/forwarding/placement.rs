//! Collects what a command's [destination](super::destination) depends on: the
//! [policy](holdfast_engine::policy) in its row, and the state of the node and the client.

use super::destination::{ClientState, ProxyState, Queued, Situation};
use super::links::primary_of_clients;
use crate::connection::forward_queue::ForwardQueue;
use crate::connection::{ConnId, Connection, ReplyMode};
use crate::core::Core;
use crate::executor::Executor;
use crate::scripts::Scripts;
use crate::table::{Entry, Run, Special, Table};
use holdfast_engine::policy::{AtProxy, InTransaction, Runs};
use holdfast_engine::{Flags, Group, key_slot};
use smallvec::SmallVec;

/// What to do next with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Execute it locally, if this node is allowed to.
    Here,
    /// Queue it in the open transaction. Which node executes the transaction is decided later.
    Queue,
    /// Nothing: it was forwarded, parked or refused.
    Done,
}

/// Where a command received by a cluster node is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Here,
    /// On the primary of this slot or, without a slot, on the primary of this node's shard.
    Primary(Option<u16>),
    /// The command is refused or has to wait.
    Nowhere,
}

/// Returns whether a command needs the data or other state that only the primary has.
pub(super) fn needs_primary(entry: &Entry) -> bool {
    matches!(entry.spec.runs, Runs::Primary | Runs::LastWriter)
}

/// Returns whether a command, such as `WAIT`, goes to the node that executed the last write.
pub(crate) fn follows_write(entry: &Entry) -> bool {
    matches!(entry.spec.runs, Runs::LastWriter)
}

/// Returns whether a proxy has a primary execute a command.
pub(crate) fn leaves_proxy(entry: &Entry) -> bool {
    !matches!(entry.spec.at_proxy, AtProxy::Local | AtProxy::Refused)
}

/// Returns whether a command may change data. Such a command is never sent twice.
pub(crate) fn may_write(entry: &Entry, flags: Flags) -> bool {
    flags.has(Flags::WRITE) || entry.runs_scripts && flags.has(Flags::MAY_REPLICATE)
}

/// Returns whether a command, or the transaction that it ends, may publish a message.
pub(crate) fn may_publish(table: &Table, c: &Connection, entry: &Entry) -> bool {
    let publishes = |it: &Entry| it.runs_scripts || it.spec.flags.has(Flags::PUBSUB);
    let multi = c.transaction.multi();
    publishes(entry)
        || multi.iter().flat_map(|it| &it.queue).any(|argv| {
            let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
            table.find(&argv).is_some_and(publishes)
        })
}

/// Returns whether a command may be forwarded to the primary as part of a transaction. If
/// `is_server` is set (the nodes act as one standalone server), `INFO`, `MEMORY` and `PUBSUB` may
/// be forwarded too.
pub(crate) fn may_forward_in_transaction(entry: &Entry, is_server: bool) -> bool {
    match entry.spec.in_transaction {
        InTransaction::Forwarded => true,
        InTransaction::ForwardedInServer => is_server,
        _ => needs_primary(entry),
    }
}

/// Returns whether a command in a forwarded transaction can be split off and executed on the
/// client's own node, after the primary has executed the rest, without changing the result.
/// `is_last` means that no command for the primary comes after it.
pub(crate) fn may_be_delayed(entry: &Entry, argv: &[&[u8]], is_last: bool) -> bool {
    let rule = match entry.spec.in_transaction {
        InTransaction::Depends(rule) => rule(argv),
        rule => rule,
    };
    match rule {
        InTransaction::Delayed | InTransaction::Forwarded | InTransaction::ForwardedInServer => {
            true
        }
        InTransaction::DelayedIfLast => is_last,
        InTransaction::Refused | InTransaction::Depends(_) => false,
    }
}

/// Whether a command ends the client's transaction, and with it the watches. `UNWATCH` is not
/// included, because it may still be queued or refused at this point. Its handler clears the
/// watches.
pub(crate) fn ends_watches(c: &Connection, entry: &Entry) -> bool {
    let flags = entry.spec.flags;
    flags.has(Flags::RESETS_CLIENT) || flags.has(Flags::ENDS_TRANSACTION) && c.transaction.is_open()
}

/// Whether a command becomes part of an open transaction.
pub(crate) fn is_queued(entry: &Entry) -> bool {
    matches!(entry.special, Special::None | Special::Subscriber)
}

/// Returns whether this cluster node forwards the client's commands to the right node, instead of
/// replying with a redirection. A client that has used `READONLY` or `ASKING`, or requested the
/// slot map, understands clusters and is redirected.
pub(crate) fn forwards_for(core: &Core, c: &Connection) -> bool {
    core.settings.forwards_commands
        && (!c.options.readonly() || core.settings.is_proxy)
        && !c.options.asking()
        && !c.options.knows_slots()
        && !c.is_forwarded_client()
}

/// Returns the slot in which a client watches keys. All its commands must use that slot, since a
/// single node has to validate the transaction.
pub(crate) fn watched_slot(core: &Core, id: ConnId) -> Option<u16> {
    let c = core.conns.get(id).filter(|c| forwards_for(core, c))?;
    let is_over = c.transaction.is_doomed();
    let here = || {
        c.transaction
            .watched()
            .keys()
            .next()
            .map(|(_, key)| key_slot(key))
    };
    let elsewhere = || c.forward_queue().and_then(ForwardQueue::watched_slot);
    here().or_else(elsewhere).filter(|_| !is_over)
}

/// Returns the primary's address if the client can be redirected there (`CLIENT CAPA redirect`).
pub(crate) fn redirection_of(core: &Core, id: ConnId) -> Option<(String, u16)> {
    let c = core.conns.get(id)?;
    let may_go = c.options.capa_redirect() && !c.awaits_primary() && !core.settings.is_proxy;
    let primary = may_go.then(|| primary_of_clients(core))??;
    let (host, port) = primary.place_for(c.info.reach());
    Some((host.to_owned(), port))
}

/// Describes the situation in which a local client sends a command.
pub(super) fn situation(
    ex: &Executor,
    c: &Connection,
    entry: &Entry,
    argv: &[&[u8]],
    place: Option<Place>,
) -> Situation {
    let (core, queue) = (&ex.core, c.forward_queue());
    let is_cluster = !core.settings.mode.is_durable_server();
    let is_served_here = |entry: &Entry, argv: &[&[u8]]| {
        !is_cluster && is_served_here(core, &ex.scripts, c, entry, argv)
    };
    let proxy = ex.forwarding.proxy().filter(|_| place.is_none());
    let publishes_at_primary = queue.is_some_and(|it| it.publishes_at_primary);
    let mut at = Situation {
        is_cluster,
        leads: core.leads(),
        is_replica: core.role().is_replica(),
        lacks_primary: ex.forwarding.lacks_primary(core),
        // The first two visit all nodes, and concern few commands.
        proxy: proxy.map(|proxy| ProxyState {
            is_down: entry.special == Special::Subscriber && !proxy.is_ready(core),
            is_stalled: entry.spec.name == "ping" && proxy.is_stalled(),
            home_slot: watched_slot(core, c.conn).unwrap_or_else(|| proxy.home_slot()),
        }),
        place,
        is_served_here: is_served_here(entry, argv),
        client: ClientState {
            is_redirected: !forwards_for(core, c),
            in_multi: c.transaction.is_open(),
            is_subscriber: c.is_subscriber(),
            is_reply_off: c.reply == ReplyMode::Off,
            watches_here: !c.transaction.watched().is_empty(),
            watches_elsewhere: queue.is_some_and(ForwardQueue::watches),
            awaits_replies: c.awaits_primary(),
            awaits_administration: queue.is_some_and(|it| it.administers),
            awaits_pushes: c.tracking.is_some() || c.is_subscriber() && publishes_at_primary,
            publishes_at_primary,
            wrote: queue.and_then(ForwardQueue::wrote),
        },
        queued: None,
    };
    if entry.special == Special::Exec
        && let Some(multi) = c.transaction.multi().filter(|_| !c.transaction.is_doomed())
    {
        let mut queued = Queued::default();
        for argv in &multi.queue {
            let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
            if let Some(entry) = core.table.find(&argv) {
                at.is_served_here = is_served_here(entry, &argv);
                queued.add(entry, &argv, &at);
            }
        }
        at.queued = Some(queued);
    }
    at
}

/// See [`Situation::is_served_here`].
fn is_served_here(
    core: &Core,
    scripts: &Scripts,
    c: &Connection,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    let reads_here = || {
        let has_data = core.shard.journal.slots().is_some() && !core.leaves_reads_to_primary();
        let reads = matches!(entry.run, Run::Data(_)) || entry.runs_scripts;
        has_data && reads && !may_write(entry, scripts.flags_of(core, entry, argv))
    };
    let is_reader = c.options.readonly() && !c.reads_at_primary();
    // `SCRIPT KILL` and similar commands refer to the locally running script, if there is one.
    let controls_script = || {
        let is_control = entry.spec.flags.has(Flags::ALLOW_BUSY);
        scripts.is_paused() && entry.spec.group == Group::Scripting && is_control
    };
    is_reader && reads_here() || controls_script()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::policy::Repeat;

    #[test]
    fn policies_agree_with_flags() {
        for entry in Table::shared().entries() {
            let (spec, name) = (entry.spec, &entry.full_name);
            let is_write = matches!(spec.repeat, Repeat::Write | Repeat::UnloggedWrite);
            assert_eq!(is_write, spec.flags.has(Flags::WRITE), "{name}");
            let is_script = matches!(spec.repeat, Repeat::Script);
            assert_eq!(is_script, entry.runs_scripts, "{name}");
            let needs_data = is_write || is_script || spec.has_keys();
            let is_routed_by_slot = spec.group == Group::Cluster;
            assert!(
                !needs_data || needs_primary(entry) || is_routed_by_slot,
                "{name}"
            );
            if leaves_proxy(entry) || may_forward_in_transaction(entry, true) {
                assert!(!matches!(spec.repeat, Repeat::NotForwarded), "{name}");
            }
        }
    }

    #[test]
    fn only_changes_count_as_administration() {
        let changes = "acl setuser,acl deluser,acl load,acl log RESET,config set,script flush,\
                       script kill,client pause,slowlog reset,bgsave";
        let harmless = "acl log,acl list,config get,script load,script exists,info,save,get";
        for (commands, expected) in [(changes, true), (harmless, false)] {
            for words in commands.split(',') {
                let argv: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
                let entry = Table::shared().find(&argv).expect(words);
                let is_change = matches!(entry.spec.repeat.resolve(&argv), Repeat::Never);
                assert_eq!(is_change, expected, "{words}");
            }
        }
    }

    #[test]
    fn stream_reads_block_only_with_the_option() {
        for (words, expected) in [
            ("blpop k 0", true),
            ("xread count 1 BLOCK 0 streams k 0", true),
            ("xread streams block 0", false),
            ("xreadgroup group block block streams k >", false),
            ("xreadgroup group streams c noack block 0 streams k >", true),
        ] {
            let argv: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            let entry = Table::shared().find(&argv).expect(words);
            assert_eq!(entry.spec.may_block(&argv), expected, "{words}");
        }
    }

    #[test]
    fn data_commands_need_primary() {
        let table = Table::shared();
        let goes = |words: &str| {
            let argv: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            needs_primary(table.find(&argv).expect(words))
        };
        for words in [
            "get",
            "set",
            "blpop",
            "eval",
            "fcall_ro",
            "script load",
            "function list",
            "watch",
            "wait",
            "keys",
            "scan",
            "dbsize",
            "flushall",
            "swapdb",
            "object encoding",
            "memory usage",
            "migrate",
            "sort_ro",
            "client pause",
            "hotkeys get",
        ] {
            assert!(goes(words), "{words}");
        }
        for words in [
            "ping",
            "echo",
            "hello",
            "auth",
            "select",
            "reset",
            "quit",
            "multi",
            "discard",
            "client id",
            "client tracking",
            "info",
            "role",
            "config get",
            "acl list",
            "command",
            "slowlog get",
            "latency reset",
            "monitor",
            "debug",
            "shutdown",
            "time",
            "bgsave",
            "replicaof",
            "psync",
            "subscribe",
            "publish",
            "ssubscribe",
            "spublish",
            "cluster forget",
            "memory stats",
            "unwatch",
        ] {
            assert!(!goes(words), "{words}");
        }
    }
}
