//! Tests connections served by I/O threads: reply order, large values, blocked clients, and changes
//! to the thread count.

use crate::harness::client::Reply;
use crate::harness::client::{encode, text};
use crate::harness::cluster::TIME_LIMIT;
use crate::harness::wait_until;
use crate::harness::*;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

fn node_with(threads: u32, more: &[&str]) -> (Cluster, NodeRef) {
    let mut cluster = Cluster::new();
    let directive = format!("io-threads {threads}");
    let mut config = vec!["cluster-enabled no", "save \"\"", &directive];
    config.extend(more);
    let node = cluster.add_node(&config);
    cluster.start(node);
    (cluster, node)
}

/// Returns a small deterministic random number generator.
fn numbers(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |below| {
        state = state
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (state >> 33) % below
    }
}

/// Sends pipelines of varying size, split at arbitrary points, and verifies every reply.
fn talk(port: u16, who: u64, rounds: &AtomicU64, stop: &AtomicBool) {
    let mut below = numbers(who + 1);
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    stream
        .set_read_timeout(Some(TIME_LIMIT))
        .expect("a socket takes it");
    let mut count = 0u64;
    while !stop.load(Ordering::Relaxed) {
        let (mut request, mut expected) = (Vec::new(), Vec::new());
        for _ in 0..=below(40) {
            match below(6) {
                0 => {
                    count += 1;
                    encode(
                        &mut request,
                        &[b"INCR".as_slice(), format!("count:{who}").as_bytes()],
                    );
                    expected.extend(format!(":{count}\r\n").bytes());
                }
                1 => {
                    let len = [1, 100, 20_000, 300_000, 4_000_000][below(5) as usize];
                    let value = vec![b'a' + (count % 26) as u8; len];
                    let key = format!("value:{who}");
                    encode(&mut request, &[b"SET".as_slice(), key.as_bytes(), &value]);
                    encode(&mut request, &[b"GET".as_slice(), key.as_bytes()]);
                    expected.extend(format!("+OK\r\n${len}\r\n").bytes());
                    expected.extend(&value);
                    expected.extend(b"\r\n");
                }
                2 => {
                    // An inline command, as sent by telnet.
                    request.extend(b"PING\r\n");
                    expected.extend(b"+PONG\r\n");
                }
                3 => {
                    encode(&mut request, &[b"NOSUCH"]);
                    expected
                        .extend(b"-ERR unknown command 'NOSUCH', with args beginning with: \r\n");
                }
                4 => {
                    // Commands pipelined after a blocking command run only after it finishes.
                    let key = format!("list:{who}");
                    encode(
                        &mut request,
                        &[b"BLPOP".as_slice(), key.as_bytes(), b"0.002"],
                    );
                    expected.extend(b"*-1\r\n");
                }
                _ => {
                    encode(&mut request, &[b"MULTI"]);
                    encode(&mut request, &[b"ECHO".as_slice(), b"x"]);
                    encode(&mut request, &[b"EXEC"]);
                    expected.extend(b"+OK\r\n+QUEUED\r\n*1\r\n$1\r\nx\r\n");
                }
            }
        }
        let mut reading = stream.try_clone().expect("a second handle");
        let reader = std::thread::spawn(move || {
            let mut got = vec![0; expected.len()];
            reading.read_exact(&mut got).expect("all replies");
            if got != expected {
                let at = got.iter().zip(&expected).position(|(a, b)| a != b);
                panic!("client {who}: another reply at {at:?}");
            }
        });
        let mut rest = &request[..];
        while !rest.is_empty() {
            let n = (1 + below(50_000) as usize).min(rest.len());
            stream.write_all(&rest[..n]).expect("it is taken");
            rest = &rest[n..];
        }
        reader.join().expect("the replies are right");
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn replies_stay_in_order_while_threads_come_and_go() {
    let (cluster, node) = node_with(3, &[]);
    let port = cluster.port(node);
    let stop = AtomicBool::new(false);
    let rounds = [(); 8].map(|()| AtomicU64::new(0));
    std::thread::scope(|scope| {
        let start = |(who, rounds)| {
            let stop = &stop;
            scope.spawn(move || talk(port, who, rounds, stop))
        };
        let clients: Vec<_> = (0..).zip(&rounds).map(start).collect();
        let mut admin = cluster.client(node);
        for (change, threads) in [1, 2, 5, 1, 3, 2].iter().cycle().enumerate() {
            let is_enough = change > 40 && rounds.iter().all(|it| it.load(Ordering::Relaxed) > 8);
            if is_enough || clients.iter().any(|it| it.is_finished()) {
                break;
            }
            admin.ok(&format!("CONFIG SET io-threads {threads}"));
            std::thread::sleep(Duration::from_millis(20));
        }
        stop.store(true, Ordering::Relaxed);
    });
    let mut admin = cluster.client(node);
    assert!(admin.info("stats", "io_threaded_reads_processed") > Some("0".into()));
    // The other clients have only just closed their sockets.
    wait_until("the clients to be gone", || {
        admin.info("clients", "connected_clients") == Some("1".into())
    });
}

/// Large arguments must arrive with I/O threads enabled. Each needs several reads, and no thread
/// may go to sleep while data is pending.
#[test]
fn large_arguments_arrive() {
    let (cluster, node) = node_with(2, &[]);
    let mut client = cluster.client(node);
    let value = vec![b'v'; 8_000_000];
    for i in 0..15 {
        let reply = client.try_call(&[b"SET", b"key", &value]);
        assert_eq!(text(&reply.expect("an answer")), Some("OK".into()), "{i}");
    }
    let reply = client.try_call(&[b"GET", b"key"]).expect("an answer");
    assert_eq!(text(&reply).map(|t| t.len()), Some(value.len()));
}

/// Commit notifications come from the control thread, and must not be starved by the I/O threads.
#[test]
fn commits_are_not_starved_by_slow_commands() {
    let (mut cluster, node) = node_with(2, &["durability quorum"]);
    cluster.wait("the node to take writes", |c| {
        c.client(node).run("SET n 0").is_ok()
    });
    let port = cluster.port(node);
    let mut writer = cluster.client(node);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| {
                let mut client = Client::connect(port).expect("a connection");
                while !stop.load(Ordering::Relaxed) {
                    // Exit quietly on an error instead of panicking, because nothing would then
                    // stop the other threads.
                    if client.try_run("DEBUG SLEEP 0.005").is_err() {
                        return;
                    }
                }
            });
        }
        let sleeps = |writer: &mut Client| {
            let stats = writer.info("commandstats", "cmdstat_debug")?;
            stats.split(['=', ',']).nth(1)?.parse::<u64>().ok()
        };
        // A write should take a few turns of 16 commands, not dozens. Starvation delays every
        // write, whereas a busy machine delays only some.
        let began = Instant::now();
        while sleeps(&mut writer) < Some(32) && began.elapsed() < TIME_LIMIT {}
        let is_loaded = sleeps(&mut writer) >= Some(32);
        let is_prompt = (0..10).any(|_| {
            let before = sleeps(&mut writer).unwrap_or(0);
            let is_written = matches!(writer.try_run("INCR n"), Ok(Reply::Int(_)));
            is_written && sleeps(&mut writer).is_some_and(|it| it - before < 10 * 16)
        });
        stop.store(true, Ordering::Relaxed);
        assert!(is_loaded, "the slow commands did not run");
        assert!(is_prompt);
    });
}

#[test]
fn idle_threads_sleep() {
    let (cluster, node) = node_with(4, &[]);
    let clients: Vec<_> = (0..20).map(|_| cluster.client(node)).collect();
    assert_idle(&cluster, node);
    drop(clients);
}

/// Asserts that a node uses almost no CPU time.
pub fn assert_idle(cluster: &Cluster, node: NodeRef) {
    std::thread::sleep(Duration::from_millis(300));
    let (began, before) = (Instant::now(), cluster.cpu_time(node));
    std::thread::sleep(Duration::from_secs(2));
    let used = cluster.cpu_time(node) - before;
    assert!(used < began.elapsed() / 10, "{used:?}");
}

#[test]
fn closing_connections_works_with_io_threads() {
    let (cluster, node) = node_with(2, &["client-output-buffer-limit normal 3mb 0 0"]);
    let mut admin = cluster.client(node);
    let mut other = cluster.client(node);
    let id = other.ask("CLIENT ID");
    assert_eq!(admin.ask(&format!("CLIENT KILL ID {id}")), "1");
    assert!(other.try_run("PING").is_err());
    // A client that never reads is closed at its limit, which includes output queued in the I/O
    // thread.
    admin.ok(&format!("SET big {}", "x".repeat(500_000)));
    let mut never = TcpStream::connect(("127.0.0.1", cluster.port(node))).expect("a connection");
    let mut request = Vec::new();
    (0..100).for_each(|_| encode(&mut request, &[b"GET".as_slice(), b"big"]));
    never.write_all(&request).expect("it is taken");
    wait_until("the client to be closed", || {
        admin.info("stats", "client_output_buffer_limit_disconnections") == Some("1".into())
    });
    // Commands sent before a client disconnects are still executed.
    let mut leaving = TcpStream::connect(("127.0.0.1", cluster.port(node))).expect("a connection");
    let mut request = Vec::new();
    (0..1000).for_each(|_| encode(&mut request, &[b"INCR".as_slice(), b"left"]));
    leaving.write_all(&request).expect("it is taken");
    leaving.shutdown(std::net::Shutdown::Write).expect("it can");
    wait_until("all commands", || admin.ask("INCRBY left 0") == "1000");
}

#[test]
fn unauthenticated_and_malformed_requests_get_errors() {
    let (cluster, node) = node_with(2, &[]);
    cluster.client(node).ok("CONFIG SET requirepass secret");
    let port = cluster.port(node);
    let ask = |request: &[u8]| {
        let mut s = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
        s.set_read_timeout(Some(TIME_LIMIT)).expect("it takes it");
        s.write_all(request).expect("it is taken");
        let mut reply = vec![0; 4096];
        let n = s.read(&mut reply).expect("a reply");
        String::from_utf8_lossy(&reply[..n]).into_owned()
    };
    assert!(ask(b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n").starts_with("-NOAUTH"));
    assert!(ask(b"*2\r\n$3\r\nGET\r\n$1000000\r\n").contains("unauthenticated bulk length"));
    let both = b"*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n*1\r\n$4\r\nPING\r\n";
    assert!(ask(both).starts_with("+OK\r\n"));
    let broken = b"*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n*1\r\n!4\r\nPING\r\n";
    assert!(ask(broken).starts_with("+OK\r\n"));
    let mut s = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    s.write_all(both).expect("it is taken");
    let mut seven = [0; 12];
    s.read_exact(&mut seven).expect("two replies");
    s.write_all(b"*1\r\n!4\r\nPING\r\n").expect("it is taken");
    let mut rest = String::new();
    s.read_to_string(&mut rest).expect("an error, and the end");
    assert_eq!(rest, "-ERR Protocol error: expected '$', got '!'\r\n");
}

#[test]
fn client_list_shows_partial_input_of_io_threads() {
    let (mut cluster, node) = node_with(2, &[]);
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.port(node))).expect("a connection");
    let mut begun = Vec::new();
    encode(&mut begun, &[b"CLIENT", b"SETNAME", b"reader"]);
    begun.extend(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$100000\r\n");
    begun.extend([b'x'; 40_000]);
    stream.write_all(&begun).expect("written");
    let mut seen = |what: &str, len: usize, free: usize| {
        cluster.wait(what, |c| {
            let line = c.client(node).ask("CLIENT LIST NAME reader");
            let figure = |name: &str| {
                let word = line.split(' ').find_map(|w| w.strip_prefix(name));
                word.and_then(|n| n.parse::<usize>().ok()).unwrap_or(0)
            };
            figure("qbuf=") >= len && figure("qbuf-free=") >= free
        });
    };
    seen("the bytes to be seen", 40_000, 0);
    // Further bytes are read into the same buffer.
    stream.write_all(&[b'x'; 10_000]).expect("written");
    seen("the bytes to be seen, and room for more", 50_000, 1);
}

#[test]
fn prefetching_can_be_disabled() {
    let (cluster, node) = node_with(2, &["prefetch-batch-max-size 0"]);
    let mut client = cluster.client(node);
    let mut asked_for = || {
        let entries = |client: &mut Client| {
            let n = client.info("stats", "io_threaded_total_prefetch_entries");
            n.and_then(|n| n.parse::<u64>().ok()).expect("a number")
        };
        let before = entries(&mut client);
        let mut stream =
            TcpStream::connect(("127.0.0.1", cluster.port(node))).expect("a connection");
        let mut request = Vec::new();
        for n in 0..8 {
            encode(
                &mut request,
                &[b"GET".as_slice(), format!("k{n}").as_bytes()],
            );
        }
        stream.write_all(&request).expect("written");
        let mut replies = [0; 8 * 5];
        stream.read_exact(&mut replies).expect("read");
        let more = entries(&mut client) - before;
        client.ok("CONFIG SET prefetch-batch-max-size 16");
        more
    };
    assert_eq!(asked_for(), 0);
    assert_eq!(asked_for(), 8);
}

#[test]
fn input_of_closed_connections_goes_first_after_a_freeze() {
    for threads in [1, 3] {
        let (cluster, node) = node_with(threads, &[]);
        let (mut pooled, mut first) = (cluster.client(node), cluster.client(node));
        pooled.ok("SELECT 0");
        first.ok("SELECT 0");
        cluster.pause(node, true);
        pooled.send(&[b"PING"]).expect("sent");
        first.send(&[b"APPEND", b"k", b"a"]).expect("sent");
        drop(first);
        for letter in b'b'..=b'y' {
            let mut client = Client::connect(cluster.port(node)).expect("a connection");
            client.send(&[b"APPEND", b"k", &[letter]]).expect("sent");
        }
        pooled.send(&[b"APPEND", b"k", b"z"]).expect("sent");
        // A shorter freeze is not a stall.
        std::thread::sleep(Duration::from_millis(200));
        cluster.pause(node, false);
        (0..2).for_each(|_| drop(pooled.receive().expect("a reply")));
        assert_eq!(pooled.ask("GET k"), "abcdefghijklmnopqrstuvwxyz");
    }
}
