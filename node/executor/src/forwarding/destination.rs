//! Decides where a client's command is executed, on any node or proxy.
//!
//! [`destination`] is a pure function of the command and a [`Situation`], which
//! [`placement`](super::placement) collects. [`dispatch`](super::dispatch) acts on the result.

#[cfg(test)]
mod tests;

use super::placement::{
    Place, follows_write, is_queued, leaves_proxy, may_forward_in_transaction, needs_primary,
};
use crate::table::{Entry, Special};
use holdfast_engine::policy::{AtProxy, Merge, Runs};
use holdfast_engine::spec::Channels;
use holdfast_engine::{Flags, Group, key_slot};

/// Where a command is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    /// On this node, unless routing redirects or refuses it. The reply follows the outstanding ones.
    Here,
    /// On this node without routing. An open transaction queues it.
    Unrouted,
    /// Undecided until the client's forwarded commands are answered.
    AfterReplies,
    /// Undecided until routing has found the [`Place`] of its keys.
    ByKeys,
    /// On the primary of a durable server. A proxy may choose a replica for a read.
    Primary,
    /// Like `Primary`, for the shard that owns this slot. `None` is this node's shard.
    Shard(Option<u16>),
    AllShards(Merge),
    /// On every node of a durable server, for its own clients.
    AllNodes,
    /// The command is `INFO proxy`.
    ProxyInfo,
    Nowhere(Refusal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    NoCluster,
    NoPrimary,
    /// The text follows "is not available" in the error message.
    Unavailable(&'static str),
    /// The transaction's keys are watched on this node, which does not see the executing node's
    /// changes.
    WatchedHere,
}

/// Everything that a destination depends on, apart from the command.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Situation {
    pub is_cluster: bool,
    pub leads: bool,
    pub is_replica: bool,
    /// There is no link to the primary of the durable server.
    pub lacks_primary: bool,
    pub proxy: Option<ProxyState>,
    /// The result of routing, after [`Destination::ByKeys`].
    pub place: Option<Place>,
    /// This node of a durable server executes the command itself although it needs data or a
    /// script: a read of a `READONLY` client, or `SCRIPT KILL` for a local script.
    pub is_served_here: bool,
    pub client: ClientState,
    /// Set for an `EXEC` whose transaction may succeed.
    pub queued: Option<Queued>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProxyState {
    /// No primary has been reached for too long.
    pub is_down: bool,
    /// A primary is paused, or busy with a script.
    pub is_stalled: bool,
    /// The slot whose shard executes the client's commands without keys.
    pub home_slot: u16,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClientState {
    /// The client gets redirections in a cluster.
    pub is_redirected: bool,
    pub in_multi: bool,
    pub is_subscriber: bool,
    pub is_reply_off: bool,
    pub watches_here: bool,
    pub watches_elsewhere: bool,
    pub awaits_replies: bool,
    /// An unanswered command may change users or settings.
    pub awaits_administration: bool,
    /// An unanswered command may be followed by a message or an invalidation for this client.
    pub awaits_pushes: bool,
    pub publishes_at_primary: bool,
    /// The slot of the last write, if that was forwarded.
    pub wrote: Option<Option<u16>>,
}

/// A summary of a transaction. Each flag is set if it applies to any of the queued commands.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Queued {
    needs_primary: bool,
    has_keys: bool,
    publishes: bool,
    /// The slot of an `SPUBLISH`.
    channel_slot: Option<u16>,
    is_local: bool,
    needs_replies: bool,
}

impl Queued {
    /// Adds a command. `at.is_served_here` must refer to it.
    pub fn add(&mut self, entry: &Entry, argv: &[&[u8]], at: &Situation) {
        self.needs_primary |= must_leave(entry, at);
        self.has_keys = self.has_keys || has_keys(entry, argv);
        if entry.spec.channels == Channels::Published {
            self.publishes = true;
            if has_keys(entry, argv) {
                self.channel_slot = Some(key_slot(argv[1]));
            }
        }
        self.is_local |= !may_forward_in_transaction(entry, true);
        self.needs_replies = self.needs_replies || !is_independent(entry, argv, at);
    }
}

/// Returns where a command that has passed the permission checks is executed.
pub(super) fn destination(entry: &Entry, argv: &[&[u8]], at: &Situation) -> Destination {
    if let Some(place) = at.place {
        return in_cluster(entry, argv, at, place);
    }
    match at.proxy.and_then(|proxy| at_proxy(entry, argv, at, proxy)) {
        Some(destination) => destination,
        None if at.is_cluster => Destination::ByKeys,
        None => in_server(entry, argv, at),
    }
}

/// Returns the destination if a proxy treats the command differently from a node.
fn at_proxy(
    entry: &Entry,
    argv: &[&[u8]],
    at: &Situation,
    proxy: ProxyState,
) -> Option<Destination> {
    let (spec, client, is_cluster) = (entry.spec, &at.client, at.is_cluster);
    let is_queued = client.in_multi && is_queued(entry);
    let subscribes = matches!(spec.channels, Channels::Subscribed | Channels::Patterns);
    let unavailable = |how| Destination::Nowhere(Refusal::Unavailable(how));
    let any_primary = match client.wrote.filter(|_| follows_write(entry)) {
        _ if !is_cluster => Destination::Primary,
        slot => Destination::Shard(slot.unwrap_or(Some(proxy.home_slot))),
    };
    Some(match spec.at_proxy {
        AtProxy::Refused if spec.group == Group::Cluster => {
            Destination::Nowhere(Refusal::NoCluster)
        }
        AtProxy::Refused => unavailable("through a proxy. Connect to a node"),
        AtProxy::Local if entry.special == Special::Exec => {
            let is_keyless = at.queued.is_some_and(|it| it.needs_primary && !it.has_keys);
            return (is_keyless && !has_keys(entry, argv)).then_some(any_primary);
        }
        AtProxy::Local if subscribes && proxy.is_down => Destination::Nowhere(Refusal::NoPrimary),
        // `PING` must fail with `-BUSY` or wait, as it does on the stalled primary. A subscriber's
        // `PING` stays here, because its reply has another format.
        AtProxy::Local
            if proxy.is_stalled && spec.name == "ping" && !is_queued && !client.is_subscriber =>
        {
            any_primary
        }
        // A proxy serves the shard channels of all slots.
        AtProxy::Local if is_cluster && has_keys(entry, argv) => {
            in_order(entry, argv, at, Destination::Unrouted)
        }
        AtProxy::Local => return None,
        _ if is_queued
            && (!may_forward_in_transaction(entry, !is_cluster)
                || is_cluster && matches!(spec.at_proxy, AtProxy::AllShards(_))) =>
        {
            unavailable("in a transaction through a proxy")
        }
        _ if !is_queued && is_info_proxy(entry, argv) => Destination::ProxyInfo,
        _ if !is_cluster || has_keys(entry, argv) => return None,
        AtProxy::SingleShard => unavailable("through a cluster's proxy. Connect to a node"),
        _ if is_queued => Destination::Unrouted,
        // The reductions of several shards cannot be combined.
        AtProxy::AllShards(_)
            if spec.group == Group::Module
                && argv.iter().any(|it| it.eq_ignore_ascii_case(b"groupby")) =>
        {
            unavailable("with GROUPBY through a cluster's proxy")
        }
        AtProxy::AllShards(merge) => Destination::AllShards(merge),
        AtProxy::Forward | AtProxy::Split(_) => any_primary,
    })
}

fn in_server(entry: &Entry, argv: &[&[u8]], at: &Situation) -> Destination {
    let client = &at.client;
    let here = match entry.spec.runs {
        Runs::AllNodes => Destination::AllNodes,
        _ => Destination::Here,
    };
    if at.leads && !client.awaits_replies && !client.watches_elsewhere {
        return here;
    }
    // `PUBLISH` is forwarded if it could otherwise overtake the client's forwarded commands or the
    // messages that they publish. Without a primary, only unanswered commands can still publish. A
    // subscriber waits for its replies instead, so that it receives its own message before the
    // replies to its next commands.
    let publishes_there = client.publishes_at_primary
        && (client.awaits_replies || !at.lacks_primary)
        || client.awaits_replies && !client.is_subscriber;
    let leaves = match at.queued {
        Some(queued) => {
            let has_conditions = argv.len() > 1;
            queued.needs_primary
                || client.watches_elsewhere
                || has_conditions
                || queued.publishes && publishes_there && !queued.is_local
        }
        None if client.in_multi || entry.special == Special::Exec => false,
        None => {
            must_leave(entry, at) || entry.spec.channels == Channels::Published && publishes_there
        }
    };
    match leaves {
        true => Destination::Primary,
        false if client.in_multi && is_queued(entry) => {
            in_order(entry, argv, at, Destination::Unrouted)
        }
        false => in_order(entry, argv, at, here),
    }
}

fn in_cluster(entry: &Entry, argv: &[&[u8]], at: &Situation, place: Place) -> Destination {
    let (client, is_exec) = (&at.client, entry.special == Special::Exec);
    // Only this node knows why an `EXEC` is bound to fail. Shard messages reach only the shard's
    // own nodes, so subscriptions are not forwarded either.
    let stays = client.is_redirected
        || is_exec && at.queued.is_none()
        || entry.special == Special::Subscriber
        || entry.spec.flags.has(Flags::ASKING);
    // Routing lets a replica execute `SPUBLISH`. If the rest of the transaction needs the primary,
    // the channel's slot selects it.
    let misplaced = at
        .queued
        .filter(|it| at.is_replica && (it.needs_primary || client.watches_elsewhere))
        .and_then(|it| it.channel_slot);
    let slot = match (place, client.wrote) {
        (Place::Primary(slot), _) if !stays => slot,
        (Place::Here, _) if misplaced.is_some() && !stays => misplaced,
        (Place::Here, Some(slot)) if follows_write(entry) => slot,
        (Place::Here, _) => return in_order(entry, argv, at, Destination::Here),
        (Place::Primary(_) | Place::Nowhere, _) => return Destination::Here,
    };
    match is_exec {
        false if client.in_multi => Destination::Unrouted,
        true if client.watches_here => Destination::Nowhere(Refusal::WatchedHere),
        _ => Destination::Shard(slot),
    }
}

/// Returns `local`, unless the command must first see the results of the forwarded ones.
fn in_order(entry: &Entry, argv: &[&[u8]], at: &Situation, local: Destination) -> Destination {
    let client = &at.client;
    let needs_replies = || match at.queued {
        _ if client.awaits_administration => true,
        Some(queued) => queued.needs_replies || client.watches_here || argv.len() > 1,
        None if client.in_multi && is_queued(entry) => false,
        None => !is_independent(entry, argv, at),
    };
    match client.awaits_replies && needs_replies() {
        true => Destination::AfterReplies,
        false => local,
    }
}

/// Returns whether a local command neither depends on the client's unanswered commands nor changes
/// how they execute, even if they are sent again.
fn is_independent(entry: &Entry, argv: &[&[u8]], at: &Situation) -> bool {
    let client = &at.client;
    match &entry.full_name[..] {
        "multi" | "exec" | "discard" | "unwatch" | "select" | "echo" | "client|caching"
        | "client|id" | "client|getname" | "acl|whoami" => true,
        // Clients take the reply as proof that all earlier pushes have arrived, or that an outage is
        // over.
        "ping" => !client.awaits_pushes && !at.lacks_primary,
        // The reply to `ON` confirms the writes whose replies were suppressed.
        "client|reply" => !(client.is_reply_off && argv[2].eq_ignore_ascii_case(b"on")),
        _ => false,
    }
}

/// Returns whether only a primary can execute a command.
fn must_leave(entry: &Entry, at: &Situation) -> bool {
    match at.proxy {
        Some(_) => leaves_proxy(entry),
        None => needs_primary(entry) && !at.is_served_here,
    }
}

pub(super) fn has_keys(entry: &Entry, argv: &[&[u8]]) -> bool {
    let mut has_keys = false;
    // Arguments that match no key specification are rejected by the node that executes the command.
    let is_valid = entry.spec.each_key(argv, &mut |_, _| has_keys = true);
    has_keys && is_valid.is_ok()
}

fn is_info_proxy(entry: &Entry, argv: &[&[u8]]) -> bool {
    entry.full_name == "info" && matches!(argv, [_, it] if it.eq_ignore_ascii_case(b"proxy"))
}
