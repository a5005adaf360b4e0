//! Benchmarks migrating 1,000 slots with 1,000,000 keys between shards while clients write to them.
//!
//! `cargo bench -p holdfast-server --bench migration`
//!
//! `KEYS` (1000000), `SLOTS` (1000) and `WRITERS` (8) set the size. Every acknowledged write is
//! read back at the end. `WRITERS=0` measures keys migrated per second without a write load.

use holdfast_benchmarks as support;
use std::time::{Duration, Instant};

use support::harness::cluster::TIME_LIMIT;
use support::harness::router::slot_of;
use support::harness::{Cluster, Load, NodeRef};
use support::pipe::Pipe;
use support::{ms, setting};

const VALUE: [u8; 100] = [b'v'; 100];

fn main() {
    let keys = setting("KEYS", 1_000_000);
    let writers = setting("WRITERS", 8) as usize;
    let slots = u16::try_from(setting("SLOTS", 1000)).expect("a number of slots");
    let mut cluster = Cluster::in_dir(&support::output_dir());
    let (shards, _) = cluster.add_durable_shards(2);
    let [source, target] = [cluster.primary_of(0), shards[1][0]];
    let tags = tags(slots);

    let begin = Instant::now();
    fill(cluster.port(source), &tags, keys);
    println!(
        "filled {keys} keys in {slots} slots in {:.1} s",
        begin.elapsed().as_secs_f64()
    );

    if writers == 0 {
        let took = move_slots(&mut cluster, (source, target), slots).as_secs_f64();
        let rate = keys as f64 / took;
        println!("moved in {took:.2} s: {rate:.0} keys/s");
        return;
    }
    let prefixes = (0..writers)
        .map(|w| format!("{{{}}}:load", tags[w * 7 % tags.len()]))
        .collect();
    let load = Load::start_each(cluster.data_ports(), prefixes, Duration::ZERO);
    load.wait_for(5000, TIME_LIMIT);
    let before = load.acknowledged();
    let begin = Instant::now();
    let elapsed = move_slots(&mut cluster, (source, target), slots);
    let written = load.acknowledged() - before;
    load.wait_for(5000, TIME_LIMIT);
    let report = load.finish();
    println!(
        "moved in {:.2} s under {:.0} writes/s; the longest that any write waited: {}; {} refused, {} unknown",
        elapsed.as_secs_f64(),
        written as f64 / elapsed.as_secs_f64(),
        ms(report.longest_write()),
        report.refused(),
        report.unknown()
    );
    if let Some(since) = report.longest_write_since() {
        println!(
            "that write began {:.2} s into the move; without any acknowledgement: {}",
            since.saturating_duration_since(begin).as_secs_f64(),
            ms(report.longest_gap())
        );
    }
    let count = report.assert_nothing_lost(&mut cluster.router());
    let left: u64 = cluster
        .client(target)
        .ask("DBSIZE")
        .parse()
        .expect("a number");
    assert!(left >= keys, "only {left} keys on the target");
    println!("{count} acknowledged writes read back, {left} keys on the target");
}

/// Migrates the first `slots` slots and returns the elapsed time.
fn move_slots(cluster: &mut Cluster, (source, target): (NodeRef, NodeRef), slots: u16) -> Duration {
    let (id, last) = (cluster.id(target), slots - 1);
    let begin = Instant::now();
    let range = format!("SLOTSRANGE 0 {last}");
    let mut client = cluster.client(source);
    client.ok(&format!("CLUSTER MIGRATESLOTS {range} NODE {id}"));
    let deadline = begin + Duration::from_secs(600);
    while cluster.primary_of(0) != target || cluster.primary_of(last) != target {
        assert!(Instant::now() < deadline, "not moved within 600 s");
        std::thread::sleep(Duration::from_millis(20));
    }
    begin.elapsed()
}

/// Returns a hash tag for each slot in `0..slots`.
fn tags(slots: u16) -> Vec<String> {
    let mut tags: Vec<Option<String>> = vec![None; usize::from(slots)];
    let mut missing = tags.len();
    for n in 0u64.. {
        if missing == 0 {
            break;
        }
        let tag = format!("t{n}");
        let slot = slot_of(tag.as_bytes());
        if slot < slots && tags[usize::from(slot)].is_none() {
            tags[usize::from(slot)] = Some(tag);
            missing -= 1;
        }
    }
    tags.into_iter().flatten().collect()
}

fn fill(port: u16, tags: &[String], keys: u64) {
    let mut pipe = Pipe::connect(port);
    for n in 0..keys {
        let key = format!("{{{}}}:{n}", tags[(n % tags.len() as u64) as usize]);
        pipe.push(&[b"SET", key.as_bytes(), &VALUE]);
        if pipe.waiting == 1000 || n + 1 == keys {
            pipe.send();
            pipe.settle();
        }
    }
}
