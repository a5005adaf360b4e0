//! A job queue workload with two queues, producers and blocking consumers.
//!
//! No job may be delivered to two consumers. Jobs in the first queue are popped and can be lost if
//! the reply is lost. Jobs in the second queue are moved to another list, so none may be lost.

use super::clients::Clients;
use crate::check::model::Ret;
use crate::record::Outcome;
use crate::rng::Rng;
use crate::sim::cluster_client::{Meaning, REPLY_TIMEOUT, meaning, number};
use crate::sim::resp::{NoReply, argv, text};
use crate::sim::world::World;
use holdfast_resp::reply::Reply;
use madsim::task::{JoinHandle, spawn};
use madsim::time::sleep;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The history ID of the first job client.
const FIRST: usize = 60;
/// Numbers of producers and consumers.
const PRODUCERS: usize = 2;
const WORKERS: usize = 4;
const POPPED: &str = "jobs:popped";
const MOVED: &str = "jobs:moved";
const TAKEN: &str = "jobs:taken";
/// Time after healing within which the queues must be readable, in µs.
const READ_US: u64 = 30_000_000;

/// The job workload of a run. Clones share the same state.
#[derive(Clone)]
pub struct Jobs {
    world: World,
    clients: Clients,
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    /// The outcome of each enqueue, by job number. The number determines the queue.
    made: BTreeMap<u64, Outcome>,
    /// The client to which each job was delivered.
    given: BTreeMap<u64, usize>,
    /// Number of pops with an unknown outcome.
    unanswered: usize,
}

fn queue_of(job: u64) -> &'static str {
    if job.is_multiple_of(2) { POPPED } else { MOVED }
}

/// Returns all numbers in a reply.
fn numbers(reply: &Reply) -> Vec<u64> {
    match reply {
        Reply::Array(items) => items.iter().flat_map(numbers).collect(),
        reply => number(reply).into_iter().collect(),
    }
}

impl Jobs {
    pub fn new(world: World, clients: Clients) -> Jobs {
        Jobs {
            world,
            clients,
            known: Arc::default(),
        }
    }

    /// Spawns the producers and consumers, which run until the fault phase ends.
    pub fn start(&self, root: &Rng) -> Vec<JoinHandle<()>> {
        let start = |n: usize| {
            let (it, rng) = (self.clone(), root.derive("jobs", n as u64));
            match n < PRODUCERS {
                true => spawn(it.make(FIRST + n, rng)),
                false => spawn(it.work(FIRST + n, rng)),
            }
        };
        (0..PRODUCERS + WORKERS).map(start).collect()
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn blame(&self, what: String) {
        self.world.record.problem(self.world.now_us(), what);
    }

    async fn make(self, client: usize, mut rng: Rng) {
        for n in 1.. {
            if self.world.chaos_over() {
                return;
            }
            let job = client as u64 * 1_000_000 + n;
            let push = argv(&["RPUSH", queue_of(job), &job.to_string()]);
            let told = self.clients.call(client, &[push], REPLY_TIMEOUT).await;
            let outcome = match told.as_deref() {
                Ok([reply]) => match meaning(reply) {
                    Meaning::Answer => {
                        self.expect(matches!(reply, Reply::Int(_)), client, reply);
                        Outcome::Done(Ret::Ok)
                    }
                    Meaning::NotNow => Outcome::Refused,
                    _ => Outcome::Unknown,
                },
                Err(NoReply::Unsent) => Outcome::Refused,
                _ => Outcome::Unknown,
            };
            self.world
                .note_of(client, format_args!("job {job}: {outcome:?}"));
            self.known().made.insert(job, outcome);
            sleep(Duration::from_millis(rng.range(5, 60))).await;
        }
    }

    async fn work(self, client: usize, mut rng: Rng) {
        while !self.world.chaos_over() {
            let wait = format!("0.{}", rng.range(1, 9));
            let (pops, words) = match rng.below(8) {
                0 => (true, argv(&["LPOP", POPPED])),
                1 => (true, argv(&["BRPOP", POPPED, &wait])),
                2 => (true, argv(&["BLMPOP", &wait, "1", POPPED, "LEFT"])),
                3 => (true, argv(&["BLPOP", "jobs:none", POPPED, &wait])),
                4 => (false, argv(&["LMOVE", MOVED, TAKEN, "LEFT", "RIGHT"])),
                5 => (false, argv(&["BRPOPLPUSH", MOVED, TAKEN, &wait])),
                _ => {
                    let ends = ["LEFT", "RIGHT"];
                    (
                        false,
                        argv(&["BLMOVE", MOVED, TAKEN, ends[0], ends[1], &wait]),
                    )
                }
            };
            // Occasionally use a short timeout, so that the client disconnects while blocked.
            let time_limit = match rng.below(20) {
                0 => Duration::from_millis(100),
                _ => REPLY_TIMEOUT,
            };
            let told = self.clients.call(client, &[words], time_limit).await;
            let is_open = match told.as_deref() {
                Ok([reply]) => {
                    self.take(client, reply);
                    matches!(meaning(reply), Meaning::Open)
                }
                Err(NoReply::Unsent) => false,
                _ => true,
            };
            self.known().unanswered += usize::from(pops && is_open);
            let pause_ms = if told.is_ok() { 10 } else { 50 };
            sleep(Duration::from_millis(rng.range(1, pause_ms))).await;
        }
    }

    fn expect(&self, is_right: bool, client: usize, reply: &Reply) {
        if !is_right {
            let answer = text(reply);
            self.blame(format!("c{client} was answered {answer:.100} about a job"));
        }
    }

    fn take(&self, client: usize, reply: &Reply) {
        let is_refused = matches!(meaning(reply), Meaning::NotNow | Meaning::Open);
        let is_job = numbers(reply).len() == 1;
        let is_right = is_job || is_refused || *reply == Reply::Null;
        self.expect(is_right, client, reply);
        for job in numbers(reply) {
            self.world
                .note_of(client, format_args!("is given job {job}"));
            let other = self.known().given.insert(job, client);
            if let Some(other) = other {
                self.blame(format!("job {job} was given to c{other} and to c{client}"));
            }
        }
    }

    /// After healing, checks that no job was lost or duplicated.
    pub async fn judge(&self) {
        let lists = [POPPED, MOVED, TAKEN].map(|list| argv(&["LRANGE", list, "0", "-1"]));
        let deadline = self.world.now_us() + READ_US;
        let [popped, moved, taken] = loop {
            let told = self
                .clients
                .call(FIRST + PRODUCERS, &lists, REPLY_TIMEOUT)
                .await;
            if let Ok(lists @ [Reply::Array(_), Reply::Array(_), Reply::Array(_)]) = told.as_deref()
            {
                break [0, 1, 2].map(|at| numbers(&lists[at]));
            }
            if self.world.now_us() > deadline {
                let told = told.map(|all| all.iter().map(text).collect::<Vec<_>>());
                return self.blame(format!("no progress: the queues are not read: {told:?}"));
            }
            sleep(Duration::from_millis(50)).await;
        };
        let known = self.known();
        // Popped jobs are no longer in any list, so count their deliveries instead.
        let given = known.given.keys().copied();
        let given = given.filter(|job| queue_of(*job) == POPPED);
        let mut places: BTreeMap<u64, usize> = BTreeMap::new();
        for job in given.chain(popped).chain(moved).chain(taken.clone()) {
            *places.entry(job).or_default() += 1;
        }
        let mut wrong = Vec::new();
        for (job, count) in places.iter().filter(|(_, count)| **count > 1) {
            wrong.push(format!("job {job} is there {count} times"));
        }
        let is_refused =
            |job: &&u64| !matches!(known.made.get(*job), Some(made) if *made != Outcome::Refused);
        if let Some(job) = places.keys().find(is_refused) {
            wrong.push(format!("job {job} is there, but was refused"));
        }
        let is_moved = |job: &&u64| queue_of(**job) == MOVED;
        let untaken = |job: &&u64| !taken.contains(*job);
        if let Some(job) = known.given.keys().filter(is_moved).find(untaken) {
            wrong.push(format!("job {job} was given to a client, but not moved"));
        }
        let made = known.made.iter();
        let made = made.filter(|(_, made)| matches!(made, Outcome::Done(_)));
        let (moved, popped): (Vec<u64>, Vec<u64>) = made
            .map(|(job, _)| *job)
            .filter(|job| !places.contains_key(job))
            .partition(|job| is_moved(&job));
        if !moved.is_empty() || popped.len() > known.unanswered {
            wrong.push(format!(
                "jobs are lost: {moved:?}, and {popped:?} with {} unanswered pops",
                known.unanswered
            ));
        }
        self.world.note(format_args!(
            "{} jobs, {} given, {} lost with {} unanswered pops",
            known.made.len(),
            known.given.len(),
            popped.len(),
            known.unanswered
        ));
        drop(known);
        wrong.into_iter().for_each(|what| self.blame(what));
    }
}
