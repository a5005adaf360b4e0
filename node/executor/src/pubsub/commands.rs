//! Pub/sub commands: all variants of `SUBSCRIBE`, `UNSUBSCRIBE` and `PUBLISH`, and `PUBSUB`.
//!
//! When several nodes act as one standalone server (a durable server), subscriber counts and
//! channel lists cover all of those nodes.

use crate::connection::ConnId;
use crate::executor::Executor;
use crate::pubsub::Kind;
use crate::rows::*;
use holdfast_engine::call::{CmdError, LOGGED_COPIES};
use holdfast_engine::glob;
use holdfast_resp::{Memory, UNCHECKED_BYTES, write};
use holdfast_shard::receipts::Message;
use std::collections::BTreeSet;

/// Writes the confirmation of a subscribe or unsubscribe: the message type `word`, the channel or
/// pattern name, and the client's current number of subscriptions.
fn confirm(ex: &mut Executor, id: ConnId, word: &[u8], name: Option<&[u8]>, kind: Kind) {
    ex.core.current.note_push();
    if !ex.core.admits_reply(id, name.map_or(0, <[u8]>::len)) {
        return;
    }
    let c = &mut ex.core.conns[id];
    let count = c.subs.as_ref().map_or(0, |s| match kind {
        Kind::Shard => s.shard_channels.len(),
        Kind::Channel | Kind::Pattern => s.count(),
    });
    let out = &mut c.out.buf;
    write::push(out, c.proto, 3);
    write::bulk(out, word);
    match name {
        Some(name) => write::bulk(out, name),
        None => write::null(out, c.proto),
    }
    write::int(out, count as i64);
}

fn add(ex: &mut Executor, id: ConnId, names: &[&[u8]], kind: Kind) {
    for name in names {
        if ex.pubsub.subscribe(&mut ex.core.conns[id], kind, name)
            && let Some(proxy) = ex.forwarding.proxy_mut()
        {
            proxy.on_subscribed(kind, name, id);
        }
        confirm(ex, id, kind.words().0, Some(name), kind);
    }
    ex.forwarding.confirm_after_sync(id);
    ex.pubsub.note_interest(&mut ex.core);
}

fn remove(ex: &mut Executor, id: ConnId, names: &[&[u8]], kind: Kind) {
    let first = |ex: &mut Executor| kind.of(ex.core.conns[id].subs.as_mut()?).first().cloned();
    let leave = |ex: &mut Executor, name: &[u8]| {
        ex.pubsub.unsubscribe(&mut ex.core.conns[id], kind, name);
        confirm(ex, id, kind.words().1, Some(name), kind);
    };
    if names.is_empty() {
        if first(ex).is_none() {
            return confirm(ex, id, kind.words().1, None, kind);
        }
        while let Some(name) = first(ex) {
            leave(ex, &name);
        }
    }
    names.iter().for_each(|name| leave(ex, name));
    if ex.core.conns[id]
        .subs
        .as_ref()
        .is_some_and(|s| s.is_empty())
    {
        ex.core.conns[id].subs = None;
    }
    ex.pubsub.note_interest(&mut ex.core);
}

pub(crate) fn subscribe(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    add(ex, id, &argv[1..], Kind::Channel);
}

pub(crate) fn psubscribe(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    add(ex, id, &argv[1..], Kind::Pattern);
}

pub(crate) fn ssubscribe(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    // Valkey allows only the other two kinds of subscription in a transaction.
    if ex.core.is_executing_transaction() {
        let error = "ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client";
        return ex.core.reply_error(id, error);
    }
    add(ex, id, &argv[1..], Kind::Shard);
}

pub(crate) fn unsubscribe(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    remove(ex, id, &argv[1..], Kind::Channel);
}

pub(crate) fn punsubscribe(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    remove(ex, id, &argv[1..], Kind::Pattern);
}

pub(crate) fn sunsubscribe(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    remove(ex, id, &argv[1..], Kind::Shard);
}

fn publish_any(ex: &mut Executor, id: ConnId, argv: &[&[u8]], sharded: bool) {
    // The message is copied for subscribers, for the links to other nodes and into the effects. A
    // script can publish any number before the first is sent.
    let len = argv[1].len() + argv[2].len();
    let needed = || {
        let unsent = ex.forwarding.unsent_bytes(ex.pubsub.outgoing.bytes);
        let copies = LOGGED_COPIES + ex.forwarding.message_links(argv[1], sharded);
        copies * len + 2 * (ex.core.fx.bytes().len() + unsent)
    };
    if (LOGGED_COPIES * len > UNCHECKED_BYTES || id == ConnId::SCRIPT)
        && needed() > ex.core.host.room()
    {
        return ex.core.reply_error(id, CmdError::NO_MEMORY_TEXT);
    }
    let message = Message {
        channel: argv[1],
        text: argv[2],
        sharded,
    };
    ex.core.keep_published(id, message);
    let elsewhere = ex.forwarding.receivers(argv[1], sharded);
    let receivers = ex
        .pubsub
        .publish(&mut ex.core, &mut ex.forwarding, argv[1], argv[2], sharded);
    if !ex.core.settings.mode.is_cluster()
        && !ex.core.settings.mode.is_durable()
        && !ex.core.follows()
    {
        let db = ex.core.conns[id].db;
        ex.core.fx.propagate_message(db, argv);
    }
    if ex.core.settings.mode.is_durable_server() && !ex.core.leads() && id != ConnId::SCRIPT {
        ex.core.conns[id].note_published();
    }
    write::int(ex.core.out(id), (receivers + elsewhere) as i64);
}

pub(crate) fn publish(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    publish_any(ex, id, argv, false);
}

fn spublish(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    publish_any(ex, id, argv, true);
}

/// Returns the channels or patterns of each node's subscribers, with repetitions.
fn all_names(ex: &Executor, kind: Kind) -> impl Iterator<Item = &[u8]> {
    let elsewhere = ex
        .forwarding
        .peers
        .counts()
        .flat_map(move |it| it.of(kind).keys());
    let all = ex.pubsub.of(kind).keys().chain(elsewhere);
    all.map(|name| &name[..])
}

/// Returns the channels or patterns that have subscribers on any node and satisfy `is_wanted`.
fn subscribed(ex: &Executor, kind: Kind, is_wanted: impl Fn(&[u8]) -> bool) -> BTreeSet<&[u8]> {
    all_names(ex, kind).filter(|it| is_wanted(it)).collect()
}

fn list_channels(ex: &mut Executor, id: ConnId, pattern: Option<&&[u8]>, kind: Kind) {
    let is_wanted = |name: &[u8]| pattern.is_none_or(|p| glob::matches(p, name));
    reply_bounded(ex, id, |ex, out, _| {
        let names = subscribed(ex, kind, is_wanted);
        out.array(names.len());
        for name in names {
            out.bulk(name);
        }
    });
}

fn count_subscribers(ex: &mut Executor, id: ConnId, names: &[&[u8]], kind: Kind) {
    let counts: Vec<usize> = names
        .iter()
        .map(|n| {
            let here = ex.pubsub.of(kind).get(*n);
            let elsewhere = ex
                .forwarding
                .peers
                .counts()
                .map(|it| it.subscribers(kind, n));
            here.map_or(0, BTreeSet::len) + elsewhere.sum::<usize>()
        })
        .collect();
    let out = ex.core.out(id);
    // The reply is a flat array, even in RESP3.
    write::array(out, names.len() * 2);
    for (name, count) in names.iter().zip(counts) {
        write::bulk(out, name);
        write::int(out, count as i64);
    }
}

fn pubsub_channels(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() > 3 {
        return crate::rows::wrong_arguments(ex, id, argv);
    }
    list_channels(ex, id, argv.get(2), Kind::Channel);
}

fn pubsub_shardchannels(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if argv.len() > 3 {
        return crate::rows::wrong_arguments(ex, id, argv);
    }
    list_channels(ex, id, argv.get(2), Kind::Shard);
}

fn pubsub_numsub(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    count_subscribers(ex, id, &argv[2..], Kind::Channel);
}

fn pubsub_shardnumsub(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    count_subscribers(ex, id, &argv[2..], Kind::Shard);
}

fn pubsub_numpat(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let n = match ex.core.settings.mode.is_durable() {
        true => subscribed(ex, Kind::Pattern, |_| true).len(),
        false => ex.pubsub.of(Kind::Pattern).len(),
    };
    write::int(ex.core.out(id), n as i64);
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] = &Group::PubSub.commands([
    Row::command("subscribe", -2, subscribe)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        // Messages would be missed during a delay.
        .in_transaction(InTransaction::Refused)
        .flags("pubsub noscript loading stale allow_subscribed")
        .channels(Channels::Subscribed)
        .args("channel...")
        .docs("2.0.0", "O(N)")
        .summary("Subscribes to channels."),
    Row::command("psubscribe", -2, psubscribe)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        // Messages would be missed during a delay.
        .in_transaction(InTransaction::Refused)
        .flags("pubsub noscript loading stale allow_subscribed")
        .channels(Channels::Patterns)
        .args("pattern:pattern...")
        .docs("2.0.0", "O(N)")
        .summary("Subscribes to channels that match a pattern."),
    Row::command("ssubscribe", -2, ssubscribe)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("pubsub noscript loading stale allow_subscribed")
        .keys(&[keys_from(1, "not_key")])
        .channels(Channels::Subscribed)
        .args("shardchannel...")
        .docs("7.0.0", "O(N)")
        .summary("Subscribes to shard channels."),
    Row::command("unsubscribe", -1, unsubscribe)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        // Like its variants, it changes the results of a later `PUBLISH` or `PUBSUB`.
        .in_transaction(InTransaction::DelayedIfLast)
        .flags("pubsub noscript loading stale allow_subscribed")
        .args("[channel...]")
        .docs("2.0.0", "O(N)")
        .summary("Ends SUBSCRIBE."),
    Row::command("punsubscribe", -1, punsubscribe)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .in_transaction(InTransaction::DelayedIfLast)
        .flags("pubsub noscript loading stale allow_subscribed")
        .args("[pattern:pattern...]")
        .docs("2.0.0", "O(N)")
        .summary("Ends PSUBSCRIBE."),
    Row::command("sunsubscribe", -1, sunsubscribe)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .in_transaction(InTransaction::DelayedIfLast)
        .flags("pubsub noscript loading stale allow_subscribed")
        .keys(&[keys_from(1, "not_key")])
        .args("[shardchannel...]")
        .docs("7.0.0", "O(N)")
        .summary("Ends SSUBSCRIBE."),
    Row::command("publish", 3, publish)
        .policy(Runs::Local, AtProxy::Forward, Repeat::PubSub)
        .in_transaction(InTransaction::Forwarded)
        .flags("pubsub loading stale fast may_replicate")
        .channels(Channels::Published)
        .args("channel message")
        .docs("2.0.0", "O(N+M)")
        .summary("Publishes a message to a channel."),
    Row::command("spublish", 3, spublish)
        .policy(Runs::Local, AtProxy::Forward, Repeat::PubSub)
        .in_transaction(InTransaction::Forwarded)
        .flags("pubsub loading stale fast may_replicate")
        .keys(&[key_at(1, "not_key")])
        .channels(Channels::Published)
        .args("shardchannel message")
        .docs("7.0.0", "O(N)")
        .summary("Publishes a message to a shard channel."),
    Row::command("pubsub", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer)
        .docs("2.8.0", "")
        .summary("Inspects pub/sub channels.")
        .subcommands(PUBSUB_SUBCOMMANDS),
]);

const PUBSUB_SUBCOMMANDS: &[ServerCommand] = &Group::PubSub.commands([
    Row::command("channels", -2, pubsub_channels)
        .policy(Runs::Local, AtProxy::Forward, Repeat::PubSub)
        .in_transaction(InTransaction::ForwardedInServer)
        .flags("pubsub loading stale")
        .args("[pattern:pattern]")
        .docs("2.8.0", "O(N)")
        .summary("Lists the channels that have subscribers."),
    Row::command("shardchannels", -2, pubsub_shardchannels)
        .policy(Runs::Local, AtProxy::Forward, Repeat::PubSub)
        .in_transaction(InTransaction::ForwardedInServer)
        .flags("pubsub loading stale")
        .args("[pattern:pattern]")
        .docs("7.0.0", "O(N)")
        .summary("Lists the shard channels that have subscribers."),
    Row::command("numsub", -2, pubsub_numsub)
        .policy(Runs::Local, AtProxy::Forward, Repeat::PubSub)
        .in_transaction(InTransaction::ForwardedInServer)
        .flags("pubsub loading stale")
        .args("[channel...]")
        .docs("2.8.0", "O(N)")
        .summary("Counts the subscribers of channels."),
    Row::command("shardnumsub", -2, pubsub_shardnumsub)
        .policy(Runs::Local, AtProxy::Forward, Repeat::PubSub)
        .in_transaction(InTransaction::ForwardedInServer)
        .flags("pubsub loading stale")
        .args("[shardchannel...]")
        .docs("7.0.0", "O(N)")
        .summary("Counts the subscribers of shard channels."),
    Row::command("numpat", 2, pubsub_numpat)
        .policy(Runs::Local, AtProxy::Forward, Repeat::PubSub)
        .in_transaction(InTransaction::ForwardedInServer)
        .flags("pubsub loading stale")
        .docs("2.8.0", "O(1)")
        .summary("Counts the subscribed patterns."),
    Row::help("6.2.0", help)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .in_transaction(InTransaction::ForwardedInServer),
]);
