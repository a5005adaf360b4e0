//! Tests the workload and checkers against a store that is correct by construction, and against
//! stores with injected bugs.

use holdfast_sim_tests::check::model::{Op, State};
use holdfast_sim_tests::plan::{Plan, Subject};
use holdfast_sim_tests::record::{Outcome, Recorder};
use holdfast_sim_tests::rng::Rng;
use holdfast_sim_tests::sim::cluster_client::Clients;
use holdfast_sim_tests::sim::standalone;
use holdfast_sim_tests::sim::workload::{self, Service};
use holdfast_sim_tests::sim::world::World;
use madsim::time::sleep;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Clone, Copy, PartialEq)]
enum InjectedBug {
    None,
    /// Occasionally drops an acknowledged write.
    Loses,
    /// Occasionally serves a stale read.
    Stale,
    /// Occasionally applies a write twice.
    Twice,
    /// Occasionally rolls back writes that a read has observed.
    Dirty,
}

/// The random generator, the current states, and an earlier snapshot of the states.
type Inner = (Rng, BTreeMap<u32, State>, BTreeMap<u32, State>);

#[derive(Clone)]
struct Store {
    mistake: InjectedBug,
    inner: Arc<Mutex<Inner>>,
}

impl Service for Store {
    async fn attempt(&self, _client: usize, object: u32, op: &Op) -> Outcome {
        let draw = |n| self.inner.lock().unwrap().0.below(n);
        sleep(Duration::from_millis(draw(6))).await;
        if draw(20) == 0 {
            return Outcome::Refused;
        }
        let ret = {
            let mut guard = self.inner.lock().unwrap();
            let (rng, states, old) = &mut *guard;
            let wrong = rng.chance(0.05);
            if rng.chance(0.01) {
                *old = states.clone();
            }
            let state = states.entry(object).or_default();
            let before = state.clone();
            let ret = match self.mistake {
                InjectedBug::Stale if wrong && op.is_read() => {
                    old.get(&object).cloned().unwrap_or_default().run(op)
                }
                _ => state.run(op),
            };
            match self.mistake {
                InjectedBug::Loses if wrong => *state = before,
                InjectedBug::Twice if wrong => drop(state.run(op)),
                InjectedBug::Dirty if wrong && op.is_read() => {
                    *state = old.get(&object).cloned().unwrap_or_default()
                }
                _ => {}
            }
            ret
        };
        sleep(Duration::from_millis(draw(6))).await;
        if draw(40) == 0 {
            Outcome::Unknown
        } else {
            Outcome::Done(ret)
        }
    }
}

fn problems(seed: u64, mistake: InjectedBug) -> Vec<String> {
    let record = Recorder::new();
    let recorder = record.clone();
    std::thread::spawn(move || {
        let runtime =
            madsim::runtime::Runtime::with_seed_and_config(seed, madsim::Config::default());
        runtime.block_on(async move {
            let mut plan = Plan::of(seed, Subject::Log);
            plan.chaos_us = 10_000_000;
            plan.faults.clear();
            let world = World::new(plan, recorder, |_| Box::pin(std::future::pending()));
            let root = Rng::new(seed);
            let store = Store {
                mistake,
                inner: Arc::new(Mutex::new((
                    root.derive("store", 0),
                    BTreeMap::new(),
                    BTreeMap::new(),
                ))),
            };
            let clients: Vec<_> = (0..5)
                .map(|c| {
                    let rng = root.derive("client", c as u64);
                    madsim::task::spawn(workload::client(world.clone(), store.clone(), c, 8, rng))
                })
                .collect();
            for client in clients {
                let _ = client.await;
            }
            workload::finish(world, store, 8, root.derive("finish", 0)).await;
        });
    })
    .join()
    .unwrap();
    assert!(record.acked() > 300);
    let (problems, undecided) = record.judge();
    assert!(undecided.is_empty(), "seed {seed}: {undecided:?}");
    problems
}

#[test]
fn a_correct_store_passes() {
    for seed in 0..12 {
        assert_eq!(
            problems(seed, InjectedBug::None),
            Vec::<String>::new(),
            "seed {seed}"
        );
    }
}

#[test]
fn buggy_stores_are_caught() {
    for mistake in [
        InjectedBug::Loses,
        InjectedBug::Stale,
        InjectedBug::Twice,
        InjectedBug::Dirty,
    ] {
        let caught = (0..4)
            .filter(|seed| !problems(*seed, mistake).is_empty())
            .count();
        assert_eq!(caught, 4);
    }
}

/// The clients' history must be linearizable when the real executor, driver and commands run in one
/// process without a log.
#[test]
fn standalone_server_is_linearizable() {
    let run = |seed: u64| {
        let record = Recorder::new();
        let recorder = record.clone();
        std::thread::spawn(move || {
            let runtime =
                madsim::runtime::Runtime::with_seed_and_config(seed, madsim::Config::default());
            runtime.block_on(async move {
                let mut plan = Plan::of(seed, Subject::Node);
                (plan.shards, plan.data_nodes, plan.witness) = (1, 1, false);
                plan.logins = None;
                plan.chaos_us = 5_000_000;
                plan.faults.clear();
                let world = World::new(plan, recorder, |machine| {
                    Box::pin(async move { standalone(machine).await.unwrap() })
                });
                let over = Arc::new(std::sync::atomic::AtomicBool::new(false));
                let (outer, told) = (world.clone(), over.clone());
                madsim::runtime::Handle::current()
                    .create_node()
                    .ip("10.0.1.1".parse().unwrap())
                    .init(move || {
                        let (world, told) = (outer.clone(), told.clone());
                        async move {
                            let root = Rng::new(seed);
                            let clients = Clients::new(world.clone(), root.derive("clients", 0));
                            let running: Vec<_> = (0..4)
                                .map(|c| {
                                    let rng = root.derive("client", c as u64);
                                    madsim::task::spawn(workload::client(
                                        world.clone(),
                                        clients.clone(),
                                        c,
                                        12,
                                        rng,
                                    ))
                                })
                                .collect();
                            for task in running {
                                let _ = task.await;
                            }
                            workload::finish(world, clients, 12, root.derive("finish", 0)).await;
                            told.store(true, std::sync::atomic::Ordering::Relaxed);
                        }
                    })
                    .build();
                while !over.load(std::sync::atomic::Ordering::Relaxed) {
                    sleep(Duration::from_millis(20)).await;
                }
            });
        })
        .join()
        .unwrap();
        record
    };
    for seed in 0..3 {
        let record = run(seed);
        assert_eq!(record.judge(), (vec![], vec![]), "seed {seed}");
        assert!(record.acked() > 200, "{}", record.acked());
    }
}
