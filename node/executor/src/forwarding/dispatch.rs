//! Takes a command to its [destination](super::destination): forwards, parks or refuses it, or
//! leaves it to this node.

use super::destination::{Destination, Refusal, destination, has_keys};
use super::fast_path::plain_effect;
use super::proxy::dispatch::{forward_info, has_prerequisites};
use super::proxy::shards::forward_to_shards;
use super::proxy::sites::leave_to_source;
use super::split::{await_split, finish_split, split_transaction};
use crate::blocking::BlockedClients;
use crate::caching::commands::is_witness;
use crate::connection::forward_queue::lane::ReplicaUse;
use crate::connection::forward_queue::{ForwardQueue, Heading};
use crate::connection::forwarded_client::{End, EndReason, LinkId, Session};
use crate::connection::side::Side;
use crate::connection::{Close, ConnId, OwnedArgv, State, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::forwarding::frames;
use crate::forwarding::links::{Forwarding, primary_of};
use crate::forwarding::placement::{
    Place, Step, ends_watches, follows_write, forwards_for, may_be_delayed,
    may_forward_in_transaction, may_publish, may_write, redirection_of, situation,
};
use crate::forwarding::relay::wait_for_answers;
use crate::forwarding::sending::is_of_shard;
use crate::journal::quorum::BACKLOG_FULL;
use crate::migration::exec::ExecMigrations;
use crate::scripts::shard_scope::misses_migrating_keys;
use crate::table::{Entry, Run, Special};
use crate::texts::{NO_CLUSTER, NO_PRIMARY};
use crate::{blocking, transactions};
use holdfast_engine::fanout::{INVALID_PART, SPREAD};
use holdfast_engine::policy::{AtProxy, Merge, Runs};
use holdfast_engine::{Flags, Group};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::{parse_i64, write};
use smallvec::SmallVec;
use std::borrow::Cow;

/// Returns whether a command must keep its order relative to the commands for other shards.
fn is_barrier(entry: &Entry) -> bool {
    entry.spec.keys.is_empty()
        || entry.spec.flags.has_any(Flags::BLOCKING.and(Flags::PUBSUB))
        || entry.special == Special::Exec
        || entry.spec.flags.has(Flags::WATCHES)
}

/// Returns whether the open transaction only reads and writes keys, and so is no barrier.
fn is_plain_transaction(core: &Core, id: ConnId) -> bool {
    let c = &core.conns[id];
    let is_plain = |argv: &OwnedArgv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        core.table
            .find(&argv)
            .is_some_and(|it| !is_barrier(it) || matches!(it.spec.name, "ping" | "echo"))
    };
    c.watched_keys() == 0
        && c.transaction
            .multi()
            .is_some_and(|it| it.queue.iter().all(is_plain))
}

/// Forwards a command if necessary. Runs right after the permission checks. In a cluster, most
/// commands continue to [`forward_in_cluster`].
pub(crate) fn forward(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
) -> Step {
    if injected("passed_read_from_memory") {
        ex.core.set_readonly(id, true);
    }
    let (leads, is_proxy) = (ex.core.leads(), ex.core.settings.is_proxy);
    let Some(c) = ex.core.conns.get(id) else {
        return Step::Done;
    };
    let queue = match c.forwarding.as_deref() {
        Some(Side::ForwardedClient(_)) => return admit_forwarded(ex, id, entry, argv),
        Some(Side::Client(queue)) => Some(queue),
        None => None,
    };
    if queue.is_some_and(|it| it.split.is_some()) {
        finish_split(ex, id, argv);
        return Step::Done;
    }
    // Shortcuts for the most frequent destinations, which spare collecting the situation.
    if !ex.core.settings.mode.is_durable_server() {
        if !is_proxy || plain_effect(entry).is_some() && has_keys(entry, argv) {
            return Step::Here;
        }
    } else if leads && queue.is_none_or(|it| !it.is_bound()) {
        if queue.is_some() {
            let position = ex.core.shard.journal.position();
            ex.core.conns[id].take_over_writes(position);
        }
        if !matches!(entry.spec.runs, Runs::AllNodes) {
            return execute_here(ex, id, entry, argv);
        }
    } else if ex.forwarding.sentinel_grace.is_none()
        && !ex.forwarding.uses_replicas()
        && (ex.forwarding).forward_plain(&mut ex.core, id, entry, argv, None)
    {
        return Step::Done;
    }
    if is_proxy
        && matches!(entry.spec.at_proxy, AtProxy::Local)
        && !has_prerequisites(ex, id, entry, argv)
    {
        return Step::Done;
    }
    dispatch(ex, id, entry, argv, None)
}

/// In a cluster, forwards a command if necessary once routing has found its `place`.
pub(crate) fn forward_in_cluster(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
    place: Place,
) -> Step {
    if entry.spec.flags.has(Flags::SLOT_MAP)
        && let Some(c) = ex.core.conns.get_mut(id)
    {
        c.options.set_knows_slots(true);
    }
    match ex.core.conns.get(id).filter(|c| !c.is_forwarded_client()) {
        Some(c) if c.forwarding.is_none() && !forwards_for(&ex.core, c) => Step::Here,
        Some(c) if c.forwarding.is_none() && place == Place::Here => {
            execute_here(ex, id, entry, argv)
        }
        Some(_) => dispatch(ex, id, entry, argv, Some(place)),
        None => Step::Here,
    }
}

/// Acts on the destination of a local client's command.
#[inline(never)]
fn dispatch(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
    place: Option<Place>,
) -> Step {
    let c = &ex.core.conns[id];
    let proto = c.proto;
    match destination(entry, argv, &situation(ex, c, entry, argv, place)) {
        Destination::ByKeys => return Step::Here,
        Destination::Unrouted => return Step::Queue,
        Destination::Here => {
            if place.is_none_or(|it| it == Place::Here) || entry.special == Special::Exec {
                end_forwarding(ex, id, entry, argv);
            }
            return execute_here(ex, id, entry, argv);
        }
        Destination::AllNodes => return ask_peers(ex, id, entry, argv),
        Destination::Shard(slot) => return forward_to_shard(ex, id, entry, argv, slot),
        Destination::Primary => forward_to_primary(ex, id, entry, argv),
        Destination::AllShards(merge) => forward_to_shards(ex, id, entry, argv, merge),
        Destination::AfterReplies => wait_for_answers(&mut ex.core, id, argv),
        Destination::ProxyInfo => {
            let text = ex.proxy_info();
            write::verbatim(ex.core.out(id), proto, b"txt", text.as_bytes());
        }
        Destination::Nowhere(Refusal::NoCluster) => ex.reject(id, entry, NO_CLUSTER),
        Destination::Nowhere(Refusal::NoPrimary) => ex.reject(id, entry, NO_PRIMARY),
        Destination::Nowhere(Refusal::Unavailable(how)) => {
            let text = format!("ERR '{}' is not available {how}", entry.full_name);
            ex.reject(id, entry, &text);
        }
        Destination::Nowhere(Refusal::WatchedHere) => {
            write::null_array(ex.core.out(id), proto);
            transactions::discard(ex, id);
        }
    }
    Step::Done
}

/// Leaves a command to this node. A write first waits for [earlier ones](super::arrival) that this
/// node has forwarded and must now execute itself.
#[inline]
fn execute_here(ex: &mut Executor, id: ConnId, entry: &Entry, argv: &[&[u8]]) -> Step {
    if ex.forwarding.may_inherit()
        && ex.large_writes.executing().is_none()
        && ex.has_flags(id, entry, argv, Flags::WRITE.and(Flags::MAY_REPLICATE))
        && ex.forwarding.delays_local_write(&ex.core, &ex.migrate)
    {
        ex.core.park(id, Wait::InheritedWrites, argv);
        return Step::Done;
    }
    Step::Here
}

/// Checks a command that another node has forwarded here.
#[inline]
fn admit_forwarded(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) -> Step {
    if ex.core.is_standby() && leave_to_source(ex, id) {
        return Step::Done;
    }
    let leads = ex.core.leads();
    let Some(forwarded_client) = ex.core.conns[id].forwarded_client() else {
        return Step::Here;
    };
    let is_internal = forwarded_client
        .part
        .as_ref()
        .is_some_and(|it| it.is_internal);
    let is_part = || SPREAD.iter().any(|it| (it.part)(entry.spec).is_some());
    if forwarded_client.part.is_some() && !(is_part() && (!is_internal || entry.spec.syscmd)) {
        ex.reject(id, entry, INVALID_PART);
        return Step::Done;
    }
    if forwarded_client.has_unknown_user && !is_internal {
        let text = match forwarded_client.part {
            Some(_) => "NOPERM Not all shards accept the user of this connection",
            None => "NOPERM The primary does not accept the user of this connection",
        };
        ex.reject(id, entry, text);
        return Step::Done;
    }
    // In a cluster, routing rejects only commands with keys. Others, such as `WAIT`, `INFO`
    // and `SCAN`, were also meant for the primary.
    let mode = ex.core.settings.mode;
    let covers_shard = mode.is_cluster() && matches!(entry.spec.at_proxy, AtProxy::AllShards(_));
    let is_unrouted =
        (entry.spec.keys.is_empty() || covers_shard) && forwarded_client.part.is_none();
    let needs_primary = mode.is_durable_server() && !forwarded_client.is_replica_read;
    if !leads && (needs_primary || mode.is_durable() && is_unrouted) {
        end_forwarded_client(&mut ex.core, &mut ex.blocked, id, EndReason::Refused);
        return Step::Done;
    }
    if covers_shard && forwarded_client.is_proxied && misses_migrating_keys(&ex.core, entry, argv) {
        let text = "TRYAGAIN A slot is being migrated key by key, so the command would miss keys";
        ex.reject(id, entry, text);
        return Step::Done;
    }
    if ex.core.refuses_forwarded_writes()
        && ex.large_writes.executing().is_none()
        && ex.has_flags(id, entry, argv, Flags::WRITE.and(Flags::MAY_REPLICATE))
    {
        ex.reject(id, entry, BACKLOG_FULL);
        return Step::Done;
    }
    Step::Here
}

/// In a durable server's proxy, sends a read to a replica, or parks a command until the client's
/// reads there are answered. Returns whether it did either.
fn read_at_replica(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) -> bool {
    let heading = heading(&ex.core, &ex.migrate, entry, None);
    if let Some(heading) = (ex.forwarding).replica_heading(&ex.core, id, entry, heading) {
        forward_to(ex, id, entry, argv, heading);
        return true;
    }
    let queue = ex.core.conns[id].forward_queue();
    let waits = queue.is_some_and(ForwardQueue::awaits_replica_reads);
    if waits {
        wait_for_answers(&mut ex.core, id, argv);
    }
    waits
}

#[inline]
fn forward_to(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]], to: Heading) {
    if !(ex.forwarding).forward_plain(&mut ex.core, id, entry, argv, Some(to)) {
        forward_or_split(ex, id, entry, argv, Some(to));
    }
}

/// Forwards a command, or the part of a transaction that the primary executes.
fn forward_or_split(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
    to: Option<Heading>,
) {
    let split = split_transaction(ex, id);
    forward_command(ex, id, entry, argv, to);
    if let Some(split) = split {
        await_split(&mut ex.core, id, argv, split);
    }
}

/// Forwards a command to the primary of a durable server, unless it must wait or is refused.
fn forward_to_primary(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) {
    if ex.forwarding.uses_replicas()
        && (read_at_replica(ex, id, entry, argv)
            || (ex.forwarding).forward_plain(&mut ex.core, id, entry, argv, None))
    {
        return;
    }
    let c = &ex.core.conns[id];
    if c.forward_queue().is_some_and(|it| it.has_published_here)
        && may_publish(ex.core.table, c, entry)
        && ex.forwarding.await_published(&mut ex.core, id, argv)
    {
        return;
    }
    let is_info = matches!(entry.spec.at_proxy, AtProxy::AllShards(Merge::Info));
    match (
        forwarding_refusal(ex, id, entry),
        redirection_of(&ex.core, id),
    ) {
        (Some(text), _) => ex.reject(id, entry, &text),
        (None, Some((host, port))) => ex.redirect(id, entry, &host, port),
        (None, None) if is_info && ex.caching.is_active() => forward_info(ex, id, entry, argv),
        (None, None)
            if !entry.spec.flags.has(Flags::READONLY)
                && (ex.forwarding).await_sentinel_grace(&mut ex.core, id, argv) => {}
        (None, None) => forward_or_split(ex, id, entry, argv, None),
    }
}

/// Asks the other nodes of a durable server to apply a command such as `CLIENT KILL` to their
/// clients, before it executes here.
#[cold]
fn ask_peers(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) -> Step {
    if ex.forwarding.has_gathered(id) {
        // The peers have executed the command, so it must not be refused or delayed here.
        ex.run(id, entry, argv, true);
        return Step::Done;
    }
    let is_own = |word: &[u8]| {
        let client = parse_i64(word);
        (ex.core.conns.iter()).any(|c| Some(c.id as i64) == client)
    };
    let is_local =
        ex.core.conns[id].transaction.is_open() || entry.spec.name == "unblock" && is_own(argv[2]);
    // Peers must not execute what this node is about to refuse or delay.
    let is_held = ex.scripts.is_paused()
        || ex.is_paused(id, entry, argv)
        || ex.core.refuses_subscriber(id, entry).is_some();
    let words = [&[entry.spec.name.as_bytes()], &argv[2..]].concat();
    if is_local || is_held || !ex.forwarding.gather(id, &words, ex.core.now.mono_ms()) {
        return Step::Here;
    }
    ex.core.park(id, Wait::Peers, argv);
    Step::Done
}

/// Forwards a command to the primary of `slot`, unless it must wait or is refused.
fn forward_to_shard(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
    slot: Option<u16>,
) -> Step {
    let mut heading = heading(&ex.core, &ex.migrate, entry, slot);
    if entry.special == Special::Exec && ex.core.settings.is_proxy {
        heading.is_barrier = !is_plain_transaction(&ex.core, id);
    }
    let at_replica = (ex.forwarding).replica_heading(&ex.core, id, entry, heading);
    let heading = at_replica.unwrap_or(heading);
    let queue = ex.core.conns[id].forward_queue();
    let waits = queue.is_some_and(|it| it.awaits_answers() && !it.admits(heading));
    let node = heading.to.flatten();
    if node.is_some_and(|node| ex.forwarding.is_refused_by(&node)) {
        return Step::Here;
    }
    if waits {
        wait_for_answers(&mut ex.core, id, argv);
    } else if let Some(text) = forwarding_refusal(ex, id, entry) {
        ex.reject(id, entry, &text);
    } else {
        forward_to(ex, id, entry, argv, heading);
    }
    Step::Done
}

/// Describes a command for the primary of `slot` in a cluster.
pub(super) fn heading(
    core: &Core,
    migrate: &ExecMigrations,
    entry: &Entry,
    slot: Option<u16>,
) -> Heading {
    let settings = &core.settings;
    // Clients of a node rely on the order of their commands across shards.
    let may_overlap = settings.is_proxy || settings.splits_commands;
    Heading {
        slot,
        to: primary_of(core, migrate, slot),
        is_barrier: !may_overlap || slot.is_none() || is_barrier(entry),
        follows_write: follows_write(entry),
        replica: ReplicaUse::None,
    }
}

/// Updates the forwarding state before this node executes a command, or refuses a transaction,
/// for a client whose earlier commands were forwarded.
fn end_forwarding(ex: &mut Executor, id: ConnId, entry: &Entry, argv: &[&[u8]]) {
    let writes = ex.core.settings.mode.is_cluster()
        && may_write(entry, ex.scripts.flags_of(&ex.core, entry, argv));
    let Some(c) = ex.core.conns.get_mut(id) else {
        return;
    };
    let ends_watches = ends_watches(c, entry);
    let Some(Side::Client(passed)) = c.forwarding.as_deref_mut() else {
        return;
    };
    if writes {
        passed.forget_write();
    }
    // The slot of the watched keys has moved here, so it is unknown whether they have changed.
    if entry.special == Special::Exec && ends_watches && passed.watches() {
        c.transaction.break_watch();
    }
    if ends_watches {
        ex.forwarding.end_watches(&mut ex.core, id);
    }
}

/// Returns the error if a command for the primary cannot be forwarded.
fn forwarding_refusal(ex: &mut Executor, id: ConnId, entry: &Entry) -> Option<Cow<'static, str>> {
    if let Some(text) = ex.core.refuses_subscriber(id, entry) {
        return Some(text.into());
    }
    if entry.spec.flags.has(Flags::DEBUGS_SCRIPTS) {
        // The debugger protocol does not consist of commands, and a debugging session blocks
        // all clients.
        return Some("ERR Scripts can only be debugged at the primary".into());
    }
    if entry.special != Special::Exec {
        return None;
    }
    let (table, is_server) = (ex.core.table, ex.core.settings.mode.is_durable_server());
    let c = ex.core.conns.get_mut(id)?;
    // A transaction can be split, so that some of its commands execute on this node after the
    // primary has replied. Do not allow that with `CLIENT TRACKING`: an invalidation could
    // overtake the reply while the reply waits for those local commands.
    let may_split = c.tracking.is_none();
    let (multi, mut db) = (c.transaction.take()?, c.db);
    let is_forwarded = |argv: &OwnedArgv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        (table.find(&argv)).is_some_and(|entry| may_forward_in_transaction(entry, is_server))
    };
    let last_forwarded = multi.queue.iter().rposition(is_forwarded);
    // A split transaction answers a denied command with its own error. That is not possible
    // with `SELECT`, on whose outcome the permissions of the later commands depend.
    let is_select = |argv: &OwnedArgv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        table.find(&argv).is_some_and(|it| it.selects_db())
    };
    let denial_aborts =
        !may_split || !ex.access.users.is_plain() && multi.queue.iter().any(is_select);
    let refusal = multi.queue.iter().enumerate().find_map(|(at, argv)| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
        let entry = table.find(&argv)?;
        // In a cluster, only commands about the connection mean the same on every node.
        let is_local = matches!(entry.spec.at_proxy, AtProxy::Local);
        let is_own = is_server || is_local && entry.spec.keys.is_empty();
        let is_taken = may_forward_in_transaction(entry, is_server)
            || may_split && is_own && may_be_delayed(entry, &argv, Some(at) > last_forwarded);
        match is_taken {
            true if denial_aborts => ex.forbids_queued(id, entry, &argv, &mut db),
            true => None,
            false => Some(format!(
                "ERR '{}' cannot be part of a transaction that is forwarded to the primary. Send it outside of MULTI",
                entry.full_name
            )),
        }
    });
    ex.core.conns.get_mut(id)?.transaction.begin(multi);
    refusal.map(Cow::from)
}

/// Tracks the keys of a forwarded command for `CLIENT TRACKING`.
///
/// Keys of other shards, and all keys on a witness, cannot be tracked, because this node does not see
/// them change. They are added to `stale` instead, and invalidated right after the reply.
fn note_forwarded_read(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
    slot: Option<u16>,
    stale: &mut Vec<Box<[u8]>>,
) {
    if !ex.caching.is_active() || !matches!(entry.run, Run::Data(_)) && !entry.runs_scripts {
        // Nothing to track.
    } else if ex.core.settings.is_proxy || is_of_shard(&ex.core, slot) && !is_witness(&ex.core) {
        let flags = ex.scripts.flags_of(&ex.core, entry, argv);
        // A current primary reports the own changes of a proxy's clients.
        let is_reported = ex.forwarding.proxy().is_some_and(|it| !it.has_old_nodes());
        if !is_reported && may_write(entry, flags) {
            // This node applies the write only some time after the reply. Until then, the
            // client would read the old value from its cache.
            let _ = entry.spec.each_key(argv, &mut |i, _| {
                let is_cached = |key: &&&[u8]| ex.caching.may_cache(&ex.core, id, key);
                stale.extend(argv.get(i).filter(is_cached).map(|key| Box::from(*key)));
            });
        }
        match entry.run {
            Run::Data(command) => ex.caching.cache_read(&ex.core, id, command, argv),
            // A script may read any key that it declares. The primary reports the others.
            _ => ex.caching.cache_keys(&ex.core, id, entry.spec, argv),
        }
    } else if !is_witness(&ex.core) || is_cached_read(&ex.core, id, entry) {
        // The error can be ignored: the command itself refuses arguments that match no key
        // spec.
        let _ = entry.spec.each_key(argv, &mut |i, _| {
            stale.extend(argv.get(i).map(|key| Box::from(*key)));
        });
    }
}

fn is_cached_read(core: &Core, id: ConnId, entry: &Entry) -> bool {
    let tracking = core.conns[id].tracking.as_ref();
    tracking.is_some_and(|it| it.remembers())
        && (entry.runs_scripts || entry.spec.flags.has(Flags::READONLY))
}

fn note_forwarded_script(ex: &mut Executor, entry: &Entry, argv: &[&[u8]]) {
    if entry.spec.group == Group::Scripting {
        (ex.forwarding).keep_forwarded_script(&mut ex.core, &mut ex.scripts, entry, argv);
    }
}

/// Forwards a command to the primary that `heading` names, or to that of a durable server.
pub(super) fn forward_command(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
    heading: Option<Heading>,
) {
    let slot = heading.and_then(|it| it.slot);
    let mut read = Vec::new();
    if entry.special == Special::Exec
        && let Some(multi) = ex.core.conns.get_mut(id).and_then(|c| c.transaction.take())
    {
        for argv in &multi.queue {
            let argv: SmallVec<&[u8], 16> = argv.iter().map(|a| &a[..]).collect();
            if let Some(entry) = ex.core.table.find(&argv) {
                note_forwarded_read(ex, id, entry, &argv, slot, &mut read);
                note_forwarded_script(ex, entry, &argv);
            }
        }
        ex.core.conns[id].transaction.begin(multi);
    }
    note_forwarded_read(ex, id, entry, argv, slot, &mut read);
    note_forwarded_script(ex, entry, argv);
    ex.forwarding.keep_command(
        &mut ex.core,
        (&ex.scripts, &ex.access),
        id,
        (entry, argv),
        heading,
        &read,
    );
}

/// Ends the session of a client whose commands another node forwards here.
///
/// Replies that still wait for a commit are dropped. The exception is `EndReason::Elsewhere`:
/// this node is then still the primary of other slots, so it can commit the writes and send
/// those replies first.
pub(crate) fn end_forwarded_client(
    core: &mut Core,
    blocked: &mut BlockedClients,
    id: ConnId,
    why: EndReason,
) {
    let (is_refused, asked) = match why {
        EndReason::Deposed => (false, None),
        EndReason::Refused => (true, None),
        EndReason::Elsewhere(asked) => (true, asked),
    };
    let confirms = matches!(why, EndReason::Elsewhere(_));
    let durable = core.shard.journal.durable();
    blocked.unblock_quietly_if(core, id, |c| {
        let waits = matches!(
            c.state,
            State::Blocked(_) | State::Parked(_) | State::Logging(_)
        );
        let is_committed = c.last_write <= durable;
        let Some(forwarded_client) = c.forwarded_client_mut() else {
            return false;
        };
        let is_positioned = forwarded_client.positioned == Some(forwarded_client.begun);
        let begun = forwarded_client.begun - u64::from((waits || is_refused) && !is_positioned);
        forwarded_client.end.get_or_insert(End {
            begun,
            is_refused,
            is_committed,
            asked,
        });
        if !confirms {
            c.out.drop_held();
        }
        c.close_when(Close::Now);
        true
    });
}

/// Handles an `Unblock` frame.
pub(super) fn on_unblock(ex: &mut Executor, link: LinkId, session: Session, rest: &[u8]) {
    let with_error = frames::number(rest) == 1;
    if let Some(command) = rest.get(8..16).map(frames::number) {
        let request = (command, with_error);
        if try_unblock(ex, (link, session), request) == Some(false) {
            ex.forwarding.unblocks.insert((link, session), request);
        }
    } else if let Some(id) = ex.forwarding.forwarded_client(link, session) {
        blocking::unblock_on_request(ex, id, with_error);
    }
}

/// Retries the `Unblock` requests whose commands were delayed, for example by a pause.
pub(super) fn retry_unblocks(ex: &mut Executor) {
    if !ex.forwarding.unblocks.is_empty() {
        let mut requests = std::mem::take(&mut ex.forwarding.unblocks);
        requests.retain(|of, request| try_unblock(ex, *of, *request) == Some(false));
        ex.forwarding.unblocks = requests;
    }
}

/// Unblocks one command of a session. Returns whether the command has ended, or `None` if the
/// session has.
fn try_unblock(
    ex: &mut Executor,
    (link, session): (LinkId, Session),
    (command, with_error): (u64, bool),
) -> Option<bool> {
    let id = ex.forwarding.forwarded_client(link, session)?;
    let c = ex.core.conns.get_mut(id)?;
    let current = c.forwarded_client_mut()?.begun.checked_sub(1);
    Some(match current == Some(command) {
        true => matches!(c.state, State::Ready) || blocking::unblock_on_request(ex, id, with_error),
        false => current > Some(command),
    })
}

/// Ends the sessions of all forwarded clients, because this node is no longer the primary.
pub(crate) fn end_forwarded_clients(ex: &mut Executor) {
    for id in ex.forwarding.all_forwarded_clients() {
        end_forwarded_client(&mut ex.core, &mut ex.blocked, id, EndReason::Deposed);
    }
}

/// Closes a forwarded client.
pub(super) fn drop_forwarded_client(ex: &mut Executor, id: ConnId) {
    if ex.forwarding.forget_forwarded_client(&mut ex.core, id) {
        // A script that the client started may keep running. Its reply is discarded.
        ex.on_closed(id);
    }
}

impl Forwarding {
    /// Forwards a command if it is [plain](crate::forwarding::fast_path). Returns whether it was.
    #[inline]
    fn forward_plain(
        &mut self,
        core: &mut Core,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
        heading: Option<Heading>,
    ) -> bool {
        let (c, now_ms) = (&mut core.conns[id], core.now.mono_ms());
        (self).keep_plain(c, (entry, argv), heading, now_ms)
    }

    /// Parks a command that may publish on the primary, until the peers have received the messages
    /// that this node has published for the client. Returns whether the command has to wait.
    #[cold]
    fn await_published(&mut self, core: &mut Core, id: ConnId, argv: &[&[u8]]) -> bool {
        if core.conns[id].awaits_primary() {
            wait_for_answers(core, id, argv);
            return true;
        }
        // A request follows the messages on each peer link.
        let waits =
            self.take_gathered(id).is_none() && self.gather(id, &[b"ping"], core.now.mono_ms());
        if waits {
            core.park(id, Wait::Peers, argv);
        } else if let Some(passed) = core.conns[id].forward_queue_mut() {
            passed.has_published_here = false;
        }
        waits
    }
}
