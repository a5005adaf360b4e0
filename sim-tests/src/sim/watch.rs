//! Periodically samples every executor during a run and checks the invariants.

use super::divergence::false_alarm;
use super::readers::digests::{Digest, Digests};
use super::tiering::peek;
use super::world::Machine;
use crate::check::invariants::{Invariants, Judgement, Sighting};
use crate::history::Fnv;
use crate::plan::Plan;
use crate::record::Recorder;
use holdfast_executor::executor::Executor;
use holdfast_executor::mailbox::ExecutorHandle;
use madsim::time::sleep;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const LOOK: Duration = Duration::from_millis(20);
/// Sampling interval after an inconclusive sample.
const LOOK_AGAIN: Duration = Duration::from_millis(1);
/// Number of samples after which a replica is digested again even if its index has not changed.
const DIGEST_EVERY: u64 = 256;
/// While a replica is applying entries, its data is digested only at log indexes that are multiples
/// of this. Different replicas then have digests for the same indexes, which can be compared.
const MOVING: u64 = 8;

/// The results of a node's previous samples.
#[derive(Clone, Copy, Default)]
struct Known {
    index: Option<u64>,
    /// The log index of the last digest.
    digested: Option<u64>,
}

impl Known {
    /// Returns whether to compute a digest, which is the most expensive part of a sample.
    fn wants_digest(self, index: u64) -> bool {
        let stays = self.index == Some(index);
        self.digested != Some(index) && (stays || index.is_multiple_of(MOVING))
    }
}

/// The observations of all nodes. Clones share the same state.
#[derive(Clone)]
pub struct Watch {
    record: Recorder,
    since: Instant,
    inner: Arc<Mutex<(Invariants, BTreeSet<String>)>>,
    /// The reference for readers of the log, if the run has any.
    digests: Option<Arc<Mutex<Digests>>>,
}

impl Watch {
    /// Creates a monitor for a run that started at `since`.
    pub fn new(plan: &Plan, record: Recorder, since: Instant) -> Watch {
        Watch {
            record,
            since,
            inner: Arc::default(),
            digests: plan.reads_log().then(Arc::default),
        }
    }

    /// Samples one node for as long as its executor runs.
    pub async fn over(self, machine: Machine, executor: ExecutorHandle) {
        let mut known = Known::default();
        for n in 0u64.. {
            let (watch, machine) = (self.clone(), machine.clone());
            if n % DIGEST_EVERY == 0 {
                known.digested = None;
            }
            // Check inside the executor, so that samples are checked in the order in which they
            // were taken.
            let look = move |executor: &mut Executor| watch.look(&machine, executor, known);
            let Ok((seen, again)) = executor.visit(look).await else {
                return;
            };
            known = seen;
            sleep(if again { LOOK_AGAIN } else { LOOK }).await;
        }
    }

    /// Returns the number of digest comparisons between different machines.
    pub fn compared(&self) -> u64 {
        let inner = self.inner.lock().unwrap_or_else(|e| e.into_inner());
        inner.0.compared()
    }

    /// Returns the digests for readers of the log.
    pub fn digests(&self) -> Digests {
        let digests = self.digests.as_ref().expect("the run has readers");
        digests.lock().unwrap_or_else(|e| e.into_inner()).clone()
    }

    /// Digests the keys and slots of an executor that reflects exactly the entries up to `index`, and
    /// keeps the result for the readers of the log. Returns `None` while a cold value is damaged.
    fn digest(&self, on: &Machine, executor: &mut Executor, index: u64) -> Option<u64> {
        let slots = executor.quorum()?.replica().slots();
        let (shard, owned) = (slots.shard(), slots.owned().clone());
        let mut all = Fnv::new();
        all.update(&slots.encode());
        let engine = &executor.core.engine;
        let owned = engine.config().cluster.then_some(&owned);
        let keys = Digest::reading(engine, owned, |key, cold| peek(&on.disk, engine, key, cold))?;
        all.update(&keys.stored.to_le_bytes());
        if let Some(digests) = &self.digests {
            let mut digests = digests.lock().unwrap_or_else(|e| e.into_inner());
            digests.entry((shard, index)).or_insert(keys);
        }
        Some(all.finish())
    }

    /// Takes and checks one sample. Returns the updated state and whether to sample again soon.
    fn look(&self, on: &Machine, executor: &mut Executor, known: Known) -> (Known, bool) {
        let Some((mut sighting, is_exact)) = sighting(on.index, executor) else {
            return (Known::default(), false);
        };
        if let Some((_, slots)) = sighting
            .serves
            .as_mut()
            .filter(|_| self.record.is_disrupted())
        {
            slots.fill(0);
        }
        if is_exact && known.wants_digest(sighting.index) {
            sighting.digest = self.digest(on, executor, sighting.index);
        }
        let known = Known {
            index: Some(sighting.index),
            digested: sighting.digest.map(|_| sighting.index).or(known.digested),
        };
        let mut inner = self.inner.lock().unwrap_or_else(|e| e.into_inner());
        let Judgement { broken, look_again } = inner.0.saw(sighting);
        for what in broken.into_iter().chain(false_alarm(on.index, executor)) {
            // A violation recurs in many samples, so report each kind only once.
            let kind: String = what.chars().filter(|c| !c.is_ascii_digit()).collect();
            if inner.1.insert(kind) {
                let now_us = self.since.elapsed().as_micros() as u64;
                self.record.problem(now_us, what);
            }
        }
        (known, look_again)
    }
}

/// Returns a sample without a digest, and whether memory reflects exactly the applied entries.
fn sighting(machine: usize, executor: &mut Executor) -> Option<(Sighting, bool)> {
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
    let sighting = Sighting {
        machine,
        shard: replica.slots().shard().0,
        node: replica.me().0,
        index,
        digest: None,
        serves,
    };
    Some((sighting, whole))
}
