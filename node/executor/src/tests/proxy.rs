//! Tests of a proxy whose nodes run in the same process, so that the test orders their messages.
//!
//! In a cluster, the keys `b`, `k` and `a` are on the nodes 0, 1 and 2.

use super::cluster_forwarding::{SLOT_OF_K, show_owners, third_of};
use super::durable_server::{PROXY, Server, endpoints, name};
use crate::connection::forwarded_client::WINDOW_BYTES;
use crate::forwarding::proxy::KnownNode;
use crate::forwarding::proxy::turn::on_feed_message;
use crate::forwarding::proxy::wire::Type;
use crate::pubsub::remote::Published;
use crate::settings::node_login;
use holdfast_acl::PasswordHash;
use holdfast_ids::{SLOTS, ShardId, SlotSet};

/// Returns a durable server whose proxy logs in as `default`, or as the restricted user `px`.
fn server(user: &'static str) -> Server {
    let mut server = Server::new();
    for node in 0..PROXY {
        set_user(&mut server, node, "px on >own +holdfast|nodes");
        set_user(&mut server, node, "ann on >old ~* +@all");
        let ex = &mut server.nodes[node].t.ex;
        ex.core.shard.served.own(SlotSet::full());
    }
    server.add_proxy(user, false);
    server
}

/// Changes a user, and restores the key for vouchers, which a real node has in its settings.
fn set_user(server: &mut Server, node: usize, rules: &str) {
    let admin = server.connect(node);
    server.send(admin, &format!("ACL SETUSER {rules}\n"));
    let ex = &mut server.nodes[node].t.ex;
    let keys = [(node_login(name(0)).into(), PasswordHash::of(b"key"))];
    ex.access.set_node_keys(&ex.core, keys.into());
    assert_eq!(server.output(admin), "+OK");
}

fn cluster() -> Server {
    let mut cluster = Server::of(&[("cluster-enabled", "yes"), ("slowlog-log-slower-than", "0")]);
    assign(&mut cluster, 1, third_of);
    cluster.add_proxy("default", false);
    cluster
}

fn assign(cluster: &mut Server, version: u64, owner: fn(u16) -> usize) {
    show_owners(cluster, version, owner, |_| {});
    for (at, node) in cluster.nodes.iter_mut().enumerate().take(PROXY) {
        let slots = (0..SLOTS).filter(|slot| owner(*slot) == at);
        node.t.ex.core.shard.served.own(slots.collect());
    }
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no '{part}' in '{text}'");
}

#[track_caller]
fn assert_info(server: &Server, fields: &str) {
    let info = server.nodes[PROXY].t.ex.proxy_info();
    for field in fields.split(' ') {
        assert_contains(&info, &format!("proxy_{field}\r\n"));
    }
}

#[test]
fn a_node_reports_a_proxy_without_tls() {
    let reports = |it: Server| it.nodes[0].t.ex.partial_report().has_plain_proxy;
    assert!(reports(server("default")) && !reports(Server::new()));
}

#[test]
fn keyless_commands_cover_the_whole_cluster_or_are_refused() {
    let mut cluster = cluster();
    assert_info(
        &cluster,
        "ready:1 known_nodes:3 primaries:3 all_slots_served:1",
    );
    for (commands, expected) in [
        ("SET a 1; RANDOMKEY", "+OK $1 a"),
        ("SET b 2; SET k 3; DBSIZE", "+OK +OK :3"),
        ("KEYS *", "*3 $1 b $1 k $1 a"),
        ("INFO keyspace", "db0:keys=3,"),
        ("INFO proxy", "proxy_ready:1"),
        ("EVAL return(7) 0", ":7"),
        ("MULTI; EVAL return(7) 0; EXEC", "+OK +QUEUED *1 :7"),
        ("MULTI; EVAL return(7) 0; INCR a; EXEC", "*2 :7 :2"),
        ("WATCH a; MULTI; EVAL return(7) 0; EXEC", "*1 :7"),
        ("MULTI; DBSIZE", "not available in a transaction"),
        ("MGET a b", "-CROSSSLOT"),
        ("MEMORY STATS", "through a cluster's proxy"),
        ("CLUSTER SLOTS", "cluster support disabled"),
        ("PSYNC ? -1", "not available through a proxy"),
        ("INCR k; SSUBSCRIBE a b", ":4 *3 $10 ssubscribe $1 a :1 *3"),
        ("FLUSHALL; DBSIZE", "+OK :0"),
    ] {
        assert_contains(&cluster.say_at(PROXY, commands), expected);
    }
}

#[test]
fn a_key_that_moves_between_the_replies_of_two_shards_is_not_missed() {
    for (command, expected) in [("KEYS *", "*1 $1 k"), ("FLUSHALL", "-TRYAGAIN")] {
        let mut cluster = cluster();
        let client = cluster.connect(PROXY);
        assert_eq!(cluster.say(client, "SET k v"), "+OK");
        cluster.stall(&[(PROXY, 1)]);
        assert_eq!(cluster.say(client, command), "");
        assert_eq!(cluster.say_at(1, "DEL k"), ":1");
        assign(&mut cluster, 2, |slot| {
            third_of(slot) + usize::from(slot == SLOT_OF_K)
        });
        assert_eq!(cluster.say_at(2, "SET k v"), "+OK");
        cluster.stall(&[]);
        assert_contains(&cluster.output(client), expected);
    }
}

#[test]
fn a_reply_for_all_keys_waits_until_every_primary_has_confirmed_its_slots() {
    for (command, expected) in [("KEYS *", "*1 $1 k"), ("FLUSHALL", "+OK")] {
        for silent in [0, 2] {
            let mut cluster = cluster();
            let client = cluster.connect(PROXY);
            assert_eq!(cluster.say(client, "SET k v"), "+OK");
            cluster.stall(&[(PROXY, 1)]);
            assert_eq!(cluster.say(client, command), "");
            // This node has replied, but a change of its slots would go unnoticed.
            cluster.stall(&[(silent, PROXY)]);
            assert_eq!(cluster.output(client), "");
            cluster.stall(&[]);
            assert_eq!(cluster.output(client), expected);
        }
    }
}

#[test]
fn a_reply_that_waits_for_confirmation_is_charged_with_its_size() {
    const LEN: usize = 50_000;
    let mut cluster = cluster();
    let set = format!("SET {{k}}{} v", "x".repeat(LEN));
    assert_eq!(cluster.say_at(1, &set), "+OK");
    let client = cluster.connect(PROXY);
    cluster.stall(&[(PROXY, 1)]);
    assert_eq!(cluster.say(client, "KEYS *"), "");
    cluster.stall(&[(0, PROXY)]);
    assert_eq!(cluster.output(client), "");
    let bytes = cluster.nodes[PROXY].t.ex.core.conns[client.1].buffer_bytes();
    assert!((LEN..5 * LEN).contains(&bytes), "{bytes}");
}

#[test]
fn the_incomplete_reply_of_one_shard_is_charged_with_its_size() {
    let mut cluster = cluster();
    for n in 0..2 * WINDOW_BYTES / 50_000 {
        let set = format!("SET {{b}}{n:050000} v");
        assert_eq!(cluster.say_at(0, &set), "+OK");
    }
    let client = cluster.connect(PROXY);
    cluster.stall(&[(0, PROXY)]);
    assert_eq!(cluster.say(client, "KEYS *"), "");
    // The node sends at most one window in each round trip.
    let round_trip = |_| {
        cluster.stall(&[(0, PROXY)]);
        cluster.stall(&[(PROXY, 0)]);
        assert_eq!(cluster.output(client), "");
        cluster.nodes[PROXY].t.ex.core.conns[client.1].buffer_bytes()
    };
    let bytes = (0..10).map(round_trip).find(|it| *it > 50_000).unwrap();
    assert!(
        (WINDOW_BYTES / 2..5 * WINDOW_BYTES).contains(&bytes),
        "{bytes}"
    );
}

#[test]
fn a_transaction_may_inspect_the_primary_only_if_there_is_one_shard() {
    let mut servers = [server("default"), cluster()];
    for (command, allowed) in [
        ("TIME", [true, true]),
        ("MEMORY USAGE k", [true, true]),
        ("DBSIZE", [true, false]),
        ("INFO keyspace", [true, false]),
        ("MEMORY STATS", [true, false]),
        ("PUBSUB NUMPAT", [true, false]),
        ("CONFIG GET port", [false, false]),
    ] {
        for (server, is_allowed) in servers.iter_mut().zip(allowed) {
            let expected = match is_allowed {
                true => "+OK +QUEUED +QUEUED *2 +OK ",
                false => "in a transaction through a proxy -EXECABORT",
            };
            let reply = server.say_at(PROXY, &format!("MULTI; SET k v; {command}; EXEC"));
            assert!(reply.contains(expected), "{command}: {reply}");
        }
    }
}

#[test]
fn info_counts_what_the_clients_of_the_proxy_track() {
    for mut server in [server("default"), cluster()] {
        for commands in ["on; GET a; GET k", "on; GET a; GET k", "on BCAST PREFIX p"] {
            server.say_at(PROXY, &format!("HELLO 3; CLIENT TRACKING {commands}"));
        }
        let info = server.say_at(PROXY, "INFO clients stats");
        for field in "clients:3 total_keys:2 total_items:4 total_prefixes:1".split(' ') {
            assert_contains(&info, &format!(" tracking_{field} "));
        }
    }
}

#[test]
fn the_logs_of_the_shards_are_merged_by_time() {
    let mut cluster = cluster();
    for (node, word) in [(0, "#1"), (2, "#2"), (1, "#3")] {
        cluster.say_at(node, &format!("AUTH {word} wrong; ECHO {word}"));
        cluster.wait(1000);
    }
    for (command, expected) in [
        ("SLOWLOG GET 1", "#3"),
        ("SLOWLOG GET -1", "#3#2#1"),
        ("ACL LOG 2", "#3#2"),
    ] {
        let reply = cluster.say_at(PROXY, command);
        let words = reply.split(' ').filter(|it| it.starts_with('#'));
        assert_eq!(words.collect::<String>(), expected, "{reply}");
    }
}

#[test]
fn a_proxy_reports_the_loss_of_all_nodes_after_the_timeout_and_recovers() {
    for mut server in [server("default"), cluster()] {
        let client = server.connect(PROXY);
        (0..PROXY).for_each(|node| server.kill(node));
        server.say(client, "AUTH default any");
        server.wait(1000);
        assert_eq!(server.output(client), "");
        assert_info(&server, "ready:1 connected_nodes:0 all_slots_served:0");
        server.wait(300);
        assert_info(&server, "ready:0");
        let error = "-LOADING The proxy reaches no primary: none has been elected";
        assert_contains(&server.output(client), error);
        assert_contains(&server.say(client, "SUBSCRIBE news"), error);
        server.nodes.iter_mut().for_each(|it| it.is_alive = true);
        server.wait(200);
        assert_info(&server, "ready:1 connected_nodes:3 all_slots_served:1");
        assert_eq!(server.say(client, "INCR k"), ":1");
    }
}

#[test]
fn a_node_that_is_silent_or_refuses_new_links_does_not_count_as_reachable() {
    let mut cluster = cluster();
    cluster.stall(&[(1, PROXY)]);
    cluster.wait(900);
    assert_info(&cluster, "connected_nodes:3");
    cluster.wait(700);
    assert_info(&cluster, "connected_nodes:2 all_slots_served:0");
    cluster.stall(&[]);
    assert_info(&cluster, "connected_nodes:3 all_slots_served:1");
    cluster.nodes[2].refuses = true;
    cluster.say_at(PROXY, "GET a");
    assert_info(&cluster, "connected_nodes:2 all_slots_served:0");
}

#[test]
fn ping_goes_to_the_primary_only_while_that_is_paused() {
    let mut server = server("default");
    let client = server.connect(PROXY);
    server.stall(&[(PROXY, 0)]);
    assert_eq!(server.say(client, "PING"), "+PONG");
    server.stall(&[]);
    server.say_at(0, "CLIENT PAUSE 200 ALL");
    assert_eq!(server.say(client, "SELECT 1; PING"), "+OK");
    assert_eq!(server.say_at(PROXY, "MULTI; PING"), "+OK +QUEUED");
    assert_contains(&server.say_at(PROXY, "SUBSCRIBE news; PING"), "pong");
    server.wait(300);
    assert_eq!(server.output(client), "+PONG");
}

#[test]
fn a_cached_key_is_invalidated_only_if_it_may_have_changed() {
    const INVALIDATION: &str = ">2 $10 invalidate *1 $1 k";
    for (mut server, owner) in [(server("default"), 0), (cluster(), 1)] {
        let client = server.connect(PROXY);
        server.say(client, "HELLO 3; CLIENT TRACKING on");
        assert_eq!(server.say(client, "EXISTS k"), ":0");
        server.say_at(owner, "SET {k}other v; CONFIG SET timeout 1000");
        server.wait(600);
        assert_eq!(server.output(client), "");
        server.say_at(owner, "SET k v");
        assert_eq!(server.output(client), INVALIDATION);
        assert_eq!(server.say(client, "EXISTS k"), ":1");
        server.kill(owner);
        assert_eq!(server.output(client), INVALIDATION);
    }
}

/// The primary then reports only that any key may have changed.
#[test]
fn a_write_with_too_many_bytes_of_keys_invalidates_every_cached_key() {
    let mut server = server("default");
    let (client, writer) = (server.connect(PROXY), server.connect(0));
    server.say(client, "HELLO 3; CLIENT TRACKING on");
    assert_eq!(server.say(client, "EXISTS k"), ":0");
    server.wait(600);
    for (count, expected) in [(20, ""), (21, ">2 $10 invalidate *1 $1 k")] {
        let sets = String::from_iter((0..count).map(|n| format!("SET {n:050000} v; ")));
        server.say(writer, &format!("MULTI; {sets}EXEC"));
        assert_eq!(server.output(client), expected);
    }
}

#[test]
fn a_subscriber_gets_exactly_the_messages_for_which_it_was_counted() {
    let mut server = server("default");
    let [old, other, new] = [PROXY; 3].map(|node| server.connect(node));
    server.say(old, "SUBSCRIBE news");
    server.stall(&[(0, PROXY)]);
    assert_eq!(server.say(other, "SUBSCRIBE other"), "");
    server.stall(&[(0, PROXY), (PROXY, 0)]);
    assert_eq!(server.say(new, "SUBSCRIBE news"), "");
    server.stall(&[(PROXY, 0)]);
    assert_eq!(server.output(other), "*3 $9 subscribe $5 other :1");
    assert_eq!(server.say_at(0, "PUBLISH news early"), ":1");
    assert_contains(&server.output(old), "early");
    server.stall(&[]);
    assert_eq!(server.output(new), "*3 $9 subscribe $4 news :1");
    assert_eq!(server.say_at(0, "PUBLISH news late"), ":2");
    assert_contains(&server.output(new), "late");
}

#[test]
fn a_node_disconnects_a_proxy_whose_backlog_keeps_growing() {
    let mut server = server("default");
    // The report of a dropped message still contains its channel.
    let (subscriber, channel) = (server.connect(PROXY), "c".repeat(60_000));
    server.say(subscriber, &format!("SUBSCRIBE {channel}"));
    server.stall(&[(0, PROXY)]);
    let published = Published {
        channel: channel.as_bytes(),
        message: &vec![0; 1 << 20],
        sharded: false,
    };
    for _ in 0..400 {
        server.nodes[0]
            .t
            .ex
            .forwarding
            .publish_to_proxies(&published, false);
    }
    server.run();
    assert_info(&server, "connected_nodes:2");
    server.stall(&[]);
    server.wait(200);
    assert_info(&server, "connected_nodes:3");
    assert!(server.is_closed(subscriber));
}

#[test]
fn a_new_password_closes_the_clients_whose_login_a_restricted_proxy_cannot_prove() {
    let mut server = server("px");
    let [anonymous, ann] = [PROXY; 2].map(|node| server.connect(node));
    assert_eq!(server.say(ann, "AUTH ann old"), "+OK");
    set_user(&mut server, 0, "ann resetpass >new");
    assert!(!server.is_closed(anonymous));
    set_user(&mut server, 0, "default >admin");
    assert!(server.is_closed(anonymous));
    assert_eq!(server.say(ann, "INCR n"), ":1");
    for (login, expected) in [
        ("AUTH wrong", "-NOAUTH"),
        ("AUTH ann old", "-NOAUTH"),
        ("AUTH admin", "+OK $1 1"),
        ("HELLO 2 SETNAME me AUTH ann new", "$1 1"),
    ] {
        assert_contains(&server.say_at(PROXY, &format!("{login}; GET n")), expected);
    }
}

#[test]
fn a_login_is_verified_again_if_the_users_change_meanwhile() {
    for user in ["default", "px"] {
        for (rules, expected) in [(">new", "+OK"), ("resetpass >new", "-WRONGPASS")] {
            let mut server = server(user);
            let client = server.connect(PROXY);
            server.stall(&[(0, PROXY)]);
            assert_eq!(server.say(client, "AUTH ann old"), "");
            set_user(&mut server, 0, &format!("ann -get {rules}"));
            server.stall(&[]);
            assert_contains(&server.output(client), expected);
        }
    }
}

#[test]
fn a_client_that_deletes_its_user_gets_the_reply_although_another_shard_closes_it_first() {
    let mut cluster = cluster();
    for node in 0..PROXY {
        cluster.say_at(node, "ACL SETUSER ann on >old ~* +@all");
    }
    let client = cluster.connect(PROXY);
    assert_eq!(
        cluster.say(client, "AUTH ann old; EXISTS b; EXISTS k"),
        "+OK :0 :0"
    );
    cluster.stall(&[(0, PROXY)]);
    assert_eq!(cluster.say(client, "ACL DELUSER ann"), "");
    assert_eq!(cluster.say_at(1, "ACL DELUSER ann"), ":1");
    cluster.stall(&[]);
    assert_eq!(cluster.output(client), ":1");
    assert!(cluster.is_closed(client));
}

fn scripts_exist(server: &Server, node: usize, bodies: [&str; 2]) -> [bool; 2] {
    let cache = &server.nodes[node].t.ex.scripts.cache;
    bodies.map(|it| cache.body(&holdfast_script::sha1(it.as_bytes())).is_some())
}

#[test]
fn a_node_or_proxy_that_missed_a_flush_does_not_restore_the_scripts() {
    for (user, absent) in [("default", 1), ("default", PROXY), ("px", PROXY)] {
        let mut server = server(user);
        server.say_at(absent, "SCRIPT LOAD return(1)");
        server.partition(absent, |it| assert_eq!(it.say_at(0, "SCRIPT FLUSH"), "+OK"));
        server.wait(1000);
        assert_eq!(server.say_at(absent, "DBSIZE"), ":0");
        server.say_at(absent, "SCRIPT LOAD return(2)");
        for node in [0, 2, absent] {
            let found = scripts_exist(&server, node, ["return(1)", "return(2)"]);
            assert_eq!(found, [false, true], "{user} {absent} {node}");
        }
    }
}

/// Returns a proxy of two sites, whose only nodes are 0 and 1. The first site is the source.
fn two_sites() -> Server {
    let mut sites = Server::starting();
    for leader in [1, 0] {
        for (at, node) in sites.nodes.iter_mut().enumerate() {
            node.is_alive = at == leader;
        }
        sites.elect(leader);
        let core = &mut sites.nodes[leader].t.ex.core;
        core.shard.served.own(SlotSet::full());
    }
    sites.add_proxy("default", false);
    let forwarding = &mut sites.nodes[PROXY].t.ex.forwarding;
    forwarding.proxy_mut().unwrap().sites.has_standby = true;
    for (site, it) in endpoints().into_iter().enumerate().take(2) {
        let node = KnownNode {
            site,
            id: it.node,
            shard: ShardId(it.node.0),
            host: it.host,
            port: it.port,
        };
        forwarding.set_known_nodes(site, vec![node]);
    }
    sites.nodes[1].is_alive = true;
    sites.wait(200);
    report_source(&mut sites, 0, 1);
    sites
}

/// Tells the proxy that `node` is the source in this generation of the pairing.
fn report_source(sites: &mut Server, node: usize, generation: u64) {
    let (id, generation) = (1u64.to_le_bytes(), generation.to_le_bytes());
    let message = [&[Type::SiteRole as u8][..], &id, &generation, &[1]].concat();
    for link in sites.links(PROXY, node) {
        assert!(on_feed_message(&mut sites.nodes[PROXY].t.ex, link, &message).is_ok());
    }
    sites.wait(200);
}

#[test]
fn a_proxy_shares_scripts_and_flushes_only_with_its_active_site() {
    let mut sites = two_sites();
    assert_eq!(sites.say_at(PROXY, "EVAL return(1) 0"), ":1");
    report_source(&mut sites, 1, 2);
    assert_eq!(sites.say_at(PROXY, "EVAL return(2) 0"), ":2");
    let scripts = ["return(1)", "return(2)"];
    assert_eq!(scripts_exist(&sites, 0, scripts), [true, false]);
    assert_eq!(sites.say_at(0, "SCRIPT FLUSH"), "+OK");
    for node in [1, PROXY] {
        assert_eq!(scripts_exist(&sites, node, scripts), [true; 2], "{node}");
    }
    assert_eq!(sites.say_at(1, "SCRIPT FLUSH"), "+OK");
    assert_eq!(scripts_exist(&sites, PROXY, scripts), [false; 2]);
}

#[test]
fn a_primary_that_learns_of_a_flush_keeps_only_later_scripts() {
    let mut server = Server::new();
    server.say_at(0, "SCRIPT LOAD return(1); SCRIPT LOAD return(2)");
    server.partition(1, |it| assert_eq!(it.say_at(0, "SCRIPT FLUSH"), "+OK"));
    server.kill(0);
    server.stall(&[(2, 1)]);
    server.elect(1);
    server.nodes[1].t.ex.scripts.cache.on_role(true, 2);
    assert_eq!(server.say_at(1, "EVAL return(2) 0"), ":2");
    server.stall(&[]);
    server.wait(1000);
    for node in [1, 2] {
        let found = scripts_exist(&server, node, ["return(1)", "return(2)"]);
        assert_eq!(found, [false, true], "{node}");
    }
}

#[test]
fn a_restricted_proxy_does_not_learn_the_new_names_of_commands() {
    let mut server = server("px");
    let core = &mut server.nodes[0].t.ex.core;
    core.config = crate::config::from_args(&["--rename-command", "ECHO", "say"]).unwrap();
    set_user(&mut server, 0, "bob");
    server.wait(200);
    for command in ["ECHO a", "SAY a"] {
        assert_contains(&server.say_at(PROXY, command), "-ERR unknown command");
    }
}

#[test]
fn transactions_for_different_shards_overlap() {
    let mut cluster = cluster();
    cluster.stall(&[(PROXY, 0)]);
    cluster.say_at(PROXY, "MULTI; INCR b; EXEC; PING; MULTI; INCR k; EXEC");
    assert_eq!(cluster.say_at(1, "GET k"), "$1 1");
}

#[test]
fn a_transaction_in_a_cluster_can_have_connection_commands() {
    let commands = "WATCH k; EXEC; MULTI; CLIENT SETNAME a; INCR k; EXEC; CLIENT GETNAME";
    assert_eq!(
        cluster().say_at(PROXY, commands),
        cluster().say_at(1, commands)
    );
}
