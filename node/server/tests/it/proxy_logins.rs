//! Tests the permissions with which proxies and cluster nodes open links, and their revocation.

use crate::harness::client::words;
use crate::harness::{Cluster, NodeRef};
use crate::proxy::{Proxy, check, next};
use crate::shared_settings::LATE_LOGIN_DELAY;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

/// Changes a user, and waits until a login with `credentials` works on every node.
pub fn set_user(cluster: &mut Cluster, credentials: &str, rules: &str) {
    let (name, password) = credentials.split_once(' ').expect("two words");
    let nodes: Vec<NodeRef> = cluster.nodes().collect();
    let command = format!("ACL SETUSER {name} on >{password} {rules}");
    cluster.wait("the change", |it| it.client(nodes[0]).run(&command).is_ok());
    cluster.wait("the user", |it| {
        let login = format!("AUTH {credentials}");
        nodes
            .iter()
            .all(|node| it.client(*node).run(&login).is_ok())
    });
}

pub fn start_proxy(cluster: &Cluster, seed: NodeRef, user: &str) -> Proxy {
    let seed = format!("127.0.0.1:{}", cluster.port(seed));
    let proxy = Proxy::spawn(&format!("{seed} --user {user}"), "own");
    proxy.wait_for("/metrics", "holdfast_proxy_all_slots_served 1");
    proxy
}

#[test]
fn a_proxy_that_stops_being_restricted_forgets_the_passwords_that_it_has_seen() {
    let mut cluster = Cluster::new();
    let [seed, ..] = cluster.add_durable_server();
    set_user(&mut cluster, "px own", "+holdfast|nodes");
    set_user(&mut cluster, "ann old", "~* +@all");
    let proxy = start_proxy(&cluster, seed, "px");
    proxy.client().ok("AUTH ann old");

    let mut admin = cluster.client(seed);
    admin.ok("ACL SETUSER px off");
    proxy.wait_for("/metrics", "proxy_connected_nodes 0");
    admin.ok("ACL SETUSER ann resetpass");
    admin.ok("ACL SETUSER px on +psync");
    cluster.wait("the password to be rejected", |_| {
        let reply = proxy.client().try_run("AUTH ann old");
        reply.is_ok_and(|it| words(&it).contains("WRONGPASS"))
    });
}

#[test]
fn logins_at_a_restricted_proxy_outlast_a_new_password_and_a_failover() {
    let (mut cluster, shards, witness) = Cluster::durable_shards(2);
    set_user(&mut cluster, "px own", "+holdfast|nodes");
    set_user(&mut cluster, "ann old", "~[ab] &news +@all -@dangerous");
    cluster.client(witness).ok("ACL SETUSER default -@pubsub");
    let proxy = start_proxy(&cluster, witness, "px");
    let [mut ann, mut subscriber] = [(); 2].map(|()| proxy.client());
    check(
        &mut ann,
        &[
            ("AUTH ann wrong", "WRONGPASS"),
            ("AUTH nobody old", "WRONGPASS"),
            ("AUTH ann old", "OK"),
            ("SET b 1", "OK"),
            ("GET c", "NOPERM"),
        ],
    );
    check(
        &mut subscriber,
        &[
            ("HELLO 2 AUTH ann old", "proto"),
            ("SUBSCRIBE news", "news 1"),
        ],
    );

    set_user(&mut cluster, "ann new", "<old");
    check(
        &mut proxy.client(),
        &[("AUTH ann old", "WRONGPASS"), ("ACL WHOAMI", "default")],
    );
    // Both keys are now reached over links that are newer than the password.
    let primary = cluster.primary_of(0);
    assert!(shards[0].contains(&primary));
    cluster.kill(primary);
    check(
        &mut ann,
        &[("INCR b", "2"), ("INCR a", "1"), ("PUBLISH news m", "1")],
    );
    assert_eq!(next(&mut subscriber), "message news m");

    // A login cannot be proven after its password was replaced while the proxy had no links.
    let mut admin = cluster.client(witness);
    admin.ok("ACL SETUSER px off");
    proxy.wait_for("/metrics", "proxy_connected_nodes 0");
    admin.ok("ACL SETUSER ann resetpass >newer");
    admin.ok("ACL SETUSER px on");
    assert_eq!(subscriber.socket().read(&mut [0]).ok(), Some(0));
}

#[test]
fn late_logins_through_a_proxy_end_when_its_primary_learns_of_the_revocation() {
    let (mut cluster, [.., witness]) = Cluster::durable_server();
    set_user(&mut cluster, "ann old", "~* &* +@all");
    set_user(&mut cluster, "ann new", "");
    set_user(&mut cluster, "boss old", "+@all");
    let proxies = [("full", "+psync"), ("restricted", "-psync")].map(|(name, rule)| {
        let rules = format!("+holdfast|nodes {rule}");
        set_user(&mut cluster, &format!("{name} own"), &rules);
        start_proxy(&cluster, witness, name)
    });
    let log_in = |password: &str| {
        let pairs = proxies.iter().flat_map(|proxy| {
            [("SET k v", "OK"), ("SUBSCRIBE news", "news 1")].map(|command| {
                let mut client = proxy.client();
                check(
                    &mut client,
                    &[(&format!("AUTH ann {password}"), "OK"), command],
                );
                client
            })
        });
        Vec::from_iter(pairs)
    };
    let mut valid = log_in("old");
    let primary = cluster.primary();
    let [mut stale, mut boss] = [(); 2].map(|()| cluster.client(primary));
    stale.ok("CONFIG SET replicate-settings no");
    let mut admin = cluster.client(witness);
    admin.ok("ACL SETUSER ann <old");
    admin.run("ACL DELUSER boss");
    // The times of revocations outlast restarts.
    for node in cluster
        .nodes()
        .filter(|it| *it != primary)
        .collect::<Vec<_>>()
    {
        cluster.kill(node);
        cluster.start(node);
        cluster.wait("the quorum", |it| {
            it.client(primary).ask("WAIT 2 100") == "2"
        });
    }
    std::thread::sleep(LATE_LOGIN_DELAY);
    let late = log_in("old");
    valid.extend(log_in("new"));
    cluster.client(witness).ok("ACL SETUSER ann <old");
    check(
        &mut boss,
        &[("AUTH boss old", "OK"), ("ACL SETUSER heir", "OK")],
    );
    stale.ok("CONFIG SET replicate-settings yes");
    for mut client in late {
        assert_eq!(client.socket().read(&mut [0]).ok(), Some(0));
    }
    for mut client in valid {
        check(&mut client, &[("PING alive", "alive")]);
    }
    cluster.wait_log(primary, "User 'boss' has changed");
}

#[test]
fn revoking_a_proxys_login_closes_its_links() {
    let (mut cluster, [seed, ..]) = Cluster::durable_server();
    let kinds = [("full", "+psync"), ("restricted", "-psync")];
    let proxies = kinds.map(|(name, rule)| {
        let rules = format!("+holdfast|nodes {rule}");
        set_user(&mut cluster, &format!("{name} own"), &rules);
        (name, rules, start_proxy(&cluster, seed, name))
    });
    let mut admin = cluster.client(seed);
    let revocations = [
        "SETUSER _ off",
        "SETUSER _ resetpass >other",
        "SETUSER _ -@all",
        "DELUSER _",
    ];
    for revocation in revocations {
        for (name, _, proxy) in &proxies {
            proxy.wait_for("/metrics", "proxy_connected_nodes 3");
            proxy.wait_for("/metrics", "proxy_new_connections_ok 1");
            check(&mut proxy.client(), &[("SET a 1", "OK")]);
            admin.run(&format!("ACL {}", revocation.replace('_', name)));
        }
        for (name, rules, proxy) in &proxies {
            proxy.wait_for("/metrics", "proxy_connected_nodes 0");
            proxy.wait_for("/metrics", "proxy_new_connections_ok 0");
            admin.ok(&format!("ACL SETUSER {name} on >own {rules}"));
        }
    }
}

#[test]
fn a_proxy_sends_no_password_to_the_client_port() {
    let mut cluster = Cluster::new()
        .common("requirepass admin")
        .common("user full on >own +holdfast|nodes +psync")
        .common("user restricted on >own +holdfast|nodes");
    let nodes = cluster.plan_durable_server();
    nodes.into_iter().for_each(|node| cluster.spawn(node));
    let (listener, port) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        cluster.port(nodes[0]),
    );
    let seed = listener.local_addr().unwrap();
    let (record, recorded) = mpsc::channel();
    std::thread::spawn(move || {
        for mut proxy in listener.incoming().flatten() {
            let record = record.clone();
            std::thread::spawn(move || -> io::Result<()> {
                let mut node = TcpStream::connect(("127.0.0.1", port))?;
                let (mut from, mut to) = (node.try_clone()?, proxy.try_clone()?);
                std::thread::spawn(move || io::copy(&mut from, &mut to));
                let mut bytes = [0; 4096];
                while let Ok(len @ 1..) = proxy.read(&mut bytes) {
                    let _ = record.send(String::from_utf8_lossy(&bytes[..len]).into_owned());
                    node.write_all(&bytes[..len])?;
                }
                Ok(())
            });
        }
    });
    for user in ["full", "restricted"] {
        let proxy = Proxy::spawn(&format!("{seed} --user {user}"), "own");
        proxy.wait_for("/metrics", "proxy_connected_nodes 3");
        let sent: String = recorded.try_iter().collect();
        assert!(sent.contains("NODES") && !sent.contains("own"), "{sent}");
    }
}

#[test]
fn only_the_nodes_own_user_runs_searches_on_a_plain_cluster() {
    let mut cluster = Cluster::new()
        .common("user nodes on >secret +psync +cluster|syncslots")
        .common("user other on >secret +psync +cluster|syncslots")
        .common("primaryuser nodes")
        .common("primaryauth secret");
    let nodes = [(); 3].map(|()| cluster.add_node(&[]));
    cluster.start_all();
    cluster.add_slots(nodes[0], 0, 8191);
    cluster.add_slots(nodes[1], 8192, 16383);
    cluster.meet_all();
    cluster.wait_healthy();
    cluster.client(nodes[0]).ok("FT.CREATE i SCHEMA t TAG");
    let mut client = cluster.client(nodes[2]);
    client.ok("CONFIG SET primaryuser other");
    let error = client.error("FT.SEARCH i *");
    assert!(error.contains("'primaryuser'"), "{error}");
    client.ok("CONFIG SET primaryuser nodes");
    cluster.wait("the search", |_| words(&client.run("FT._LIST")) == "i");
}
