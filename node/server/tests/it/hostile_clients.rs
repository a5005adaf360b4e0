//! Tests clients that send slowly, never read, or disappear silently. They must stay within their
//! memory limits and not affect other clients.

use crate::harness::client::Reply;
use crate::harness::client::words;
use crate::harness::wait_until;
use crate::harness::{Client, Cluster, NodeRef};
use std::collections::BTreeMap;
use std::io::Write;
use std::net::Shutdown;
use std::time::Duration;

fn one_node(config: &[&str]) -> (Cluster, NodeRef) {
    let mut cluster = Cluster::new();
    let mut lines = vec!["cluster-enabled no"];
    lines.extend(config);
    let node = cluster.add_node(&lines);
    cluster.start(node);
    (cluster, node)
}

fn number(client: &mut Client, section: &str, field: &str) -> i64 {
    let text = client.info(section, field).expect("a field of INFO");
    text.parse().expect("a number")
}

const MIB: i64 = 1 << 20;

/// Asserts that hostile clients do not stall the node: it neither waits for them, which would take
/// forever, nor spends its CPU time on them.
fn assert_responsive(cluster: &Cluster, node: NodeRef, client: &mut Client) {
    for _ in 0..50 {
        let before = cluster.cpu_time(node);
        assert_eq!(client.ask("PING"), "PONG");
        assert!(cluster.cpu_time(node) - before < NOTICEABLE);
    }
}

/// A thousand times the CPU time of a normal reply.
const NOTICEABLE: Duration = Duration::from_millis(700);

#[test]
fn announced_arguments_take_no_memory_before_they_come() {
    let (cluster, node) = one_node(&[]);
    let mut neighbour = cluster.client(node);
    let before = number(&mut neighbour, "memory", "used_memory");
    let resident = number(&mut neighbour, "memory", "used_memory_rss");
    let mut slow: Vec<Client> = (0..100).map(|_| cluster.client(node)).collect();
    for client in &mut slow {
        let head = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$500000000\r\n";
        client.socket().write_all(head).expect("the head");
    }
    // Send one byte at a time.
    for _ in 0..5 {
        for client in &mut slow {
            client.socket().write_all(b"x").expect("a byte");
        }
        assert_responsive(&cluster, node, &mut neighbour);
    }
    // The server reserves only part of each announced argument size, and does not touch those
    // pages.
    let during = number(&mut neighbour, "memory", "used_memory");
    assert!(during - before < 100 * 2 * MIB, "{before} {during}");
    let touched = number(&mut neighbour, "memory", "used_memory_rss");
    assert!(touched - resident < 16 * MIB, "{resident} {touched}");
    // Even that reservation is released once the client is idle.
    wait_until("room given back", || {
        number(&mut neighbour, "memory", "used_memory") - before < 4 * MIB
    });
}

/// Each process must hash set members differently, as seen in the iteration order of a large set. A
/// client that knew the hash function could choose colliding members and make inserts quadratic.
#[test]
fn member_hashes_differ_between_processes() {
    let members = (0..50_000).map(|n| format!("m{n}").into_bytes());
    let members: Vec<Vec<u8>> = members.collect();
    let order = || {
        let (cluster, node) = one_node(&[]);
        let mut client = cluster.client(node);
        let mut argv = vec![&b"SADD"[..], b"s"];
        argv.extend(members.iter().map(|member| &member[..]));
        let added = client.try_call(&argv).expect("a reply");
        assert_eq!(added, Reply::Int(members.len() as i64));
        client.try_call(&[b"SMEMBERS", b"s"]).expect("a reply")
    };
    assert_ne!(order(), order());
}

#[test]
fn non_reading_client_is_closed_at_its_limit() {
    let (cluster, node) = one_node(&["client-output-buffer-limit normal 4mb 0 0"]);
    let mut neighbour = cluster.client(node);
    neighbour.ok(&format!("SET k {}", "v".repeat(MIB as usize)));
    let before = number(&mut neighbour, "memory", "used_memory");
    let mut deaf: Vec<Client> = (0..20).map(|_| cluster.client(node)).collect();
    for _ in 0..20 {
        for client in &mut deaf {
            // The connection may already be closed.
            let _ = client.socket().write_all(b"GET k\r\n");
        }
        let now = number(&mut neighbour, "memory", "used_memory");
        // A buffer doubles its capacity when it grows, and may exceed the limit by one reply.
        assert!(now - before < 20 * 10 * MIB, "{before} {now}");
    }
    assert_responsive(&cluster, node, &mut neighbour);
    let closed = || {
        number(
            &mut cluster.client(node),
            "stats",
            "client_output_buffer_limit_disconnections",
        )
    };
    wait_until("all are closed", || closed() == 20);
    wait_until("their memory is given back", || {
        number(&mut neighbour, "memory", "used_memory") - before < 8 * MIB
    });
}

#[test]
fn subscribers_that_do_not_read_are_closed_at_their_limit() {
    let (cluster, node) = one_node(&["client-output-buffer-limit pubsub 1mb 0 0"]);
    let mut neighbour = cluster.client(node);
    let before = number(&mut neighbour, "memory", "used_memory");
    let mut deaf: Vec<Client> = (0..20).map(|_| cluster.client(node)).collect();
    for client in &mut deaf {
        client
            .socket()
            .write_all(b"SUBSCRIBE c\r\n")
            .expect("a command");
    }
    wait_until("all have subscribed", || {
        number(&mut neighbour, "clients", "pubsub_clients") == 20
    });
    let message = "m".repeat(100_000);
    wait_until("all are closed", || {
        let before = cluster.cpu_time(node);
        let receivers = neighbour.ask(&format!("PUBLISH c {message}"));
        assert!(cluster.cpu_time(node) - before < NOTICEABLE);
        receivers == "0"
    });
    wait_until("their memory is given back", || {
        number(&mut neighbour, "memory", "used_memory") - before < 8 * MIB
    });
}

#[test]
fn all_clients_together_stay_below_their_limit() {
    let (cluster, node) = one_node(&["maxmemory-clients 20mb"]);
    let mut neighbour = cluster.client(node);
    neighbour.ok("CLIENT NO-EVICT ON");
    let before = number(&mut neighbour, "memory", "used_memory");
    // Half of the clients send an endless command, and the others never read their large replies.
    neighbour.ok(&format!("SET k {}", "v".repeat(MIB as usize)));
    let mut hostile: Vec<Client> = (0..20).map(|_| cluster.client(node)).collect();
    let part = vec![b'x'; 256 * 1024];
    for round in 0..20 {
        for (n, client) in hostile.iter_mut().enumerate() {
            let bytes: &[u8] = match (n % 2, round) {
                (0, 0) => b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000000\r\n",
                (0, _) => &part,
                _ => b"GET k\r\n",
            };
            let _ = client.socket().write_all(bytes);
        }
        let now = number(&mut neighbour, "memory", "used_memory");
        assert!(now - before < 40 * MIB, "{before} {now}");
    }
    wait_until("a client to be evicted", || {
        number(&mut neighbour, "stats", "evicted_clients") > 0
    });
    assert_responsive(&cluster, node, &mut neighbour);
}

/// The memory used by invalidation messages must not trigger further evictions, or all keys would
/// be evicted.
#[test]
fn invalidation_messages_do_not_cascade_evictions() {
    const KEYS: i64 = 1000;
    let (cluster, node) = one_node(&["maxmemory-policy allkeys-lru"]);
    let mut client = cluster.client(node);
    let mut tracking: Vec<Client> = (0..5).map(|_| cluster.client(node)).collect();
    for client in &mut tracking {
        client.run("HELLO 3");
        client.ok("CLIENT TRACKING on");
    }
    for n in 0..KEYS {
        let key = format!("{n}{}", "k".repeat(1000));
        client.ok(&format!("SET {key} v"));
        for client in &mut tracking {
            assert_eq!(client.ask(&format!("GET {key}")), "v");
        }
    }
    let used = number(&mut client, "memory", "used_memory");
    let data = used - number(&mut client, "memory", "mem_not_counted_for_evict");
    client.ok(&format!("CONFIG SET maxmemory {}", data - 300_000));
    wait_until("eviction to end", || {
        number(&mut client, "stats", "evicted_keys") > 0
            && number(&mut client, "stats", "current_eviction_exceeded_time") == 0
    });
    let left: i64 = client.ask("DBSIZE").parse().expect("a number");
    assert!((KEYS / 2..KEYS).contains(&left), "{left} keys");
}

#[test]
fn half_closed_and_idle_clients_are_dropped() {
    let (cluster, node) = one_node(&[]);
    let mut neighbour = cluster.client(node);
    neighbour.ok(&format!("SET k {}", "v".repeat(MIB as usize)));

    // These clients half-close their connections and never read their replies.
    let mut half: Vec<Client> = (0..20).map(|_| cluster.client(node)).collect();
    for client in &mut half {
        client
            .socket()
            .write_all(b"GET k\r\nGET k\r\nGET k\r\n")
            .expect("commands");
        client
            .socket()
            .shutdown(Shutdown::Write)
            .expect("to hang up");
    }

    // These clients send nothing, or only the start of a command.
    let mut silent: Vec<Client> = (0..20).map(|_| cluster.client(node)).collect();
    for client in silent.iter_mut().skip(10) {
        client
            .socket()
            .write_all(b"*3\r\n$3\r\nSE")
            .expect("a beginning");
    }
    wait_until("all to connect", || {
        number(&mut neighbour, "clients", "connected_clients") > 20
    });
    neighbour.ok("CONFIG SET timeout 1");
    wait_until("all to be dropped", || {
        let count = cluster.client(node).info("clients", "connected_clients");
        count.as_deref() == Some("1")
    });
}

/// Checks that a client that closes its sending side gets all replies, as when a shell pipes
/// commands through `nc`.
#[test]
fn a_client_that_closes_its_sending_side_gets_all_replies() {
    const COUNT: usize = 100_000;
    for threads in ["io-threads 1", "io-threads 3"] {
        let (cluster, node) = one_node(&["durability quorum", threads]);
        let mut neighbour = cluster.client(node);
        wait_until("the node to take writes", || {
            neighbour.run("SET n 0").is_ok()
        });
        let mut client = cluster.client(node);
        let mut stream = client.socket().try_clone().expect("a second handle");
        let writer = std::thread::spawn(move || {
            stream
                .write_all(&b"INCR n\r\n".repeat(COUNT))
                .expect("sent");
            // An incomplete trailing command is ignored.
            stream.write_all(b"INCR").expect("sent");
            stream.shutdown(Shutdown::Write).expect("shut down");
        });
        for n in 1..=COUNT {
            assert_eq!(client.receive().expect("a reply"), Reply::Int(n as i64));
        }
        assert!(
            client.receive().is_err(),
            "the server closes the connection"
        );
        writer.join().expect("the writer ends");
        // A blocked client that has half-closed counts as disconnected and is not served an
        // element.
        let mut gone = cluster.client(node);
        gone.socket()
            .write_all(b"SET n 1\r\nBLPOP list 0\r\n")
            .expect("sent");
        gone.socket().shutdown(Shutdown::Write).expect("shut down");
        assert!(gone.receive().expect("a reply").is_ok());
        assert!(gone.receive().is_err(), "the server closes the connection");
        assert_eq!(neighbour.run("RPUSH list a"), Reply::Int(1));
        assert_eq!(neighbour.run("LLEN list"), Reply::Int(1));
    }
}

/// End of input within a large argument must not discard the replies to earlier commands.
#[test]
fn replies_are_sent_after_input_ends_within_a_large_argument() {
    // Larger than the socket buffers, so that most of the reply is still unsent at end of input.
    const BYTES: usize = 32 << 20;
    for threads in ["io-threads 1", "io-threads 3"] {
        let (cluster, node) = one_node(&[threads]);
        let mut client = cluster.client(node);
        client.run(&format!("SETRANGE big {} x", BYTES - 1));
        let start = b"GET big\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000000\r\n";
        let socket = client.socket();
        socket
            .write_all(&[&start[..], &[b'x'; 40_000]].concat())
            .expect("sent");
        socket.shutdown(Shutdown::Write).expect("shut down");
        let reply = client.receive().expect("the whole reply");
        assert_eq!(reply.as_bytes().map(<[u8]>::len), Some(BYTES));
        assert!(
            client.receive().is_err(),
            "the server closes the connection"
        );
        assert_eq!(cluster.client(node).ask("EXISTS k"), "0");
    }
}

/// Calls `hold`, and then lets 256 clients send a slow command while the node is suspended. Asserts
/// that the node spreads them over several turns (event loop iterations).
fn assert_several_turns(config: &[&str], hold: impl FnOnce(&mut Client)) {
    let (cluster, node) = one_node(config);
    let mut clients: Vec<_> = (0..256).map(|_| cluster.client(node)).collect();
    for client in &mut clients {
        assert_eq!(client.ask("PING"), "PONG");
    }
    hold(&mut cluster.client(node));
    cluster.pause(node, true);
    for client in &mut clients {
        let commands = b"DEBUG SLEEP 0.01\r\nINFO stats\r\n";
        client.socket().write_all(commands).expect("sent");
    }
    cluster.pause(node, false);
    let mut turns = BTreeMap::<String, usize>::new();
    for client in &mut clients {
        assert!(client.receive().expect("an answer").is_ok());
        let stats = words(&client.receive().expect("an answer"));
        let turn = stats.lines().find(|it| it.starts_with("eventloop_cycles:"));
        *turns
            .entry(turn.expect("the field").to_owned())
            .or_default() += 1;
    }
    assert!(turns.values().all(|clients| *clients < 200), "{turns:?}");
}

/// Running all slow commands in one turn would stall the node and cost a primary its leadership.
#[test]
fn many_clients_with_slow_commands_are_served_in_several_turns() {
    for threads in ["io-threads 1", "io-threads 3"] {
        assert_several_turns(&[threads], |_| {});
    }
}

#[test]
fn resumed_slow_commands_run_over_several_turns() {
    assert_several_turns(&[], |client| client.ok("CLIENT PAUSE 1000"));
}
