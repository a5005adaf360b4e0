//! Sends generated sessions over every route, with failovers, and compares their replies, final
//! state and data with those of a direct connection to a plain server.
//!
//! `HOLDFAST_SESSION_SEEDS=1-20` runs more seeds, and `HOLDFAST_SESSIONS` sets the number of sessions
//! per client and round. A seed repeats the sessions, but not the moment of a failover. With
//! `HOLDFAST_PREVIOUS`, one data node and one more proxy run that release.

mod checker;
mod generator;
mod player;
mod system;

use crate::harness::Client;
use crate::harness::cluster::wait_until;
use crate::upgrades::release::Release;
use checker::{Checker, Outcome, Subscriber, data, describe};
use generator::{Context, Session, TAGS, generate};
use player::{Transcript, play};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Instant;
use system::Failover::{self, Crash, Planned};
use system::{Route, System};

/// The rounds of even and odd seeds, which crash different nodes.
const ROUNDS: [[Option<Failover>; 3]; 2] = [
    [Some(Crash), None, Some(Planned)],
    [None, Some(Planned), Some(Crash)],
];
const CLIENTS_PER_ROUTE: usize = 4;
const REPORTS_MAX: usize = 5;

type Played<'a> = Vec<(&'a Route, Session, Transcript)>;

struct Round {
    seed: usize,
    number: usize,
    /// The minimum number of sessions per client.
    length: usize,
    failover: Option<Failover>,
    is_cluster: bool,
    finished_sessions: AtomicUsize,
}

impl Round {
    /// Plays the sessions of one client, and further ones while `failover` is alive.
    fn run_client<'a>(
        &self,
        route: &'a Route,
        client: usize,
        mut other: Client,
        failover: Weak<()>,
    ) -> Played<'a> {
        let context = Context {
            is_cluster: self.is_cluster,
            has_failover: self.failover.is_some(),
            is_previous: route.release == Release::Previous,
        };
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let mut played = Played::new();
        while (played.len() < self.length || failover.strong_count() > 0)
            && played.last().is_none_or(|it| it.2.error.is_none())
        {
            let id = hasher.hash_one((self.seed, self.number, client, played.len()));
            let session = generate(id, context);
            let transcript = play(&session, route.port, &mut other);
            played.push((route, session, transcript));
            self.finished_sessions.fetch_add(1, Relaxed);
        }
        played
    }

    /// Runs all clients. Also returns the period of the failover.
    fn play<'a>(
        &self,
        system: &mut System,
        routes: &'a [Route],
    ) -> (Played<'a>, Option<Range<Instant>>) {
        std::thread::scope(|scope| {
            // A panic also drops this, and so ends the clients.
            let pending = Arc::new(());
            let clients = routes.iter().flat_map(|it| [it; CLIENTS_PER_ROUTE]);
            let clients = Vec::from_iter(clients.enumerate().map(|(client, route)| {
                let (other, pending) = (system.client(), Arc::downgrade(&pending));
                scope.spawn(move || self.run_client(route, client, other, pending))
            }));
            let period = self.failover.map(|failover| {
                wait_until("the first sessions", || {
                    self.finished_sessions.load(Relaxed) >= clients.len()
                });
                let start = Instant::now();
                system.fail_over(failover);
                start..Instant::now()
            });
            drop(pending);
            let played = clients.into_iter().flat_map(|it| it.join().unwrap());
            (played.collect(), period)
        })
    }

    fn checker(&self, system: &System, routes: &[Route]) -> Checker {
        let connect = |port| Client::connect(port).expect("a connection");
        let port = system.plain_port();
        // A failover may lose or repeat messages, and a cluster counts subscribers per node.
        let has_subscribers = self.failover.is_none() && !self.is_cluster;
        let ports = [port, routes[self.seed % routes.len()].port];
        let subscribers = has_subscribers.then(|| ports.map(|it| Subscriber::new(connect(it))));
        let count = u8::from(has_subscribers).to_string();
        for port in routes.iter().map(|it| it.port).chain([port]) {
            wait_until("the number of subscribers", || {
                connect(port).ask("PUBLISH news:probe 0") == count
            });
        }
        Checker {
            port,
            client: connect(port),
            subscribers,
        }
    }

    fn run(&self, system: &mut System) {
        let all = system.routes();
        // The clients of a crashed node learn nothing about their commands.
        let routes = &all[usize::from(self.failover == Some(Crash))..];
        let mut checker = self.checker(system, routes);
        let (mut played, period) = self.play(system, routes);
        let name = format!("round {}, failover: {:?}", self.number, self.failover);
        println!("{name}, {} sessions", played.len());
        if let Some(failover) = self.failover {
            system.recover(failover);
        }
        let mut primaries = system.primaries();
        played.sort_by_key(|it| it.1.steps.len());
        let check = |(route, session, transcript): (&Route, Session, Transcript)| {
            let outcome = Outcome {
                transcript,
                data: [0, 1].map(|it| data(&mut primaries[it], session.id, TAGS[it])),
                may_be_forwarded: self.is_cluster || period.is_some() || route.port != all[0].port,
                failover: period.clone(),
                is_planned: self.failover == Some(Planned),
            };
            let difference = checker.check(&session, &outcome).err()?;
            let steps = describe(&session, &outcome.transcript);
            let Route { name, release, .. } = route;
            Some(format!(
                "at the {name} ({release:?}), {difference}\n{steps}"
            ))
        };
        let reports = Vec::from_iter(played.into_iter().filter_map(check).take(REPORTS_MAX));
        assert!(reports.is_empty(), "{name}\n{}", reports.join("\n\n"));
    }
}

fn run_seeds(mut system: System) {
    let seeds = std::env::var("HOLDFAST_SESSION_SEEDS").unwrap_or("1".into());
    let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));
    let length = std::env::var("HOLDFAST_SESSIONS").map_or(2, |it| it.parse().unwrap());
    for seed in first.parse::<usize>().unwrap()..=last.parse().unwrap() {
        println!(
            "replay: HOLDFAST_SESSION_SEEDS={seed} HOLDFAST_SESSIONS={length} \
             cargo test -p holdfast-server --test it sessions::"
        );
        for (number, failover) in ROUNDS[seed % 2].into_iter().enumerate() {
            let round = Round {
                seed,
                number,
                length,
                failover,
                is_cluster: system.is_cluster,
                finished_sessions: AtomicUsize::new(0),
            };
            round.run(&mut system);
        }
    }
    system.wait_same_data();
}

#[test]
fn every_route_of_a_server_behaves_like_a_direct_connection() {
    run_seeds(System::server());
}

#[test]
fn every_route_of_a_cluster_behaves_like_a_direct_connection() {
    run_seeds(System::cluster());
}
