//! An exhaustive model of one slot that moves between two durable shards.
//!
//! **Real code:** `Migrations`, `SourceJob`, `TargetJob` and `ShardSlots`.
//!
//! **Abstracted:** the driver, which follows the requirements in the crate's documentation. A log
//! is a queue of uncommitted entries, of which a failover keeps any prefix. A deposed primary stops
//! at once. A snapshot is one item, any timer can fire at any time, and there are no heartbeats or
//! flow control. Key-by-key migrations, operators' records and rebuilt shards are not modelled.
//!
//! **Bounds:** [`SMALL`], or [`LARGE`] with `HOLDFAST_MODEL_BOUNDS=large`. A later job repeats a
//! failed one or moves the slot back. A fault is a failover, a cancellation, a cut link, a timeout,
//! an expired pause, or a request that is lost, late or unanswered.

mod primary;
mod world;

use holdfast_slot_migration::{JobOutcome, SlotRecord};
use stateright::{Checker, HasDiscoveries, Model, Property};

use primary::Side;
use world::{Entry, FIRST_KEY, Stage, Step, World};

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
struct Bounds {
    jobs: u8,
    writes: u8,
    faults: u8,
}

const fn bounds(jobs: u8, writes: u8, faults: u8) -> Bounds {
    Bounds {
        jobs,
        writes,
        faults,
    }
}

const SMALL: [Bounds; 2] = [bounds(1, 1, 2), bounds(2, 0, 1)];
const LARGE: [Bounds; 2] = [bounds(1, 2, 4), bounds(2, 1, 2)];

/// A rule of the protocol that the driver can bypass.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Rule {
    /// Writes after the start of the snapshot are streamed.
    Capture,
    /// Writes wait from the end of the stream.
    Pause,
    /// `HandOff` is not proposed once the pause has expired.
    CheckPause,
    /// The target commits `Staged` before it requests the slot.
    CommitBeforeRequest,
    /// The source commits `HandOff` before it grants the slot.
    CommitBeforeGrant,
    /// A target that has all data aborts only if the source says so.
    AskBeforeAbort,
    /// The source commits `Abort` before it reports an undecided job as aborted.
    AbortBeforeAnswer,
    /// Only a primary with a lease answers requests.
    Lease,
    /// A new primary resumes the jobs in its log.
    Resume,
}

const ONE_OWNER: &str = "at most one shard owns the slot";
const NO_LOST_WRITE: &str = "the owner, or else some shard, has exactly the committed writes";
const SETTLES: &str = "at rest, a shard accepts writes, and no job or hidden key is left";

struct Handoff(Bounds, Option<Rule>);

impl Model for Handoff {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self.0, self.1)]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        world.steps(steps);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        next.take(step);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let (always, sometimes) = (Property::<Self>::always, Property::<Self>::sometimes);
        let mut all = vec![
            always(ONE_OWNER, |_, world| {
                !world.shards.iter().all(|it| it.primary.is_owner)
            }),
            always(NO_LOST_WRITE, |_, world| {
                match world.shards.iter().find(|it| it.primary.is_owner) {
                    Some(owner) => owner.keys == world.written,
                    None => (0..2).any(|shard| has_staged_all(world, shard)),
                }
            }),
            always(SETTLES, |_, world| {
                !world.is_quiescent() || is_settled(world)
            }),
            sometimes("a target in doubt learns of a handoff", |_, world| {
                target_learns(world, JobOutcome::HandedOff)
            }),
            sometimes("a target in doubt learns of an abort", |_, world| {
                target_learns(world, JobOutcome::Aborted)
            }),
            sometimes("an abort races with a handoff", |_, world| {
                use SlotRecord::{Abort, HandOff};
                let log = &world.shards[0].uncommitted[..];
                matches!(
                    log,
                    [Entry::Record(HandOff { .. }), Entry::Record(Abort { .. })]
                )
            }),
            sometimes("a request outlives its job", |_, world| {
                matches!(world.calls[..], [call] if call.stage == Stage::Late) && is_settled(world)
            }),
        ];
        if self.0.writes > 0 {
            all.push(sometimes("a write moves with the slot", |_, world| {
                world.written != FIRST_KEY && !world.shards.iter().any(|it| it.primary.is_owner)
            }));
        }
        if self.0.jobs > 1 {
            all.push(sometimes("the slot moves back", |_, world| {
                world.shards[0].primary.is_owner && world.jobs.iter().any(|it| it.source == 1)
            }));
        }
        all
    }
}

fn has_staged_all(world: &World, shard: usize) -> bool {
    let it = &world.shards[shard];
    it.keys == world.written && !it.primary.slots().stagings().is_empty()
}

fn is_settled(world: &World) -> bool {
    let mut shards = world.shards.iter();
    (0..2).any(|shard| world.accepts_writes(shard))
        && shards.all(|it| (it.primary.is_owner || it.keys == 0) && it.primary.is_idle())
}

fn target_learns(world: &World, outcome: JobOutcome) -> bool {
    let answer = (Side::Target, Stage::Answered(Some(outcome)));
    world.calls.iter().any(|it| (it.from, it.stage) == answer)
}

#[test]
fn a_slot_has_one_owner_and_loses_no_write() {
    let is_large = std::env::var("HOLDFAST_MODEL_BOUNDS").is_ok_and(|it| it == "large");
    let (all, mut states) = (if is_large { LARGE } else { SMALL }, 0);
    for bounds in all {
        let checker = Handoff(bounds, None).checker();
        let checker = checker
            .finish_when(HasDiscoveries::AnyFailures)
            .spawn_bfs()
            .join();
        checker.assert_properties();
        assert!(checker.is_done());
        states += checker.unique_state_count();
    }
    let all = all.map(|it| format!("jobs={} writes={} faults={}", it.jobs, it.writes, it.faults));
    println!("model slot-handoff: {states} states, {}", all.join("; "));
}

/// Checks that `property` fails without `rule`, within a part of the small bounds.
fn check_without(rule: Rule, bounds: Bounds, property: &'static str) {
    let found = HasDiscoveries::AnyOf([property].into());
    let checker = Handoff(bounds, Some(rule)).checker().finish_when(found);
    checker.spawn_bfs().join().assert_any_discovery(property);
}

#[test]
fn a_write_that_is_not_streamed_is_lost() {
    check_without(Rule::Capture, bounds(1, 1, 0), NO_LOST_WRITE);
}

#[test]
fn a_write_that_is_not_paused_is_lost() {
    check_without(Rule::Pause, bounds(1, 1, 0), NO_LOST_WRITE);
}

#[test]
fn a_handoff_after_an_expired_pause_loses_a_write() {
    check_without(Rule::CheckPause, bounds(1, 1, 1), NO_LOST_WRITE);
}

#[test]
fn a_request_before_the_commit_loses_the_keys() {
    check_without(Rule::CommitBeforeRequest, bounds(1, 0, 1), NO_LOST_WRITE);
}

#[test]
fn a_grant_before_the_commit_makes_two_owners() {
    check_without(Rule::CommitBeforeGrant, bounds(1, 0, 0), ONE_OWNER);
}

#[test]
fn a_target_that_aborts_in_doubt_loses_the_keys() {
    check_without(Rule::AskBeforeAbort, bounds(1, 0, 1), NO_LOST_WRITE);
}

#[test]
fn an_uncommitted_answer_loses_the_keys() {
    check_without(Rule::AbortBeforeAnswer, bounds(1, 0, 1), NO_LOST_WRITE);
}

#[test]
fn an_answer_without_a_lease_loses_the_keys() {
    check_without(Rule::Lease, bounds(1, 0, 2), NO_LOST_WRITE);
}

#[test]
fn a_job_that_is_not_resumed_never_ends() {
    check_without(Rule::Resume, bounds(1, 0, 1), SETTLES);
}
