//! Tests for scripts and functions on real server processes.

use crate::harness::client::{Reply, text};
use crate::harness::router::slot_of;
use crate::harness::{Client, Cluster};
use std::time::{Duration, Instant};

/// Runs a command whose arguments may contain spaces.
fn run(client: &mut Client, args: &[&str]) -> Reply {
    let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
    client.send(&args).expect("sent");
    client.receive().expect("a reply")
}

fn ask(client: &mut Client, args: &[&str]) -> String {
    let reply = run(client, args);
    text(&reply).unwrap_or_else(|| panic!("{args:?}: {reply:?}"))
}

const LIBRARY: &str = "#!lua name=counting
server.register_function('count', function(keys, args)
  server.call('hset', keys[1], 'by', args[1])
  return server.call('hincrby', keys[1], 'n', 1)
end)";

#[test]
fn functions_are_persisted_in_the_rdb_file() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no"]);
    cluster.start(node);
    let mut client = cluster.client(node);
    assert_eq!(ask(&mut client, &["FUNCTION", "LOAD", LIBRARY]), "counting");
    assert_eq!(ask(&mut client, &["FCALL", "count", "1", "k", "me"]), "1");
    client.ok("SAVE");
    cluster.kill(node);
    cluster.start(node);
    let mut client = cluster.client(node);
    assert_eq!(ask(&mut client, &["FCALL", "count", "1", "k", "me"]), "2");
}

#[test]
fn functions_and_script_writes_survive_a_failover() {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let mut client = cluster.client(primary);
    ask(&mut client, &["FUNCTION", "LOAD", LIBRARY]);
    let script = "for i = 1, 1000 do server.call('rpush', KEYS[1], i) end return server.call('llen', KEYS[1])";
    assert_eq!(ask(&mut client, &["EVAL", script, "1", "list"]), "1000");
    assert_eq!(ask(&mut client, &["FCALL", "count", "1", "k", "me"]), "1");
    cluster.kill(primary);

    let other = if primary == a { b } else { a };
    cluster.wait("the other one to lead", |cluster| {
        let mut client = cluster.client(other);
        let reply = run(&mut client, &["FCALL", "count", "1", "k", "me"]);
        // An earlier call that returned `-UNCERTAIN` may have incremented the counter.
        matches!(reply, Reply::Int(2..))
    });
    let mut client = cluster.client(other);
    assert_eq!(ask(&mut client, &["LLEN", "list"]), "1000");

    // Functions are replicated through the log, so a node that joins or restarts gets them too.
    cluster.start(primary);
    cluster.wait_healthy();
    let mut client = cluster.client(primary);
    client.ok("READONLY");
    cluster.wait("the functions to be there again", |_| {
        let libraries = run(&mut client, &["FUNCTION", "LIST"]);
        matches!(libraries, Reply::Array(all) if all.len() == 1)
    });

    // Write commands without keys are also restricted to the primary.
    let slot = slot_of(b"list");
    for command in ["FUNCTION FLUSH", &format!("CLUSTER FLUSHSLOT {slot}")] {
        let error = client.error(command);
        assert!(error.starts_with("READONLY"), "{command}: {error}");
    }
    let mut client = cluster.client(other);
    client.ok(&format!("CLUSTER FLUSHSLOT {slot} ASYNC"));
    assert_eq!(ask(&mut client, &["EXISTS", "list"]), "0");
    cluster.wait("equal digests on both data nodes", |cluster| {
        let digest = |node| cluster.client(node).ask("DEBUG DIGEST");
        digest(a) == digest(b)
    });
}

#[test]
fn writes_of_an_unfinished_script_do_not_survive_a_failover() {
    let (mut cluster, _) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let mut client = cluster.client(primary);
    client.ok("CONFIG SET busy-reply-threshold 100 cluster-node-timeout 1000");
    client.ok("SET before 1");
    let script = "server.call('set', KEYS[1], 1) while true do end";
    let args: [&[u8]; 4] = [b"EVAL", script.as_bytes(), b"1", b"key"];
    client.send(&args).expect("sent");

    let mut other = cluster.client(primary);
    cluster.wait(
        "others to be told",
        |_| matches!(other.run("GET before"), Reply::Error(text) if text.starts_with(b"BUSY")),
    );
    // The primary keeps its leadership even though the script runs for longer than the node
    // timeout.
    let since = Instant::now();
    while since.elapsed() < Duration::from_secs(4) {
        assert!(other.error("GET before").starts_with("BUSY"));
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(other.error("SCRIPT KILL").starts_with("UNKILLABLE"));
    assert!(!cluster.log(primary).contains("Handed the shard over"));

    cluster.kill(primary);
    let mut router = cluster.router();
    assert_eq!(text(&router.run("GET before")).as_deref(), Some("1"));
    let left = router.run("EXISTS key");
    assert_eq!(text(&left).as_deref(), Some("0"), "half of a script");
}

/// A replica that is busy with a script must still take over when the primary dies, because the
/// witness cannot serve as primary.
#[test]
fn a_script_on_a_replica_does_not_keep_it_from_leading() {
    let (mut cluster, [a, b, _]) = Cluster::one_durable_shard();
    let primary = cluster.primary_of(0);
    let replica = if primary == a { b } else { a };
    cluster.client(primary).ok("SET before 1");
    let mut client = cluster.client(replica);
    client.ok("CONFIG SET busy-reply-threshold 100");
    let args: [&[u8]; 3] = [b"EVAL", b"while true do end", b"0"];
    client.send(&args).expect("sent");
    let mut other = cluster.client(replica);
    cluster.wait(
        "others to be told",
        |_| matches!(other.run("GET before"), Reply::Error(text) if text.starts_with(b"BUSY")),
    );
    cluster.kill(primary);
    let mut router = cluster.router();
    assert_eq!(text(&router.run("GET before")).as_deref(), Some("1"));
}

#[test]
fn node_shuts_down_during_an_endless_script() {
    let mut cluster = Cluster::new();
    let node = cluster.add_node(&["cluster-enabled no", "busy-reply-threshold 50"]);
    let begin = |cluster: &mut Cluster, script: &str| {
        cluster.start(node);
        let mut client = cluster.client(node);
        let args: [&[u8]; 3] = [b"EVAL", script.as_bytes(), b"0"];
        client.send(&args).expect("sent");
        let mut other = cluster.client(node);
        cluster.wait(
            "others to be told",
            |_| matches!(other.run("GET k"), Reply::Error(text) if text.starts_with(b"BUSY")),
        );
        (client, other)
    };
    let (_client, _) = begin(&mut cluster, "while true do end");
    assert!(cluster.stop(node).success());

    let writes = "server.call('set', 'k', 1) while true do end";
    let (_client, mut other) = begin(&mut cluster, writes);
    assert!(other.error("SHUTDOWN").starts_with("BUSY"));
    assert!(other.try_run("SHUTDOWN NOSAVE").is_err(), "it is gone");
    cluster.wait("its end", |cluster| cluster.ended(node).is_some());
    cluster.kill(node);
    cluster.start(node);
    let left = cluster.client(node).run("EXISTS k");
    assert_eq!(text(&left).as_deref(), Some("0"));
}

#[test]
fn garbage_of_scripts_evicts_no_keys() {
    let mut cluster = Cluster::new().common("maxmemory-policy allkeys-lru");
    let node = cluster.add_node(&["cluster-enabled no", "maxmemory 32mb"]);
    cluster.start(node);
    let mut client = cluster.client(node);
    let script = "local s = ('x'):rep(4e7) return redis.call('incr', 'n')";
    for count in ["1", "2", "3"] {
        assert_eq!(ask(&mut client, &["EVAL", script, "0"]), count);
    }
}
