//! Restarts and pauses of a server with many string keys.

use std::thread::sleep;
use std::time::Duration;

use super::server::{Server, answers_ping, limit, poll, wait};
use super::{programs, row, seconds, table};
use crate::support::data_sets::{key, text};
use crate::support::harness::client::encode;
use crate::support::harness::{Cluster, NodeRef};
use crate::support::probe::{Probe, during};
use crate::support::process::{cpu_time, wait_idle};
use crate::support::report::Report;
use crate::support::servers::{standalone, valkey_server};
use crate::support::{is_wanted, progress, scaled};

/// With its 16-byte name, a key has 200 bytes.
const VALUE_BYTES: usize = 184;
const MIB: u64 = 1 << 20;
const PAUSE: Duration = Duration::from_secs(2);

fn count() -> u64 {
    scaled(10_000_000)
}

pub fn measure(_: &mut Report) {
    table(&format!("{} keys", count()));
    let mut server = Server::start(&programs()[0]);
    progress("writing the keys");
    let (count, letters) = (count(), text(1, MIB as usize + VALUE_BYTES));
    let set = |out: &mut Vec<u8>, n: u64| {
        let value = &letters[(n * 7919 % MIB) as usize..][..VALUE_BYTES];
        encode(out, &[b"SET", key(n % count).as_bytes(), value]);
    };
    server.send(server.settle()[0], 0..count, 5000, set);
    if is_wanted("large/restart") {
        restarts(&mut server);
    }
    if is_wanted("large/pause") {
        pauses(&server, &|out, n| set(out, n * 1_000_003));
    }
}

fn restarts(server: &mut Server) {
    let [primary, replica] = server.settle();
    let committed = server.figure(primary, "durability_log_committed");
    wait("the replica to catch up", || {
        server.has_applied(replica, committed)
    });
    let log = server
        .figure(replica, "durability_log_bytes")
        .expect("a log")
        / MIB;
    server.cluster.kill(replica);
    wait_idle(server.cluster.pid(primary));
    let name = format!("restart after `kill -9`, with {log} MiB of log");
    let from_log = load(&mut server.cluster, replica, &name);

    let replica = take_snapshot(server);
    server.cluster.kill(replica);
    let from_snapshot = load(
        &mut server.cluster,
        replica,
        "restart from a fresh snapshot",
    );
    let ratio = format!("{:.2}", from_log.div_duration_f64(from_snapshot));
    row(
        "restart with the log, relative to the snapshot",
        &ratio,
        "at most 1.5",
    );

    let ratio = format!(
        "{:.2}",
        from_snapshot.div_duration_f64(load_in_valkey(server))
    );
    row(
        "restart from the snapshot, relative to Valkey",
        &ratio,
        "at most 0.4",
    );
}

/// Starts a node, and prints and returns the time until it is ready and has all keys.
fn load(cluster: &mut Cluster, node: NodeRef, name: &str) -> Duration {
    let all = format!("keys={},", count());
    cluster.spawn(node);
    let time = wait(name, || {
        assert_eq!(cluster.ended(node), None, "{}", cluster.log(node));
        let keys = || cluster.client(node).info("keyspace", "db0");
        answers_ping(cluster.port(node)) && keys().is_some_and(|it| it.starts_with(&all))
    });
    let cpu = seconds(cpu_time(cluster.pid(node)));
    row(name, &format!("{} ({cpu} of CPU)", seconds(time)), "");
    time
}

/// Makes the replica take a snapshot that covers all writes, and returns the replica.
///
/// No command requests a snapshot. One is due when the log exceeds both its limit and half of
/// the data, so this pads the log and then lowers the limit. It has to try again if a snapshot
/// starts for another reason during the padding.
fn take_snapshot(server: &Server) -> NodeRef {
    let [primary, replica] = server.settle();
    let set_limit = |node, size: &str| {
        server
            .client(node)
            .ok(&format!("CONFIG SET raft-log-max-bytes {size}"))
    };
    let padding = text(2, MIB as usize);
    let writes = 2 + server.figure(replica, "used_memory").expect("a size") * 4 / 7 / MIB;
    wait("a fresh snapshot", || {
        set_limit(replica, "64gb");
        server.send(primary, 0..writes, 4, |out, _| {
            encode(out, &[b"SET", b"padding", &padding])
        });
        server.client(primary).ask("DEL padding");
        let committed = server.figure(primary, "durability_log_committed");
        wait("the replica to catch up", || {
            server.has_applied(replica, committed)
        });
        set_limit(replica, "1mb");
        poll(Duration::from_secs(5 + scaled(40)), || {
            server.figure(replica, "durability_log_snapshot") >= committed
        })
    });
    for node in [primary, replica] {
        wait_idle(server.cluster.pid(node));
    }
    replica
}

/// Returns the time that Valkey needs to load a backup of the server.
fn load_in_valkey(server: &Server) -> Duration {
    let [primary, _] = server.settle();
    let backup = server.cluster.node_dir(primary).join("dump.rdb");
    server.client(primary).ask("BGSAVE");
    wait("the backup", || {
        backup.exists() && server.figure(primary, "rdb_bgsave_in_progress") == Some(0)
    });
    let (mut cluster, [node]) = standalone([valkey_server()], &[]);
    let dir = cluster.node_dir(node);
    std::fs::create_dir_all(dir).expect("create Valkey's directory");
    std::fs::rename(backup, dir.join("dump.rdb")).expect("move the backup");
    load(&mut cluster, node, "Valkey loads the same keys")
}

fn pauses(server: &Server, command: &(dyn Fn(&mut Vec<u8>, u64) + Sync)) {
    // Some writers wait for a paused node. The others retry, and so find the new primary early.
    let timeouts = [
        limit(),
        limit(),
        Duration::from_millis(100),
        Duration::from_millis(150),
    ];
    let writers = |port| {
        timeouts.map(|timeout| Probe {
            port,
            command,
            interval: Duration::ZERO,
            timeout,
        })
    };
    let writers: Vec<_> = server
        .cluster
        .data_ports()
        .into_iter()
        .flat_map(writers)
        .collect();
    let pause = |node| {
        server.cluster.pause(node, true);
        sleep(PAUSE);
        server.cluster.pause(node, false);
    };
    during(&writers, || {
        sleep(Duration::from_millis(500));
        let [old, new] = server.settle();
        let before = cpu_time(server.cluster.pid(old));
        pause(old);
        assert!(server.leads(new), "the pause caused no failover");
        let committed = server.figure(new, "durability_log_committed");
        let time = wait("the old primary to recover", || {
            server.has_applied(old, committed)
                && server.figure(new, "durability_voters_to_spare") == Some(1)
        });
        let cpu = seconds(cpu_time(server.cluster.pid(old)) - before);
        let result = format!("{} ({cpu} of CPU)", seconds(time));
        row(
            "after a 2 s pause, until the old primary can take over",
            &result,
            "2 s",
        );
    });
    let samples = during(&writers, || {
        sleep(Duration::from_millis(500));
        let [first, second] = server.settle();
        pause(first);
        sleep(PAUSE);
        pause(second);
        server.settle();
    });
    // The last sample counts even if it failed, so that an outage at the end is not missed.
    let written = samples
        .iter()
        .filter(|it| it.error.is_none())
        .chain(samples.last());
    let times: Vec<_> = written.map(|it| it.ended).collect();
    let gap = times
        .windows(2)
        .map(|it| it[1] - it[0])
        .max()
        .expect("successful writes");
    row(
        "two pauses, 2 s apart: longest gap between writes",
        &seconds(gap),
        "1 s",
    );
}
