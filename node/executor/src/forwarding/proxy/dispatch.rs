//! The stages of the command path that only a [proxy](crate::forwarding::proxy) has.

use crate::acl::login::credentials;
use crate::connection::directory::Verdict;
use crate::connection::forward_queue::Target;
use crate::connection::{ConnId, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::forwarding::dispatch::{forward, forward_command, forward_in_cluster};
use crate::forwarding::placement::{
    Place, Step, follows_write, is_queued, leaves_proxy, may_forward_in_transaction, watched_slot,
};
use crate::forwarding::proxy::feeds::Need;
use crate::forwarding::proxy::merge::add_tracking;
use crate::forwarding::proxy::shards::forward_to_shards;
use crate::forwarding::proxy::wire;
use crate::forwarding::relay::wait_for_answers;
use crate::table::{Entry, Special};
use crate::texts::{NO_CLUSTER, NO_PRIMARY};
use holdfast_acl::PasswordHash;
use holdfast_engine::Group;
use holdfast_engine::policy::{AtProxy, Merge};
use holdfast_engine::spec::Channels;
use holdfast_resp::write;
use smallvec::SmallVec;

const UNDECIDED: &str = "ERR The primary cannot verify this login at present, try again later";

fn has_keys(entry: &Entry, argv: &[&[u8]]) -> bool {
    let mut has_keys = false;
    // Arguments that match no key specification are rejected by the node that executes the command.
    let is_valid = entry.spec.each_key(argv, &mut |_, _| has_keys = true);
    has_keys && is_valid.is_ok()
}

/// Returns what a connection command needs from the nodes before it may succeed.
fn need_of(entry: &Entry, argv: &[&[u8]]) -> Option<Need> {
    Some(match &entry.full_name[..] {
        "auth" => Need::Users,
        "hello" if argv.iter().any(|it| it.eq_ignore_ascii_case(b"auth")) => Need::Users,
        "client|tracking" => Need::Tracking,
        _ => return None,
    })
}

impl Executor {
    /// Returns the text of `INFO proxy`, which describes the proxy itself.
    pub fn proxy_info(&self) -> String {
        let mut text = format!("# Proxy\r\nproxy_version:{}\r\n", crate::VERSION);
        let proxy = self.forwarding.proxy().into_iter();
        let waiting = self.core.conns.iter().filter(|c| c.awaits_primary());
        let own = [
            (
                "connected_clients",
                self.core.conns.len() - self.overload.detached(),
            ),
            ("waiting_clients", waiting.count()),
            (
                "dropped_log_lines",
                self.core.host.dropped_log_lines() as usize,
            ),
            ("used_memory", self.core.host.used_memory() as usize),
        ];
        for (name, value) in proxy.flat_map(|it| it.figures(&self.core)).chain(own) {
            text += &format!("proxy_{name}:{value}\r\n");
        }
        text
    }
}

/// Parks or rejects a command until the users are known. Returns whether it may continue.
#[inline(never)]
pub(crate) fn has_proxy_started(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    ex.forwarding.proxy().is_some_and(|it| it.has_started())
        || is_met(ex, Need::Start, id, entry, argv)
}

/// Returns whether `need` is met. If not, the command has been parked or rejected.
pub(super) fn is_met(
    ex: &mut Executor,
    need: Need,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    let (Some(proxy), Some(c)) = (ex.forwarding.proxy_mut(), ex.core.conns.get_mut(id)) else {
        return false;
    };
    if c.awaits_primary() {
        wait_for_answers(&mut ex.core, id, argv);
        return false;
    }
    match proxy.wait(id, need, ex.core.now.mono_ms()) {
        Some(true) => return true,
        Some(false) => ex.reject(id, entry, NO_PRIMARY),
        None => ex.core.park(id, Wait::Feed, argv),
    }
    false
}

/// Has the primary verify a login, and then adds the password to the local copy of the user or
/// removes it, so that the command has the same result here. Returns `false` if the command has
/// been parked or rejected.
fn has_verdict(
    ex: &mut Executor,
    (name, password): (&[u8], &[u8]),
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> bool {
    let mut encoded = Vec::new();
    wire::put_credentials(&mut encoded, name, password);
    let decision = ex.forwarding.proxy().and_then(|it| it.decision(id));
    if !is_met(ex, Need::Login(encoded), id, entry, argv) {
        return false;
    }
    let Some(decision) = decision.filter(|it| *it != Err(Verdict::Unavailable)) else {
        ex.reject(id, entry, UNDECIDED);
        return false;
    };
    let Some((user, rules)) = ex.access.users.find(name) else {
        return true;
    };
    let hash = PasswordHash::of(password);
    if !rules.needs_no_password() && rules.passwords().contains(&hash) != decision.is_ok() {
        let sign = if decision.is_ok() { '#' } else { '!' };
        let rule = format!("{sign}{}", hash.to_hex());
        let changed = (ex.access.users).set(ex.core.table, name, &[rule.as_bytes()]);
        debug_assert!(changed.is_ok());
    }
    if let (Ok((voucher, is_by_directory)), Some(proxy)) = (decision, ex.forwarding.proxy_mut()) {
        match is_by_directory {
            true => proxy.directory_users.insert(user),
            false => proxy.directory_users.remove(&user),
        };
        ex.forwarding.keep_voucher(user, voucher);
    }
    true
}

/// Replaces `forward` in a proxy.
#[inline(never)]
pub(crate) fn forward_as_proxy(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
) -> Step {
    let (at_proxy, is_cluster) = (entry.spec.at_proxy, ex.core.settings.mode.is_cluster());
    let is_queued = ex.core.conns[id].transaction.is_open() && is_queued(entry);
    match at_proxy {
        AtProxy::Refused if entry.spec.group == Group::Cluster => {
            ex.reject(id, entry, NO_CLUSTER);
            Step::Done
        }
        AtProxy::Refused => refuse_in_proxy(ex, id, entry, "through a proxy. Connect to a node"),
        AtProxy::Local if entry.special == Special::Exec && is_cluster => {
            match needs_any_shard(&ex.core, id, entry, argv) {
                true => forward_home(ex, id, entry, argv),
                false => forward(ex, id, entry, argv),
            }
        }
        AtProxy::Local
            if matches!(
                entry.spec.channels,
                Channels::Subscribed | Channels::Patterns
            ) && (ex.forwarding.proxy()).is_some_and(|it| !it.is_ready(&ex.core)) =>
        {
            ex.reject(id, entry, NO_PRIMARY);
            Step::Done
        }
        AtProxy::Local if entry.spec.name == "ping" && !is_queued && is_stalled(ex, id) => {
            if is_cluster {
                return forward_home(ex, id, entry, argv);
            }
            forward_command(ex, id, entry, argv, None);
            Step::Done
        }
        AtProxy::Local => {
            let is_restricted = ex.forwarding.proxy().is_some_and(|it| it.is_restricted());
            let is_ready = match credentials(entry, argv).filter(|_| is_restricted) {
                Some(login) => has_verdict(ex, login, id, entry, argv),
                None => need_of(entry, argv).is_none_or(|it| is_met(ex, it, id, entry, argv)),
            };
            if !is_ready {
                Step::Done
            } else if !is_cluster || !has_keys(entry, argv) {
                forward(ex, id, entry, argv)
            } else if ex.core.conns[id].awaits_primary() {
                wait_for_answers(&mut ex.core, id, argv);
                Step::Done
            } else {
                // Skip routing: a proxy serves the shard channels of all slots.
                Step::Queue
            }
        }
        _ if is_queued
            && (!may_forward_in_transaction(entry, !is_cluster)
                || is_cluster && matches!(at_proxy, AtProxy::AllShards(_))) =>
        {
            refuse_in_proxy(ex, id, entry, "in a transaction through a proxy")
        }
        _ if !is_queued && is_info_proxy(entry, argv) => {
            let (text, proto) = (ex.proxy_info(), ex.core.conns[id].proto);
            write::verbatim(ex.core.out(id), proto, b"txt", text.as_bytes());
            Step::Done
        }
        AtProxy::AllShards(Merge::Info) if !is_cluster && !is_queued && ex.caching.is_active() => {
            forward_info(ex, id, entry, argv)
        }
        _ if !is_cluster || has_keys(entry, argv) => forward(ex, id, entry, argv),
        AtProxy::SingleShard => refuse_in_proxy(
            ex,
            id,
            entry,
            "through a cluster's proxy. Connect to a node",
        ),
        _ if is_queued => Step::Queue,
        // The reductions of several shards cannot be combined.
        AtProxy::AllShards(_)
            if entry.spec.group == Group::Module
                && argv.iter().any(|it| it.eq_ignore_ascii_case(b"groupby")) =>
        {
            refuse_in_proxy(ex, id, entry, "with GROUPBY through a cluster's proxy")
        }
        AtProxy::AllShards(merge) => {
            forward_to_shards(ex, id, entry, argv, merge);
            Step::Done
        }
        AtProxy::Forward | AtProxy::Split(_) => forward_home(ex, id, entry, argv),
    }
}

/// Returns whether a `PING` must go to the primary, to fail with `-BUSY` or wait as it does there.
/// That of a subscriber stays here, because its reply depends on the subscriptions.
fn is_stalled(ex: &Executor, id: ConnId) -> bool {
    ex.forwarding.proxy().is_some_and(|it| it.is_stalled()) && !ex.core.conns[id].is_subscriber()
}

fn refuse_in_proxy(ex: &mut Executor, id: ConnId, entry: &Entry, how: &str) -> Step {
    let text = format!("ERR '{}' is not available {how}", entry.full_name);
    ex.reject(id, entry, &text);
    Step::Done
}

/// Returns whether a primary must execute the transaction, although no key determines which.
fn needs_any_shard(core: &Core, id: ConnId, exec: &Entry, argv: &[&[u8]]) -> bool {
    let (table, mut needs_primary) = (core.table, false);
    let multi = core.conns[id].transaction.multi();
    for queued in multi.iter().flat_map(|it| &it.queue) {
        let argv: SmallVec<[&[u8]; 16]> = queued.iter().map(|it| &it[..]).collect();
        match table.find(&argv) {
            Some(entry) if has_keys(entry, &argv) => return false,
            Some(entry) => needs_primary |= leaves_proxy(entry),
            None => {}
        }
    }
    needs_primary && !has_keys(exec, argv)
}

/// Forwards a keyless command to one shard of a cluster.
fn forward_home(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) -> Step {
    // `WAIT` follows the client's last write, if there is one.
    if follows_write(entry) && forward_in_cluster(ex, id, entry, argv, Place::Here) == Step::Done {
        return Step::Done;
    }
    let home = ex.forwarding.proxy().map(|it| it.home_slot());
    let slot = watched_slot(&ex.core, id).or(home);
    forward_in_cluster(ex, id, entry, argv, Place::Primary(slot))
}

/// Forwards `INFO` to a durable server, which does not know what the proxy's clients track.
fn forward_info(ex: &mut Executor, id: ConnId, entry: &'static Entry, argv: &[&[u8]]) -> Step {
    if let Some(text) = ex.core.refuses_subscriber(id, entry) {
        ex.reject(id, entry, &text);
        return Step::Done;
    }
    let counts = ex.caching.figures();
    let merge = move |replies: &[Vec<u8>], proto, out: &mut Vec<u8>| {
        let reply = add_tracking(&replies[0], counts, proto);
        out.extend_from_slice(reply.as_ref().unwrap_or(&replies[0]));
    };
    forward_command(ex, id, entry, argv, None);
    if let Some(queue) = ex.core.conns[id].forward_queue_mut() {
        queue.divert_last(Target::Part(Some(Box::new(merge))));
    }
    Step::Done
}

fn is_info_proxy(entry: &Entry, argv: &[&[u8]]) -> bool {
    entry.full_name == "info" && matches!(argv, [_, it] if it.eq_ignore_ascii_case(b"proxy"))
}
