//! The table of destinations.

use super::Destination::*;
use super::*;
use crate::table::Table;

/// Returns the situation of a durable server's replica, changed by each of `words`.
fn situation(words: &str) -> Situation {
    let mut at = Situation::default();
    for word in words.split_whitespace() {
        match word {
            "leads" => at.leads = true,
            "replica" => at.is_replica = true,
            "outage" => at.lacks_primary = true,
            "cluster" => at.is_cluster = true,
            "proxy" => at.proxy.get_or_insert_default().home_slot = 1,
            "down" => at.proxy.get_or_insert_default().is_down = true,
            "stalled" => at.proxy.get_or_insert_default().is_stalled = true,
            "own" => at.place = Some(Place::Here),
            "moved" => at.place = Some(Place::Primary(Some(2))),
            "reader" => at.is_served_here = true,
            "redirected" => at.client.is_redirected = true,
            "multi" => at.client.in_multi = true,
            "subscriber" => at.client.is_subscriber = true,
            "silent" => at.client.is_reply_off = true,
            "watches" => at.client.watches_elsewhere = true,
            "watches-here" => at.client.watches_here = true,
            "awaits" => at.client.awaits_replies = true,
            "administers" => at.client.awaits_administration = true,
            "pushes" => at.client.awaits_pushes = true,
            "published" => at.client.publishes_at_primary = true,
            "wrote" => at.client.wrote = Some(Some(3)),
            _ => panic!("{word}"),
        }
    }
    at
}

/// Returns the destination of the last command. Those before it are its transaction.
fn decide(mut at: Situation, commands: &str) -> Destination {
    let (mut queued, mut last) = (Queued::default(), Here);
    for command in commands.split("; ") {
        let argv: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        let entry = Table::shared().find(&argv).expect(command);
        last = destination(entry, &argv, &at);
        queued.add(entry, &argv, &at);
        (at.queued, at.client.in_multi) = (Some(queued), true);
    }
    last
}

#[test]
fn each_command_has_its_destination() {
    const INDEPENDENT: &str = "multi, ping, echo a, select 1, unwatch, exec, ping; exec";
    let unavailable = |how| Nowhere(Refusal::Unavailable(how));
    let not_queued = unavailable("in a transaction through a proxy");
    for (words, commands, expected) in [
        ("leads", "get k, set k v; exec, publish c m", Here),
        ("leads", "client list", AllNodes),
        ("leads awaits", "get k", Primary),
        ("leads watches", "get k, ping; exec", Primary),
        ("", "get k, watch k, get k; exec, ping; exec nx k", Primary),
        ("", "ping, info, publish c m, exec, ping; exec", Here),
        ("reader", "get k, get k; exec", Here),
        ("reader awaits", "get k, get k; exec", AfterReplies),
        ("awaits", INDEPENDENT, Here),
        ("awaits", "reset, hello 3, quit, info; exec", AfterReplies),
        ("awaits", "publish c m, publish c m; exec", Primary),
        ("awaits subscriber", "publish c m", AfterReplies),
        ("awaits administers", INDEPENDENT, AfterReplies),
        ("awaits outage", "ping", AfterReplies),
        ("awaits pushes", "ping", AfterReplies),
        ("awaits silent", "client reply on", AfterReplies),
        ("awaits", "client reply on, client reply off", Here),
        ("awaits multi", "get k, info", Unrouted),
        ("awaits multi watches", "discard, exec", Here),
        ("published", "publish c m", Primary),
        ("published outage", "publish c m", Here),
        ("published outage awaits", "publish c m", Primary),
        ("published", "publish c m; subscribe c; exec", Here),
        ("proxy", "get k, info, publish c m, time; exec", Primary),
        ("proxy awaits", INDEPENDENT, Here),
        ("proxy", "info proxy", ProxyInfo),
        ("proxy", "cluster slots", Nowhere(Refusal::NoCluster)),
        ("proxy multi", "config get port", not_queued),
        ("proxy down", "subscribe c", Nowhere(Refusal::NoPrimary)),
        ("proxy stalled", "ping", Primary),
        ("proxy stalled subscriber", "ping", Here),
        ("proxy cluster", "get k, ping, get k; exec", ByKeys),
        ("proxy cluster", "wait 0 0, time; exec", Shard(Some(1))),
        ("proxy cluster wrote", "wait 0 0", Shard(Some(3))),
        ("proxy cluster", "dbsize", AllShards(Merge::Sum)),
        ("proxy cluster multi", "dbsize", not_queued),
        ("proxy cluster", "ssubscribe c", Unrouted),
        ("cluster", "get k, ping", ByKeys),
        ("moved", "get k, get k; exec", Shard(Some(2))),
        ("moved", "exec, ssubscribe c", Here),
        ("moved multi", "get k", Unrouted),
        ("moved redirected", "get k", Here),
        (
            "moved watches-here",
            "get k; exec",
            Nowhere(Refusal::WatchedHere),
        ),
        ("own awaits", INDEPENDENT, Here),
        ("own awaits", "get k, get k; exec", AfterReplies),
        ("own replica", "spublish k m; exec", Here),
        (
            "own replica",
            "get k; spublish k m; exec",
            Shard(Some(7629)),
        ),
        (
            "own replica watches",
            "spublish k m; exec",
            Shard(Some(7629)),
        ),
        ("own wrote", "wait 0 0", Shard(Some(3))),
    ] {
        for command in commands.split(", ") {
            assert_eq!(
                decide(situation(words), command),
                expected,
                "{words}: {command}"
            );
        }
    }
}
