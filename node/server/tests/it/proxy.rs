//! Tests `holdfast proxy` in front of durable servers and clusters.

mod differential;
mod process;
mod transparency;

pub use process::Proxy;

use crate::harness::client::words;
use crate::harness::cluster::{TIME_LIMIT, free_port};
use crate::harness::{Client, Cluster};
use crate::tls::certificates::{Authority, TlsClient};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Sends inline commands, separated by `; `, in one packet.
fn send(client: &mut Client, commands: &str) {
    let lines = commands.replace("; ", "\r\n") + "\r\n";
    client
        .socket()
        .write_all(lines.as_bytes())
        .expect("an open connection");
}

#[track_caller]
pub fn next(client: &mut Client) -> String {
    words(&client.receive().expect("a message"))
}

/// Pipelines the commands, and checks that each reply contains its text. A number must be equal.
#[track_caller]
pub fn check(client: &mut Client, cases: &[(&str, &str)]) {
    let commands: Vec<&str> = cases.iter().map(|it| it.0).collect();
    send(client, &commands.join("; "));
    for (command, expected) in cases {
        let reply = next(client);
        let is_part = expected.parse::<u64>().is_err() && reply.contains(expected);
        assert!(is_part || reply == *expected, "{command}: {reply}");
    }
}

/// Checks the commands that must behave alike for a durable server and a cluster. The keys `a` and
/// `b` are in different shards.
fn check_standalone(proxy: &Proxy) {
    let mut client = proxy.client();
    let library = r##""#!lua name=lib\nredis.register_function('f', function() return 7 end)""##;
    let sha = client.ask("SCRIPT LOAD return(5)");
    check(
        &mut client,
        &[
            ("PING", "PONG"),
            ("HELLO", "mode standalone role master"),
            ("CLIENT CAPA redirect", "OK"),
            ("READONLY", "OK"),
            ("WAIT 0 0", ""),
            ("SET a x", "OK"),
            ("SET b y", "OK"),
            ("WAIT 2 0", "2"),
            ("GET a", "x"),
            ("DBSIZE", "2"),
            ("KEYS a*", "a"),
            ("INFO", "_mode:standalone"),
            ("INFO cluster", "cluster_enabled:0"),
            ("INFO keyspace", "db0:keys=2,"),
            ("INFO proxy", "proxy_ready:1"),
            ("ROLE", "master"),
            ("CONFIG GET durability", "quorum"),
            ("CONFIG SET notify-keyspace-events K$", "OK"),
            ("CONFIG SET dbfilename other.rdb", "protected"),
            ("CLIENT SETNAME me", "OK"),
            ("CLIENT LIST", "name=me"),
            (&format!("SCRIPT EXISTS {sha}"), "1"),
            (&format!("EVALSHA {sha} 1 a"), "5"),
            ("SCRIPT FLUSH", "OK"),
            (&format!("EVALSHA {sha} 1 a"), "NOSCRIPT"),
            (&format!("FUNCTION LOAD {library}"), "lib"),
            ("FCALL f 1 a", "7"),
            ("FCALL f 1 b", "7"),
            ("MULTI", "OK"),
            ("FCALL f 0", "QUEUED"),
            ("EXEC", "7"),
            ("WATCH a", "OK"),
            ("MULTI", "OK"),
            ("GET a", "QUEUED"),
            ("PUBLISH nobody m", "QUEUED"),
            ("EXEC", "x 0"),
            ("MULTI", "OK"),
            ("CONFIG GET port", "not available in a transaction"),
            ("EXEC", "EXECABORT"),
            ("CLUSTER SLOTS", "cluster support disabled"),
            ("SHUTDOWN", "not available through a proxy"),
            ("PSYNC ? -1", "not available through a proxy"),
        ],
    );
    assert!(["a", "b"].contains(&&*client.ask("RANDOMKEY")));
    assert_eq!(scan(&mut client), ["a", "b"]);
    check(&mut client, &[("FLUSHALL", "OK"), ("DBSIZE", "0")]);
    check(
        &mut client,
        &[
            ("EVAL return(5) 1 a", "5"),
            (&format!("SCRIPT EXISTS other {sha}"), "0 1"),
            ("ACL SETUSER own on >p ~* +@all", "OK"),
            ("AUTH own p", "OK"),
            ("EXISTS a", ""),
            ("EXISTS b", ""),
            ("ACL DELUSER own", "1"),
        ],
    );
    assert_eq!(client.socket().read(&mut [0]).ok(), Some(0));
}

fn scan(client: &mut Client) -> Vec<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let reply = words(&client.run(&format!("SCAN {cursor} COUNT 1")));
        let mut words = reply.split_whitespace().map(str::to_owned);
        cursor = words.next().expect("a cursor");
        keys.extend(words);
        if cursor == "0" {
            keys.sort();
            return keys;
        }
    }
}

/// Clients whose connections, and the state on them, must outlive every fault.
struct Listeners {
    subscriber: Client,
    cache: Client,
    worker: Client,
    writer: Client,
    sha: String,
}

impl Listeners {
    fn new(proxy: &Proxy) -> Listeners {
        let [mut subscriber, mut cache, mut worker, mut writer] = [(); 4].map(|()| proxy.client());
        check(
            &mut subscriber,
            &[
                ("SUBSCRIBE news", "news 1"),
                ("PSUBSCRIBE __keyspace@0__:a", "a 2"),
                ("SSUBSCRIBE a", "a 1"),
            ],
        );
        check(&mut cache, &[("HELLO 3", ""), ("CLIENT TRACKING on", "OK")]);
        send(&mut worker, "BRPOP {a}jobs 0");
        let sha = writer.ask("SCRIPT LOAD return(5)");
        Listeners {
            subscriber,
            cache,
            worker,
            writer,
            sha,
        }
    }

    fn verify(&mut self) {
        for (command, reply, message) in [
            ("PUBLISH news m", "1", "message news m"),
            ("SPUBLISH a m", "1", "smessage a m"),
            ("SET a 1", "OK", "__keyspace@0__:a set"),
        ] {
            check(&mut self.writer, &[(command, reply)]);
            let received = next(&mut self.subscriber);
            assert!(received.ends_with(message), "{received}");
        }
        check(
            &mut self.writer,
            &[
                ("PUBSUB NUMSUB news", "news 1"),
                (&format!("EVALSHA {} 1 a", self.sha), "5"),
                ("LPUSH {a}jobs j", "1"),
            ],
        );
        assert_eq!(next(&mut self.worker), "{a}jobs j");
        send(&mut self.worker, "BRPOP {a}jobs 0");
        self.read_cached("{a}cached");
        self.writer.ok("SET {a}cached 1");
        self.await_invalidation("{a}cached");
    }

    fn read_cached(&mut self, key: &str) {
        send(&mut self.cache, &format!("STRLEN {key}"));
        while next(&mut self.cache).starts_with("invalidate {a}") {}
    }

    /// Other keys may be invalidated at any time, but only by name.
    fn await_invalidation(&mut self, key: &str) {
        let mut received = String::new();
        while !received.ends_with(key) {
            received = next(&mut self.cache);
            assert!(received.starts_with("invalidate {a}"), "{received}");
        }
    }
}

/// Runs `fault` while a client pipelines increments, each of which must take effect exactly once.
fn count_during(cluster: &mut Cluster, proxy: &Proxy, fault: impl FnOnce(&mut Cluster)) {
    let shared = Arc::new((AtomicBool::new(false), AtomicU64::new(0)));
    let (mut client, own) = (proxy.client(), shared.clone());
    let counter = std::thread::spawn(move || {
        check(&mut client, &[("SET {a}n 0", "OK"), ("SET {b}n 0", "OK")]);
        while !own.0.load(Ordering::Relaxed) {
            let n = (own.1.fetch_add(1, Ordering::Relaxed) + 1).to_string();
            check(
                &mut client,
                &[("INCR {a}n", &n), ("INCR {b}n", &n), ("GET {a}n", &n)],
            );
        }
    });
    let count = || shared.1.load(Ordering::Relaxed);
    let advance = |cluster: &mut Cluster| {
        let goal = count() + 10;
        cluster.wait("the counter", |_| count() > goal || counter.is_finished());
    };
    advance(cluster);
    fault(cluster);
    advance(cluster);
    shared.0.store(true, Ordering::Relaxed);
    counter.join().expect("no gap and no error");
}

fn new_cluster() -> Cluster {
    Cluster::new().common("enable-protected-configs local")
}

#[test]
fn clients_outlive_killed_and_frozen_primaries() {
    let mut cluster = new_cluster();
    let [.., witness] = cluster.add_durable_server();
    let first = cluster.primary();
    let proxy = Proxy::start(&cluster, first, "");
    check_standalone(&proxy);
    proxy.wait_for("/metrics", "connected_nodes 3");
    let mut listeners = Listeners::new(&proxy);
    listeners.verify();
    cluster.wait("the witness to know the subscriber", |cluster| {
        cluster.client(witness).ask("PUBLISH news direct") == "1"
    });
    assert_eq!(next(&mut listeners.subscriber), "message news direct");

    listeners.read_cached("{a}unchanged");
    count_during(&mut cluster, &proxy, |cluster| cluster.kill(first));
    listeners.await_invalidation("{a}unchanged");
    listeners.verify();

    // The proxy's only seed returns at another address.
    cluster.configure(first, "bind 127.0.0.1 127.0.0.2");
    cluster.configure(first, "cluster-announce-ip 127.0.0.2");
    cluster.start(first);
    cluster.wait_complete(3);
    let second = cluster.primary();
    count_during(&mut cluster, &proxy, |cluster| cluster.pause(second, true));
    listeners.verify();
    check(&mut proxy.client(), &[("SUBSCRIBE more", "more 1")]);
    assert!(second == first || proxy.log().contains("primary 127.0.0.2"));
}

#[test]
fn clients_follow_a_switchover_and_its_reversal() {
    let [(mut east, first), (west, second)] = [(); 2].map(|()| {
        let mut site = new_cluster().common("notify-keyspace-events K$");
        site.add_durable_server();
        let node = site.primary();
        (site, node)
    });
    let [from, to] = [east.port(first), west.port(second)].map(|it| format!("127.0.0.1:{it}"));
    let standby = |line: String| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
        command.arg("standby").args(line.split(' ')).arg("--yes");
        let (is_done, output) = crate::tools::run(&mut command, TIME_LIMIT * 2);
        assert!(is_done, "{output}");
    };
    west.client(second).ok("SCRIPT FLUSH");
    standby(format!("create --from {from} --to {to}"));
    // The order of the sites does not matter, and one site supplies the addresses of the other.
    let down = format!("--standby 127.0.0.1:{}", free_port());
    let proxy = Proxy::start(&west, second, &down);
    let reverse = Proxy::spawn(&format!("127.0.0.1:{} --standby {from}", free_port()), "");
    reverse.wait_for("/metrics", "proxy_standby_ok 1");
    drop(reverse);
    let (mut listeners, mut watcher) = (Listeners::new(&proxy), proxy.client());
    let script = "930269f31393d0be681588b6ab08dccee7d6bb67";
    check(&mut watcher, &[("SCRIPT LOAD return(1)", script)]);
    for site in [to, from] {
        proxy.wait_for("/metrics", "proxy_standby_ok 1");
        watcher.ok("WATCH w");
        count_during(&mut east, &proxy, |_| {
            standby(format!("switchover --to {site}"))
        });
        listeners.verify();
        check(
            &mut watcher,
            &[
                ("MULTI", "OK"),
                ("SET w 1", "QUEUED"),
                ("EXEC", ""),
                ("EXISTS w", "0"),
                (&format!("EVALSHA {script} 0"), "1"),
            ],
        );
    }
}

#[test]
fn a_cluster_appears_as_one_server() {
    let mut cluster = new_cluster();
    let (_, witness) = cluster.add_durable_shards(2);
    let proxy = Proxy::start(&cluster, witness, "");
    check_standalone(&proxy);
    let mut client = proxy.client();
    check(
        &mut client,
        &[
            ("MGET a b", "CROSSSLOT"),
            ("MEMORY STATS", "Connect to a node"),
            (
                r#"EVAL "return redis.call('KEYS', '*')" 0"#,
                "only one shard",
            ),
            (
                r#"EVAL "return redis.call('DBSIZE')" 1 a"#,
                "only one shard",
            ),
            (
                r#"EVAL "return #redis.call('KEYS', '{b}*')" 1 a"#,
                "only one shard",
            ),
            (r#"EVAL "return #redis.call('KEYS', '{a}*')" 1 a"#, "0"),
        ],
    );
    let splitting = Proxy::start(&cluster, witness, "--split-commands");
    check(
        &mut splitting.client(),
        &[
            ("MSET a x b y c z", "OK"),
            ("MGET a b c", "x y z"),
            ("EXISTS a b d", "2"),
            ("DEL a b c", "3"),
        ],
    );

    let mut listeners = Listeners::new(&proxy);
    listeners.verify();
    count_during(&mut cluster, &proxy, |cluster| {
        let primary = cluster.primary_of(15495);
        cluster.kill(primary);
    });
    listeners.verify();
    count_during(&mut cluster, &proxy, |cluster| {
        let (from, to) = (cluster.primary_of(15495), cluster.primary_of(0));
        let command = format!(
            "CLUSTER MIGRATESLOTS SLOTSRANGE 15495 15495 NODE {}",
            cluster.id(to)
        );
        cluster.client(from).ok(&command);
        cluster.wait("the slot to move", |it| it.primary_of(15495) == to);
    });
    listeners.verify();
    // The slot of `d` lies between two ranges of the first shard.
    client.ok("SET d 1");
    assert_eq!(scan(&mut client), ["a", "d", "{a}cached", "{a}n", "{b}n"]);

    // One shard keeps serving while the other is down.
    let last = cluster.primary_of(16383);
    cluster.kill(last);
    proxy.wait_for("/metrics", "all_slots_served 0");
    check(
        &mut proxy.client(),
        &[("INFO", "role:master"), ("GET a", "1")],
    );
}

#[track_caller]
fn assert_fails(args: &str, password: &str, code: i32, text: &str) {
    let mut proxy = Proxy::spawn(args, password);
    assert_eq!(proxy.exit_code(), Some(code));
    assert!(proxy.log().contains(text), "no '{text}'");
}

#[test]
fn clients_log_in_as_the_users_of_a_server_that_starts_later() {
    let mut cluster = Cluster::new()
        .common("requirepass admin")
        .common("user proxy on >own +holdfast|nodes +psync")
        .common("user ann on >old ~ann* &ann +@all -@dangerous");
    let nodes = cluster.plan_durable_server();
    let seed = format!("localhost:{}", cluster.port(nodes[0]));
    let file = cluster.dir().join("password");
    std::fs::write(&file, "own\n").expect("a file");
    let login = format!("--user proxy --password-file {}", file.display());
    let proxy = Proxy::spawn(&format!("{seed} {login} --failover-timeout 600"), "");
    let impatient = Proxy::spawn(&format!("{seed} --failover-timeout 1"), "admin");
    for proxy in [&proxy, &impatient] {
        proxy.wait_for("/readyz", "503 Service Unavailable");
    }
    check(
        &mut impatient.client(),
        &[("PING", "LOADING The proxy reaches no primary")],
    );
    let mut ann = proxy.client();
    send(&mut ann, "GET ann");
    nodes.into_iter().for_each(|node| cluster.spawn(node));
    assert!(next(&mut ann).contains("NOAUTH"));
    cluster.wait_joined(&nodes);
    impatient.wait_for("/readyz", "200 OK");
    check(
        &mut ann,
        &[
            ("AUTH ann wrong", "WRONGPASS"),
            ("AUTH ann old", "OK"),
            ("SET ann 1", "OK"),
            ("GET other", "NOPERM"),
            ("EVAL \"return redis.call('get', 'other')\" 0", "ACL"),
            ("SUBSCRIBE other", "NOPERM"),
            ("CONFIG GET requirepass", "NOPERM"),
        ],
    );
    assert_fails(&seed, "", 1, "needs a password");
    assert_fails(&seed, "wrong", 1, "rejected the user name or password");
    assert_fails(&format!("{seed} --user ann"), "old", 1, "+holdfast|nodes");

    check(
        &mut proxy.client(),
        &[
            ("AUTH admin", "OK"),
            ("ACL SETUSER ann resetpass >new", "OK"),
            ("AUTH ann old", "WRONGPASS"),
            ("HELLO 2 AUTH ann new", "standalone"),
            ("AUTH admin", "OK"),
        ],
    );
    let mut subscriber = proxy.client();
    check(
        &mut subscriber,
        &[("AUTH ann new", "OK"), ("SUBSCRIBE ann", "ann 1")],
    );
    check(
        &mut proxy.client(),
        &[("AUTH admin", "OK"), ("ACL DELUSER ann", "1")],
    );
    assert_eq!(subscriber.socket().read(&mut [0]).ok(), Some(0));

    nodes.into_iter().for_each(|node| cluster.kill(node));
    impatient.wait_for("/readyz", "The proxy reaches no primary");
    impatient.wait_for("/livez", "200 OK");
    check(&mut impatient.client(), &[("AUTH admin", "LOADING")]);
}

#[test]
fn a_password_that_is_set_during_an_outage_is_not_bypassed() {
    let (mut cluster, nodes) = Cluster::durable_server();
    let mut admin = cluster.client(nodes[0]);
    cluster.wait("the user", |_| {
        admin.run("ACL SETUSER proxy on >own +@all").is_ok()
    });
    for node in nodes {
        cluster.wait("the user", |it| {
            it.client(node).run("AUTH proxy own").is_ok()
        });
    }
    let seed = format!("127.0.0.1:{}", cluster.port(nodes[0]));
    let proxy = Proxy::spawn(
        &format!("{seed} --user proxy --failover-timeout 600"),
        "own",
    );
    proxy.wait_for("/readyz", "200 OK");
    nodes.into_iter().for_each(|node| cluster.kill(node));
    proxy.wait_for("/metrics", "connected_nodes 0");
    let mut client = proxy.client();
    check(&mut client, &[("ECHO accepted", "accepted")]);
    for node in nodes {
        cluster.configure(node, "requirepass admin");
        cluster.spawn(node);
    }
    assert_eq!(client.socket().read(&mut [0]).ok(), Some(0));
    check(&mut proxy.client(), &[("GET a", "NOAUTH")]);
}

#[test]
fn unsuitable_servers_and_options_are_reported() {
    for (reply, text) in [
        ("-ERR unknown command 'HOLDFAST'", "not a Holdfast server"),
        ("-ERR unknown subcommand 'NODES'", "too old"),
        ("HTTP/1.1 400 Bad Request", "not the client port"),
    ] {
        let listener = TcpListener::bind(("127.0.0.1", free_port())).expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let _ = write!(socket, "{reply}\r\n");
                let _ = socket.read_to_end(&mut Vec::new());
            }
        });
        assert_fails(&address, "", 1, text);
    }
    let mut cluster = Cluster::new();
    let plain = cluster.add_node(&["cluster-enabled no"]);
    cluster.start(plain);
    let seed = format!("127.0.0.1:{}", cluster.port(plain));
    assert_fails(&seed, "", 1, "needs 'durability quorum'");
    assert_fails(&seed, "secret", 1, "has no password");
    assert_fails(&format!("redis://:secret@{seed}"), "", 1, "has no password");
    assert_fails(&format!("rediss://{seed}"), "", 2, "--cacert");
    assert_fails(&format!("{seed} --port 0"), "", 1, "--unixsocket");
    assert_fails(&format!("{seed} --tls"), "", 2, "--cacert");
    assert_fails(&format!("{seed} --user ann"), "", 2, "--password-file");
}

#[test]
fn a_client_can_send_a_large_pipeline_before_it_reads() {
    const COMMANDS: usize = 3000;
    let (cluster, [seed, _, witness]) = Cluster::durable_server();
    let proxy = Proxy::spawn(&format!("127.0.0.1:{}", cluster.port(seed)), "");
    proxy.wait_for("/readyz", "200 OK");
    // Requests and replies both exceed all socket buffers.
    let word = "x".repeat(16_000);
    for mut client in [proxy.client(), cluster.client(witness)] {
        client.ok(&format!("SET {word} {word}"));
        let limit = Some(crate::harness::cluster::TIME_LIMIT);
        client.socket().set_write_timeout(limit).expect("a socket");
        for _ in 0..COMMANDS {
            client
                .send(&[b"GET", word.as_bytes()])
                .expect("no deadlock");
        }
        for _ in 0..COMMANDS {
            assert!(client.receive().expect("a reply").as_bytes() == Some(word.as_bytes()));
        }
    }
}

#[test]
fn a_proxy_whose_login_is_rejected_after_a_failover_is_not_ready() {
    let (mut cluster, [.., witness]) = Cluster::durable_server();
    let set_password = |cluster: &Cluster, nodes: &[_], word: &str| {
        let rules = format!("ACL SETUSER px on resetpass >{word} +holdfast|nodes +psync");
        nodes
            .iter()
            .for_each(|node| cluster.client(*node).ok(&rules));
    };
    let (primary, mut nodes) = (cluster.primary(), Vec::from_iter(cluster.nodes()));
    set_password(&cluster, &nodes, "old");
    let seed = format!("127.0.0.1:{}", cluster.port(witness));
    let proxy = Proxy::spawn(&format!("{seed} --user px --failover-timeout 2"), "old");
    proxy.wait_for("/metrics", "proxy_connected_nodes 3");
    set_password(&cluster, &nodes, "new");
    cluster.kill(primary);
    nodes.retain(|node| *node != primary);
    cluster.wait("a new primary", |it| {
        it.client(witness).run("SET a 1").is_ok()
    });
    assert!(proxy.client().error("GET a").contains("LOADING"));
    proxy.wait_for("/metrics", "proxy_all_slots_served 0");
    proxy.wait_for("/readyz", "503");
    set_password(&cluster, &nodes, "old");
    proxy.wait_for("/readyz", "200 OK");
    assert_eq!(proxy.client().ask("GET a"), "1");
}

#[test]
fn a_stopping_proxy_delivers_replies_to_a_client_that_still_sends() {
    let (cluster, [seed, ..]) = Cluster::durable_server();
    let mut proxy = Proxy::spawn(&format!("127.0.0.1:{}", cluster.port(seed)), "");
    proxy.wait_for("/readyz", "200 OK");
    let (mut slow, mut idle) = (proxy.client(), proxy.client());
    // More than the client's receive buffer, and less than the proxy's send buffer.
    assert_eq!(idle.ask("SETRANGE large 499999 x"), "500000");
    send(&mut slow, "GETDEL large");
    slow.socket()
        .peek(&mut [0])
        .expect("the start of the reply");
    proxy.terminate();
    assert!(idle.receive().is_err());
    assert!(Client::connect(proxy.port).is_err());
    std::thread::sleep(std::time::Duration::from_millis(300));
    send(&mut slow, "PING");
    let reply = slow.receive().expect("the whole reply");
    assert_eq!(reply.as_bytes().map(<[u8]>::len), Some(500_000));
    assert_eq!(proxy.exit_code(), Some(0));
}

#[test]
fn tls_and_unix_clients_are_served_until_a_graceful_stop() {
    let authority = Authority::new();
    let cluster = Cluster::new()
        .common("tls-port {tls-port}")
        .common("tls-cluster yes");
    let mut cluster = (authority.directives().iter()).fold(cluster, |it, line| it.common(line));
    let [seed, ..] = cluster.add_durable_server();
    assert_fails(&format!("127.0.0.1:{}", cluster.port(seed)), "", 1, "--tls");
    let (tls_port, socket) = (free_port(), cluster.dir().join("proxy.sock"));
    let args = format!(
        "127.0.0.1:{} --tls --cacert {dir}ca.crt --cert {dir}client.crt --key {dir}client.key \
         --tls-port {tls_port} --tls-cert-file {dir}node.crt --tls-key-file {dir}node.key \
         --unixsocket {}",
        cluster.tls_port(seed),
        socket.display(),
        dir = authority.path("").display(),
    );
    let mut proxy = Proxy::spawn(&args, "");
    proxy.wait_for("/readyz", "200 OK");
    let config = Arc::new(authority.client(false, &rustls::version::TLS13));
    let mut secure = TlsClient::connect(tls_port, &config).expect("a TLS connection");
    assert!(secure.ask("SET n 41").expect("a reply").contains("OK"));

    for (path, error) in [
        (&socket, "in use"),
        (&authority.path("ca.crt"), "not a socket"),
    ] {
        let (port, path) = (cluster.port(seed), path.display());
        assert_fails(
            &format!("127.0.0.1:{port} --unixsocket {path}"),
            "",
            1,
            error,
        );
    }
    let mut local = UnixStream::connect(&socket).expect("a connection");
    // More blocking commands than the shutdown has timer ticks.
    let pipeline = "BRPOP jobs 0\r\n".repeat(100) + "INCR n\r\n";
    local
        .write_all(pipeline.as_bytes())
        .expect("an open connection");
    proxy.wait_for("/metrics", "waiting_clients 1");
    proxy.terminate();
    assert_eq!(
        std::io::read_to_string(local).expect("replies"),
        "*-1\r\n".repeat(100) + ":42\r\n"
    );
    assert_eq!((proxy.exit_code(), socket.exists()), (Some(0), false));
}

#[test]
fn idle_clients_need_little_memory() {
    let (cluster, [seed, ..]) = Cluster::durable_server();
    let proxy = Proxy::start(&cluster, seed, "");
    let mut observer = proxy.client();
    let mut used = || -> usize {
        let bytes = observer.info("proxy", "proxy_used_memory");
        bytes.and_then(|it| it.parse().ok()).expect("a number")
    };
    let before = used();
    let mut clients: Vec<Client> = (0..100).map(|_| proxy.client()).collect();
    (clients.iter_mut()).for_each(|it| check(it, &[("STRLEN a", "0")]));
    let per_client = used().saturating_sub(before) / clients.len();
    assert!(per_client < 6000, "{per_client} bytes");
}
