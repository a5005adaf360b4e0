//! The checked workload: registers, counters, append-only lists and transactions, with each object
//! in its own slot.

use super::world::World;
use crate::check::model::Op;
use crate::plan::Subject;
use crate::record::Outcome;
use crate::rng::Rng;
use madsim::time::sleep;
use std::time::Duration;

/// A system under test that executes operations.
pub trait Service: Clone + Send + Sync + 'static {
    /// Makes one attempt at an operation on behalf of a client.
    fn attempt(&self, client: usize, object: u32, op: &Op) -> impl Future<Output = Outcome> + Send;
}

/// The type of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `SET`, `GET`.
    Register,
    /// `SET`, `GET`, `DEL`.
    Deletable,
    /// `INCR`, `GET`.
    Counter,
    /// `RPUSH`, `LRANGE`.
    List,
    /// A `MULTI`/`EXEC` transaction of two `SET`s or two `GET`s.
    Pair,
}

impl Kind {
    /// Returns the kind of an object, which follows from its number.
    pub fn of(object: u32) -> Kind {
        match object % 6 {
            0 => Kind::Register,
            1 => Kind::Counter,
            2 | 5 => Kind::List,
            3 => Kind::Pair,
            _ => Kind::Deletable,
        }
    }

    /// Returns the operation that reads the whole object.
    pub fn read(self) -> Op {
        match self {
            Kind::Register | Kind::Deletable | Kind::Counter => Op::Get(0),
            Kind::List => Op::LRange(0),
            Kind::Pair => Op::Txn(vec![Op::Get(0), Op::Get(1)]),
        }
    }

    /// Returns a write operation. `value` must be unique in the history.
    pub fn write(self, value: u64) -> Op {
        match self {
            Kind::Register | Kind::Deletable => Op::Set(0, value),
            Kind::Counter => Op::Incr(0),
            Kind::List => Op::RPush(0, value),
            Kind::Pair => Op::Txn(vec![Op::Set(0, value), Op::Set(1, value)]),
        }
    }

    fn draw(self, rng: &mut Rng, value: u64, mood: AccessPattern) -> Op {
        match rng.below(10) {
            _ if mood != AccessPattern::Mixed => self.read(),
            0..=4 => self.read(),
            5 if self == Kind::Deletable => Op::Del(0),
            _ => self.write(value),
        }
    }
}

/// A client's current access pattern. Read-only phases exist to catch stale reads: a client that
/// only reads stays with a deposed leader for as long as it responds, whereas a write would time
/// out and send the client to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessPattern {
    Mixed,
    /// Repeatedly reads one object.
    Watches(u32),
}

impl AccessPattern {
    fn draw(rng: &mut Rng, objects: u32) -> AccessPattern {
        match rng.below(4) {
            0 => AccessPattern::Watches(favoured(rng, objects)),
            _ => AccessPattern::Mixed,
        }
    }
}

/// Picks a random object, skewed toward low numbers so that some objects are contended.
fn favoured(rng: &mut Rng, objects: u32) -> u32 {
    let objects = u64::from(objects);
    (rng.below(objects) * rng.below(objects) / objects) as u32
}

/// Maximum number of attempts for a rejected operation. The limit on the random delay between
/// attempts doubles from 5 ms up to 100 ms.
const TRIES: u32 = 60;

/// Performs `op`, retrying while it is rejected, and records it as a single operation.
pub async fn perform(
    world: &World,
    service: &impl Service,
    rng: &mut Rng,
    client: usize,
    object: u32,
    op: &Op,
) -> Outcome {
    let object = world.present(object).await;
    let id = world.record.call(world.now_us(), client, object, op);
    let mut outcome = Outcome::Refused;
    for attempt in 0..TRIES {
        outcome = service.attempt(client, object, op).await;
        if outcome != Outcome::Refused || world.is_past(object) {
            break;
        }
        let most = (5u64 << attempt.min(5)).min(100);
        sleep(Duration::from_millis(rng.range(1, most))).await;
        if world.chaos_over() && attempt > 5 && client != FINISHER {
            break;
        }
    }
    world.record.done(world.now_us(), client, id, &outcome);
    outcome
}

/// Runs one client until the fault phase ends.
pub async fn client(
    world: World,
    service: impl Service,
    client: usize,
    objects: u32,
    mut rng: Rng,
) {
    let mut n = 0;
    // Long runs test the operator's changes, and more requests would only cost time.
    let is_long = matches!(world.plan.subject, Subject::Members | Subject::Shapes);
    let think_us = *rng.pick(&[6_000, 15_000, 40_000]) * if is_long { 4 } else { 1 };
    let mut mood = AccessPattern::draw(&mut rng, objects);
    while !world.chaos_over() {
        n += 1;
        if n % 100 == 0 {
            mood = AccessPattern::draw(&mut rng, objects);
        }
        let object = match mood {
            AccessPattern::Watches(object) => object,
            AccessPattern::Mixed => favoured(&mut rng, objects),
        };
        let object = (object + world.plan.stress.hot_object) % objects;
        let value = (client as u64 + 1) * 1_000_000 + n;
        let op = match is_reader(client) {
            true => Kind::of(object).read(),
            false => Kind::of(object).draw(&mut rng, value, mood),
        };
        perform(&world, &service, &mut rng, client, object, &op).await;
        sleep(Duration::from_micros(rng.range(think_us / 2, think_us * 2))).await;
    }
}

/// The ID of the first client that only reads, at replicas or through the proxy.
pub const FIRST_READER: usize = 40;

/// Returns whether a client only reads, and sends `READONLY` to the nodes.
pub fn is_reader(client: usize) -> bool {
    (FIRST_READER..FIRST_READER + 10).contains(&client)
}

/// Returns the IDs of the run's checked clients.
pub fn clients(world: &World) -> impl Iterator<Item = usize> + use<> {
    (0..world.plan.clients).chain(FIRST_READER..FIRST_READER + world.plan.replica_readers())
}

/// Returns the machine to which a reader connects next. The first one uses the proxy.
pub fn machine_of_reader(world: &World, client: usize, rng: &mut Rng) -> usize {
    let proxy = world.plan.proxy().filter(|_| client == FIRST_READER);
    proxy.unwrap_or_else(|| rng.index(world.plan.data_machines().end))
}

/// The ID of the client that runs the final checks after healing.
pub const FINISHER: usize = 99;

/// Time after healing within which every object must be writable and readable, in µs.
const PROGRESS_US: u64 = 30_000_000;

/// Checks liveness after healing by writing and reading every object once more.
pub async fn finish(world: World, service: impl Service, objects: u32, mut rng: Rng) {
    let deadline = world.now_us() + PROGRESS_US;
    for object in 0..objects {
        for (i, op) in [
            Kind::of(object).write(u64::from(object) + 1),
            Kind::of(object).read(),
        ]
        .iter()
        .enumerate()
        {
            loop {
                let outcome = perform(&world, &service, &mut rng, FINISHER, object, op).await;
                // An unanswered write may have taken effect, so it is not retried.
                if matches!(outcome, Outcome::Done(_)) || (i == 0 && outcome == Outcome::Unknown) {
                    break;
                }
                if world.now_us() > deadline {
                    let late = format!(
                        "no progress: {op:?} of object {object} is not answered {}s after healing",
                        PROGRESS_US / 1_000_000
                    );
                    world.record.problem(world.now_us(), late);
                    return;
                }
            }
        }
    }
}
