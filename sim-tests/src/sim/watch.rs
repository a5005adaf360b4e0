//! Looks into every executor, again and again, while everything else goes on.

use crate::check::invariants::{Invariants, Judgement, Sighting};
use crate::history::Fnv;
use crate::record::Recorder;
use holdfast_executor::executor::Executor;
use holdfast_executor::seam::ExecutorHandle;
use madsim::time::sleep;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_millis(20);
/// Between two looks when the first has left a question.
const LOOK_AGAIN: Duration = Duration::from_millis(1);
/// Looks between two digests of a copy that has not moved.
const DIGEST_EVERY: u64 = 256;
/// A copy on the move is digested at log entries whose index this divides, so that others are seen there too.
const MOVING: u64 = 8;

/// What the last looks at a node have shown.
#[derive(Clone, Copy, Default)]
struct Known {
    index: Option<u64>,
    /// Where a digest was taken.
    digested: Option<u64>,
}

impl Known {
    /// A digest costs more than all else.
    fn wants_digest(self, index: u64) -> bool {
        let stays = self.index == Some(index);
        self.digested != Some(index) && (stays || index.is_multiple_of(MOVING))
    }
}

/// What all nodes were seen to hold; clones are the same.
#[derive(Clone)]
pub struct Watch {
    record: Recorder,
    since: Instant,
    inner: Arc<Mutex<(Invariants, BTreeSet<String>)>>,
}

impl Watch {
    /// A watch over a run that began at `since`.
    pub fn new(record: Recorder, since: Instant) -> Watch {
        Watch {
            record,
            since,
            inner: Arc::default(),
        }
    }

    /// Looks at one node for as long as its executor lives.
    pub async fn over(self, machine: usize, executor: ExecutorHandle) {
        let mut known = Known::default();
        for n in 0u64.. {
            let watch = self.clone();
            if n % DIGEST_EVERY == 0 {
                known.digested = None;
            }
            // Judged on the spot, so that the order of judging is the order of what was seen.
            let look = move |executor: &mut Executor| watch.look(machine, executor, known);
            let Ok((seen, again)) = executor.visit(look).await else {
                return;
            };
            known = seen;
            sleep(if again { LOOK_AGAIN } else { LOOK }).await;
        }
    }

    /// How often two copies were compared.
    pub fn compared(&self) -> u64 {
        let inner = self.inner.lock().unwrap_or_else(|e| e.into_inner());
        inner.0.compared()
    }

    /// Returns what is known now, and whether to look again soon.
    fn look(&self, machine: usize, executor: &mut Executor, known: Known) -> (Known, bool) {
        let Some(sighting) = sighting(machine, executor, known) else {
            return (Known::default(), false);
        };
        let known = Known {
            index: Some(sighting.index),
            digested: sighting.digest.map(|_| sighting.index).or(known.digested),
        };
        let mut inner = self.inner.lock().unwrap_or_else(|e| e.into_inner());
        let Judgement { broken, look_again } = inner.0.saw(sighting);
        for what in broken {
            // What is wrong once is wrong a hundred times.
            let kind: String = what.chars().filter(|c| !c.is_ascii_digit()).collect();
            if inner.1.insert(kind) {
                let now_us = self.since.elapsed().as_micros() as u64;
                self.record.problem(now_us, what);
            }
        }
        (known, look_again)
    }
}

fn sighting(machine: usize, executor: &mut Executor, known: Known) -> Option<Sighting> {
    let term = executor
        .core
        .shard
        .journal
        .serving()
        .filter(|_| executor.core.shard.journal.lease_valid());
    let asks = executor
        .core
        .shard
        .routing
        .as_ref()
        .is_some_and(|r| !r.introduced);
    let serves = term
        .filter(|_| !asks)
        .zip(executor.core.shard.served.owned())
        .map(|(term, slots)| {
            let mut bits = Vec::with_capacity(2048);
            slots.write_bitmap(&mut bits);
            (term, bits)
        });
    let unsent = !executor.core.fx.bytes().is_empty();
    let journal = executor.quorum()?;
    let replica = journal.replica();
    let ahead = unsent || replica.pending_len() > 0 || replica.is_ahead();
    let whole = journal.readable() && !ahead;
    let index = replica.last_applied()?.index;
    let mut sighting = Sighting {
        machine,
        shard: replica.slots().shard().0,
        node: replica.me().0,
        index,
        digest: None,
        serves,
    };
    if whole && known.wants_digest(index) {
        let slots = replica.slots().encode();
        let mut digest = Fnv::new();
        digest.update(&executor.core.engine.digest());
        digest.update(&slots);
        sighting.digest = Some(digest.finish());
    }
    Some(sighting)
}
