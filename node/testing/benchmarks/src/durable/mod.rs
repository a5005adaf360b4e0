//! A durable server: pipelined writes, forwarding, delayed links, backups and the change stream.

pub mod archive;
pub mod changes;
mod etcd;
pub mod links;
pub mod rates;
pub mod relay;
pub mod replica_reads;
pub mod standby;

use std::time::{Duration, Instant};

use crate::support::harness::cluster::TIME_LIMIT;

const ROUNDS: u64 = 3;

/// Polls `find` until it returns a value.
fn wait<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(begin.elapsed() < TIME_LIMIT, "gave up waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
