//! Tests that a proxy's clients get the messages, invalidations and keys of one server.

use super::{Proxy, check, next, send};
use crate::harness::client::words;
use crate::harness::{Client, Cluster};
use crate::steady;
use rustix::process::Signal;
use std::io::Read;

#[test]
fn messages_invalidations_and_monitor_lines_are_those_of_one_server() {
    let (cluster, [seed, ..]) = steady::server();
    let proxy = Proxy::start(&cluster, seed, "");
    let [mut subscriber, mut writer, mut cache, mut monitor] = [(); 4].map(|()| proxy.client());
    for client in [&mut subscriber, &mut writer, &mut cache] {
        check(client, &[("PING", "PONG")]);
    }

    // The proxy reads both commands in one turn.
    proxy.signal(Signal::STOP);
    send(&mut subscriber, "SUBSCRIBE reply");
    send(&mut writer, "PUBLISH reply first");
    proxy.signal(Signal::CONT);
    assert_eq!(next(&mut writer), "1");
    assert_eq!(next(&mut subscriber), "subscribe reply 1");
    assert_eq!(next(&mut subscriber), "message reply first");

    // A message that is still in flight does not reach a later subscriber.
    let mut direct = cluster.client(seed);
    proxy.signal(Signal::STOP);
    assert_eq!(direct.ask("PUBLISH reply early"), "1");
    send(&mut cache, "SUBSCRIBE reply");
    proxy.signal(Signal::CONT);
    assert_eq!(next(&mut cache), "subscribe reply 1");
    assert_eq!(next(&mut subscriber), "message reply early");
    for client in [&mut subscriber, &mut cache] {
        check(client, &[("UNSUBSCRIBE", "unsubscribe reply 0")]);
    }
    check(&mut writer, &[("PUBLISH reply second", "0")]);

    check(&mut monitor, &[("MONITOR", "OK")]);
    for (command, line) in [("ECHO e", r#""ECHO" "e""#), ("DEL d", r#""DEL" "d""#)] {
        writer.run(command);
        while !next(&mut monitor).ends_with(line) {}
    }

    check(&mut cache, &[("HELLO 3", "")]);
    for (option, expected) in [("NOLOOP", 0), ("BCAST NOLOOP", 0), ("", 1), ("BCAST", 1)] {
        // A stalled primary causes further invalidations, so a busy machine may need more attempts.
        let mut counts = (0..10).map(|_| own_invalidations(&mut cache, &mut writer, option));
        assert!(counts.any(|it| it == expected), "{option}");
    }
    check(&mut writer, &[("INFO clients", "tracking_clients:1")]);

    // A change of the settings leaves the caches alone. `AUTH` waits until the proxy has it.
    let mut next_pushes = (1000..1010).map(|limit| {
        writer.ok(&format!("CONFIG SET tracking-table-max-keys {limit}"));
        writer.ok("AUTH default any");
        send(&mut cache, "PING");
        let received = std::iter::repeat_with(|| next(&mut cache));
        received.take_while(|it| it != "PONG").count()
    });
    assert!(next_pushes.any(|it| it == 0));
}

#[test]
fn own_messages_denials_and_busy_scripts_are_those_of_one_server() {
    let (mut cluster, [seed, ..]) = steady::server();
    let proxy = Proxy::start(&cluster, seed, "");
    let [mut client, mut other] = [(); 2].map(|()| proxy.client());
    check(&mut client, &[("HELLO 3", ""), ("SUBSCRIBE own", "own 1")]);
    for _ in 0..10 {
        check(&mut client, &[("PUBLISH own m", "1")]);
        assert_eq!(next(&mut client), "message own m");
    }

    check(&mut other, &[("AUTH intruder guess", "WRONGPASS")]);
    cluster.wait("the denial", |_| {
        words(&other.run("ACL LOG"))
            .contains("reason auth context toplevel object AUTH username intruder")
    });

    other.ok("CONFIG SET busy-reply-threshold 1");
    send(&mut client, "EVAL 'while true do end' 0");
    cluster.wait("PING to fail", |_| {
        words(&other.run("PING")).contains("BUSY")
    });
    other.ok("SCRIPT KILL");
    cluster.wait("PING to succeed", |_| {
        other.run("PING").as_bytes() == Some(b"PONG")
    });

    other.ok("CONFIG SET timeout 1");
    let closed = other.socket().read(&mut [0]);
    assert_eq!(closed.ok(), Some(0));
}

#[test]
fn logs_and_time_series_cover_all_shards() {
    let (mut cluster, _, witness) = steady::shards(2);
    let proxy = Proxy::start(&cluster, witness, "");
    let mut client = proxy.client();
    check(
        &mut client,
        &[
            ("CONFIG SET slowlog-log-slower-than 0", "OK"),
            ("TS.ADD a 1 5 LABELS x y", "1"),
            ("TS.ADD b 2 6 LABELS x y", "2"),
            ("TS.QUERYINDEX x=y", "b a"),
            (
                "TS.MRANGE - + FILTER x=y GROUPBY x REDUCE sum",
                "with GROUPBY",
            ),
            ("SLOWLOG GET -1", "TS.ADD a"),
            ("SLOWLOG GET -1", "TS.ADD b"),
        ],
    );
    let newest = words(&client.run("SLOWLOG GET 1"));
    assert_eq!(newest.matches("127.0.0.1:").count(), 1, "{newest}");

    // `b` is in slot 3300. Its keys would be listed by neither shard.
    let (from, to) = (cluster.primary_of(3300), cluster.primary_of(16383));
    for (node, mark, other) in [(to, "IMPORTING", from), (from, "MIGRATING", to)] {
        let line = format!("CLUSTER SETSLOT 3300 {mark} {}", cluster.id(other));
        cluster.wait(&line, |it| it.client(node).run(&line).is_ok());
    }
    let refused = ["SCAN 0", "KEYS *", "DBSIZE"].map(|it| (it, "TRYAGAIN"));
    check(&mut client, &refused);
    check(&mut client, &[("KEYS a", "a")]);
    cluster.client(from).ok("CLUSTER SETSLOT 3300 STABLE");
    check(&mut client, &[("DBSIZE", "2")]);
}

/// Returns how many invalidations a client gets for writing a key that it has read.
fn own_invalidations(cache: &mut Client, writer: &mut Client, option: &str) -> usize {
    let mut count = 0;
    let mut receive = |cache: &mut Client, is_last: fn(&str) -> bool| loop {
        let received = next(cache);
        count += usize::from(received == "invalidate own");
        if is_last(&received) {
            break;
        }
    };
    let on = format!("CLIENT TRACKING on {option}");
    for command in ["CLIENT TRACKING off", &on, "MGET own other", "SET own 1"] {
        send(cache, command);
        receive(cache, |it| !it.starts_with("invalidate"));
    }
    writer.ok("SET other 1");
    receive(cache, |it| it.ends_with("other"));
    count
}

#[test]
fn subscribers_are_disconnected_if_messages_were_published_while_a_link_was_down() {
    let (mut cluster, nodes) = steady::server();
    let mut admin = cluster.client(nodes[0]);
    let mut set_user = |cluster: &mut Cluster, rule: &str| {
        let command = format!("ACL SETUSER px {rule} >own +holdfast|nodes +psync");
        cluster.wait("the user", |_| admin.run(&command).is_ok());
        for node in nodes {
            cluster.wait("the user's replication", |it| {
                it.client(node).run("AUTH px own").is_ok() == (rule == "on")
            });
        }
    };
    set_user(&mut cluster, "on");
    let seed = format!("127.0.0.1:{}", cluster.port(nodes[0]));
    let proxy = Proxy::spawn(&format!("{seed} --user px --failover-timeout 600"), "own");
    let mut survives = |cluster: &mut Cluster, command: &str| {
        proxy.wait_for("/metrics", "proxy_connected_nodes 3");
        let mut subscriber = proxy.client();
        check(&mut subscriber, &[("SUBSCRIBE news", "news 1")]);
        set_user(cluster, "off");
        proxy.wait_for("/metrics", "proxy_connected_nodes 0");
        cluster.client(nodes[0]).run(command);
        set_user(cluster, "on");
        proxy.wait_for("/metrics", "proxy_connected_nodes 3");
        subscriber.try_run("PING").is_ok()
    };
    assert!(survives(&mut cluster, "SET k v"));
    assert!(!survives(&mut cluster, "PUBLISH news m"));
}

#[test]
fn commands_for_all_shards_cover_a_slot_that_moves_meanwhile() {
    let (mut cluster, _, witness) = steady::shards(2);
    let proxy = Proxy::start(&cluster, witness, "");
    let [mut scanner, mut lister] = [(); 2].map(|()| proxy.client());
    let mut keys: Vec<String> = (0..200).map(|n| format!("{{b}}{n}")).collect();
    keys.sort();
    scanner.ok(&format!("MSET {} v", keys.join(" v ")));
    check(&mut lister, &[("DBSIZE", "200")]);
    let mut found = Vec::new();
    let mut add_page = |page: String| {
        let mut words = page.split_whitespace().map(str::to_owned);
        let cursor = words.next().expect("a cursor");
        found.extend(words);
        cursor
    };
    let cursor = add_page(words(&scanner.run("SCAN 0 COUNT 50")));

    // The proxy chooses the shards before it learns of the move.
    proxy.signal(Signal::STOP);
    send(&mut scanner, &format!("SCAN {cursor} COUNT 50"));
    send(&mut lister, "KEYS *");
    let (from, to) = (cluster.primary_of(3300), cluster.primary_of(16383));
    let target = cluster.id(to);
    let command = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {target}");
    cluster.client(from).ok(&command);
    cluster.wait("the slot to move", |it| it.primary_of(3300) == to);
    proxy.signal(Signal::CONT);

    assert_eq!(next(&mut lister).split(' ').count(), keys.len());
    let mut cursor = add_page(next(&mut scanner));
    while cursor != "0" {
        cursor = add_page(words(&scanner.run(&format!("SCAN {cursor} COUNT 50"))));
    }
    found.sort();
    found.dedup();
    assert_eq!(found, keys);
}

#[test]
fn renamed_commands_are_those_of_the_nodes() {
    let mut cluster = Cluster::steady()
        .common("rename-command MONITOR \"\"")
        .common("rename-command ECHO say")
        .common("rename-command INCR bump");
    let [seed, ..] = cluster.add_durable_server();
    let proxy = Proxy::start(&cluster, seed, "");
    check(
        &mut proxy.client(),
        &[
            ("MONITOR", "unknown command"),
            ("ECHO a", "unknown command"),
            ("INCR n", "unknown command"),
        ],
    );
    let mut client = proxy.client();
    assert_eq!([client.ask("SAY a"), client.ask("BUMP n")], ["a", "1"]);
}
