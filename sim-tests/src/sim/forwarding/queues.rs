//! Workers in blocking commands, which together must receive every job exactly once.

use super::Run;
use super::client::Client;
use crate::rng::Rng;
use std::cell::{Cell, RefCell};

const QUEUES: usize = 4;
/// The queue that is a stream. The others are lists.
const STREAM: usize = 1;

struct Job {
    queue: usize,
    is_acknowledged: bool,
    is_taken: bool,
}

/// The jobs of a run, by number.
#[derive(Default)]
pub struct Queues {
    jobs: RefCell<Vec<Job>>,
    /// For each queue, the number of pops that failed with an excuse. Each may have lost a job.
    failed_pops: RefCell<[usize; QUEUES]>,
    is_closed: Cell<bool>,
}

impl Queues {
    /// Returns the number of a new job, and the command that queues it.
    pub fn new_job(&self, rng: &mut Rng) -> (usize, String) {
        let mut jobs = self.jobs.borrow_mut();
        let (job, queue) = (jobs.len(), rng.index(QUEUES));
        jobs.push(Job {
            queue,
            is_acknowledged: false,
            is_taken: false,
        });
        match queue {
            STREAM => (job, format!("XADD {} * job {job}", key(queue))),
            _ => (job, format!("LPUSH {} {job}", key(queue))),
        }
    }

    pub fn acknowledge(&self, jobs: &[usize]) {
        for job in jobs {
            self.jobs.borrow_mut()[*job].is_acknowledged = true;
        }
    }

    /// Lets the workers stop once their queues are empty.
    pub fn close(&self) {
        self.is_closed.set(true);
    }

    /// Records a worker's reply. Returns `None` unless it has a job that was waiting in `queue`.
    fn take(&self, queue: usize, reply: &str) -> Option<()> {
        let number: usize = reply.rsplit(' ').next()?.parse().ok()?;
        let mut jobs = self.jobs.borrow_mut();
        jobs.get_mut(number)
            .filter(|it| it.queue == queue && !it.is_taken)?
            .is_taken = true;
        Some(())
    }

    /// Checks that the workers have received the acknowledged jobs.
    pub fn check(&self, run: &Run) {
        let jobs = self.jobs.borrow();
        for (queue, failed_pops) in self.failed_pops.borrow().iter().enumerate() {
            let is_lost = |it: &Job| it.queue == queue && it.is_acknowledged && !it.is_taken;
            let lost: Vec<usize> = (0..jobs.len()).filter(|n| is_lost(&jobs[*n])).collect();
            if lost.len() > *failed_pops {
                run.problem(format!("jobs {lost:?} of {} are lost", key(queue)));
            }
        }
    }
}

fn key(queue: usize) -> String {
    format!("{{o{queue}}}jobs")
}

/// Returns each worker's queue and machine. A queue's workers share a machine, so that an excused
/// failure cannot hide a loss elsewhere.
pub fn workers(proxy: usize) -> [(usize, usize); 5] {
    [
        (0, proxy),
        (0, proxy),
        (STREAM, proxy),
        (2, proxy - 1),
        (3, 0),
    ]
}

/// Creates the stream and its consumer group.
pub async fn create(mut client: Client) {
    client
        .call(&[format!("XGROUP CREATE {} g 0 MKSTREAM", key(STREAM))])
        .await;
}

/// Takes jobs until the queue is closed and empty.
pub async fn work(mut client: Client, queue: usize) {
    let (run, key) = (client.run.clone(), key(queue));
    while !run.has_failed() {
        if !client.connect().await {
            continue;
        }
        let ms: u64 = *client.rng.pick(&[300, 2000]);
        let seconds = ms as f64 / 1000.0;
        let line = match queue {
            STREAM => format!("XREADGROUP GROUP g w COUNT 1 BLOCK {ms} STREAMS {key} >"),
            _ if client.rng.chance(0.3) => format!("BLMOVE {key} {key}:taken RIGHT LEFT {seconds}"),
            _ => format!("BRPOP {key} {seconds}"),
        };
        let (was_closed, sent_us) = (run.queues.is_closed.get(), run.world.now_us());
        let Some(reply) = client.call(&[line]).await.map(|it| it.concat()) else {
            run.queues.failed_pops.borrow_mut()[queue] += 1;
            continue;
        };
        let waited_ms = (run.world.now_us() - sent_us) / 1000;
        if reply != "(nil)" {
            if run.queues.take(queue, &reply).is_none() {
                client.problem(&format!(
                    "received {reply:.60}, which was not waiting in {key}"
                ));
            }
        } else if waited_ms < ms * 9 / 10 {
            client.problem(&format!("timed out after {waited_ms} ms instead of {ms}"));
        } else if was_closed {
            return;
        }
    }
}
