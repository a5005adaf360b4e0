//! Readers of the committed log. For each shard, an archiver and a client of the change stream
//! follow the log during the faults. Afterwards, the data that each can reconstruct must match the
//! digests that were sampled from the shard's members. The archivers' reads are also replayed into
//! real archive writers, which compete for one bucket.

mod archiver;
mod bucket;
pub mod digests;
pub mod link;
mod model;
mod stored;
mod subscriber;
mod writers;

use super::watch::Watch;
use super::world::World;
use crate::rng::Rng;
use holdfast_feed::{LogInfo, Request};
use holdfast_ids::ShardId;
use link::Link;
use madsim::task::spawn_local;
use madsim::time::sleep;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const SURVEY_INTERVAL: Duration = Duration::from_millis(500);
/// Time allowed for the readers to catch up after the scenario, in µs.
const CATCH_UP_US: u64 = 30_000_000;

/// How often the reads are replayed with other faults, which is much cheaper than another run.
const REPLAYS: u64 = 6;

/// The state that the tasks of a run share.
struct Run {
    world: World,
    /// The latest reply of each machine that responds and has a log.
    logs: RefCell<BTreeMap<usize, LogInfo>>,
    /// When the scenario ended, in µs.
    ended_us: Cell<Option<u64>>,
}

impl Run {
    fn problem(&self, what: String) {
        self.world.record.problem(self.world.now_us(), what);
    }

    fn is_cluster(&self) -> bool {
        !self.world.plan.is_server()
    }

    /// Returns the machines that have a shard's log, and the last index that a primary reported.
    fn locate(&self, shard: ShardId) -> (Vec<usize>, Option<u64>) {
        let logs = self.logs.borrow();
        let members = logs.iter().filter(|(_, log)| log.last.shard == shard);
        let primaries = members.clone().filter(|(_, log)| log.is_primary);
        let last = primaries.map(|(_, log)| log.last.index).max();
        (members.map(|(machine, _)| *machine).collect(), last)
    }

    /// Returns whether a reader that has reached `index` should stop. Falling behind for good is a
    /// problem.
    fn is_done(&self, reader: &str, shard: ShardId, index: Option<u64>) -> bool {
        let Some(ended_us) = self.ended_us.get() else {
            return false;
        };
        let (_, last) = self.locate(shard);
        let is_late = self.world.now_us() > ended_us + CATCH_UP_US;
        if is_late && index < last {
            self.problem(format!(
                "the {reader} of {shard} is stuck at {index:?} of {last:?}"
            ));
        }
        is_late || index >= last
    }

    async fn survey(self: Rc<Run>, machine: usize) {
        loop {
            let reply = async {
                let mut link = Link::open(&self.world, machine).await?;
                link.request(Request::Info, LogInfo::decode).await
            };
            match reply.await {
                Ok(log) => self.logs.borrow_mut().insert(machine, log),
                Err(_) => self.logs.borrow_mut().remove(&machine),
            };
            sleep(SURVEY_INTERVAL).await;
        }
    }
}

/// Runs `scenario` while readers follow all shards, and then checks what they have read.
pub async fn during(scenario: impl Future<Output = ()>, world: World, watch: Watch, root: Rng) {
    let run = Rc::new(Run {
        world: world.clone(),
        logs: RefCell::default(),
        ended_us: Cell::default(),
    });
    let scenario = async {
        scenario.await;
        // Lets the surveys report the final positions.
        sleep(SURVEY_INTERVAL * 2).await;
        run.ended_us.set(Some(world.now_us()));
    };
    let mut readers = BTreeMap::new();
    let discovery = async {
        while !world.has_begun() && run.ended_us.get().is_none() {
            sleep(SURVEY_INTERVAL).await;
        }
        for machine in world.plan.data_machines() {
            spawn_local(run.clone().survey(machine));
        }
        while run.ended_us.get().is_none() {
            sleep(SURVEY_INTERVAL).await;
            for shard in run.logs.borrow().values().map(|log| log.last.shard) {
                let number = readers.len() as u64;
                readers.entry(shard).or_insert_with(|| {
                    let rng = |purpose| root.derive(purpose, number);
                    let archiver = archiver::follow(run.clone(), shard, rng("archiver"));
                    let subscriber = subscriber::follow(run.clone(), shard, rng("subscriber"));
                    (spawn_local(archiver), spawn_local(subscriber))
                });
            }
        }
    };
    tokio::join!(biased; scenario, discovery);

    let (mut archives, mut streams) = (Vec::new(), Vec::new());
    for (archiver, subscriber) in readers.into_values() {
        archives.extend(archiver.await.expect("a panic aborts the run"));
        streams.extend(subscriber.await.expect("a panic aborts the run"));
    }
    let digests = watch.digests();
    let restores = archiver::check(&run, &archives, &digests, root.derive("restores", 0));
    let copies = model::check(&run, streams, &digests);
    let replay = |n| stored::check(&run, &archives, &digests, root.derive("bucket", n));
    let stored = (0..REPLAYS).map(replay).sum();
    for (what, result) in [
        ("restores", restores),
        ("stored archive", stored),
        ("change stream", copies),
    ] {
        match result {
            Ok(count) => world.note(format_args!("{what}: compared {count} times")),
            Err(error) => run.problem(format!("{what}: {error}")),
        }
    }
}
