//! An exhaustive model of exactly-once forwarding, for one client's pipeline.
//!
//! **Real code:** `Run`, `Changes` and `Table`, with their encodings in entries and snapshots.
//!
//! **Abstracted:** the forwarder, the tickets and the fences. Their code needs a whole executor, so
//! the model restates the rules of `docs/internals/forwarding.md`. The log is a queue of uncommitted
//! writes, of which an election keeps any prefix. Scripts, blocking commands, watches, users, a full
//! table and the forwarder's timeout are not modelled.
//!
//! **Bounds:** [`SMALL`], or [`LARGE`] with `HOLDFAST_MODEL_BOUNDS=large`. Each is a pipeline of
//! reads and writes, and a number of [faults](world::Fault).

mod primary;
mod world;

use primary::{Request, Response};
use stateright::{Checker, HasDiscoveries, Model, Property};
use world::{Step, World};

type Bounds = (&'static str, u8);

const SMALL: &[Bounds] = &[("w", 2), ("wrw", 2)];
const LARGE: &[Bounds] = &[("rw", 3), ("wrww", 2)];

/// A rule of the protocol that the model can bypass.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Rule {
    /// A receipt is in the entry that has the write.
    SameEntry,
    /// A write also logs the replies of earlier reads.
    KeepReads,
    /// A reply waits for the commit.
    HoldReply,
    /// Snapshots include the table.
    Snapshot,
    /// A recovery ends its session.
    EndSession,
    /// A recovery on another link revokes the ticket.
    RevokeTicket,
    /// An `Open` with an outdated ticket is refused.
    CheckTicket,
    /// A recovery waits until the executed writes are committed.
    AwaitCommit,
    /// A primary that has not applied the ticket's index does not decide.
    LaterLeader,
    /// A ticket has the index of an entry of its own leadership.
    OwnIndex,
    /// A forgotten ticket is distinguished from one that has not written.
    RememberForgetting,
    /// `Close` is sent only when no recovery will follow.
    CloseLast,
}

type Removed = Option<Rule>;

const AT_MOST_ONCE: &str = "writes commit at most once, and in order";
const RIGHT_REPLIES: &str = "each reply matches the committed writes";
const CERTAIN: &str = "an outcome is open only if its record may have been discarded";
const ANSWERED: &str = "at rest, every command is answered";

struct Forwarding {
    pipeline: &'static str,
    faults: u8,
    removed: Removed,
}

impl Forwarding {
    fn writes(&self, position: usize) -> bool {
        self.pipeline.as_bytes()[position] == b'w'
    }

    fn has_right_replies(&self, world: &World) -> bool {
        let committed = &world.leader().committed;
        world.replies.iter().zip(0..).all(|(reply, position)| {
            let earlier = committed.iter().filter(|it| **it < position).count();
            reply.is_none_or(|it| {
                it == [position, earlier as u8]
                    && committed.contains(&position) == self.writes(position.into())
            })
        })
    }
}

impl Model for Forwarding {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::new()]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        world.steps(self, steps);
        world.faults(self, steps);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        next.take(self, step);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let (always, sometimes) = (Property::<Self>::always, Property::<Self>::sometimes);
        let mut all = vec![
            always(AT_MOST_ONCE, |_, world| {
                world.leader().committed.is_sorted_by(|a, b| a < b)
            }),
            always(RIGHT_REPLIES, Self::has_right_replies),
            always(CERTAIN, |_, world| {
                world.has_discarded || !world.replies.contains(&None)
            }),
            always(ANSWERED, |model, world| {
                let mut steps = Vec::new();
                world.steps(model, &mut steps);
                !steps.is_empty() || world.replies.len() == model.pipeline.len()
            }),
            sometimes("a new primary recovers every reply", |model, world| {
                matches!(world.next_response(), Some(Response::Executed(replies))
                    if world.connected > 0 && replies.iter().flatten().count() == model.pipeline.len())
            }),
            sometimes("a write is sent again", |_, world| {
                world.sessions > 1 && world.replies.is_empty()
            }),
            sometimes("a recovery waits for a commit", |_, world| {
                world.leader().links.iter().any(|it| it.recovery.is_some())
            }),
            sometimes("a command arrives after its fence", |_, world| {
                let mut fenced = world.leader().links.iter().filter(|it| it.ticket.is_none());
                fenced.any(|it| matches!(it.requests[..], [Request::Command(_), ..]))
            }),
        ];
        if self.faults > 1 {
            all.extend([
                sometimes("a deposed primary cannot decide", |_, world| {
                    matches!(world.next_response(), Some(Response::Retry))
                }),
                sometimes("a ticket is forgotten before the recovery", |_, world| {
                    matches!(world.next_response(), Some(Response::Unknown))
                }),
                sometimes("a recovery lacks a reply", |_, world| {
                    matches!(world.next_response(), Some(Response::Executed(it)) if it.contains(&None))
                }),
            ]);
        }
        all
    }
}

fn explore(
    (pipeline, faults): Bounds,
    removed: Removed,
    until: HasDiscoveries,
) -> impl Checker<Forwarding> {
    let model = Forwarding {
        pipeline,
        faults,
        removed,
    };
    model.checker().finish_when(until).spawn_bfs().join()
}

#[test]
fn forwarded_commands_take_effect_exactly_once() {
    let is_large = std::env::var("HOLDFAST_MODEL_BOUNDS").is_ok_and(|it| it == "large");
    let (mut states, mut explored) = (0, Vec::new());
    for &bounds in if is_large { LARGE } else { SMALL } {
        let checker = explore(bounds, None, HasDiscoveries::AnyFailures);
        checker.assert_properties();
        assert!(checker.is_done());
        states += checker.unique_state_count();
        explored.push(format!("pipeline={} faults={}", bounds.0, bounds.1));
    }
    println!(
        "model forwarding-receipts: {states} states, {}",
        explored.join("; ")
    );
}

/// Checks that `property` fails without `rule`, within a part of the small bounds.
fn check_without(rule: Rule, bounds: Bounds, property: &'static str) {
    let found = HasDiscoveries::AnyOf([property].into());
    explore(bounds, Some(rule), found).assert_any_discovery(property);
}

#[test]
fn a_receipt_in_a_later_entry_repeats_a_write() {
    check_without(Rule::SameEntry, ("w", 1), AT_MOST_ONCE);
}

#[test]
fn a_read_without_a_receipt_loses_its_reply() {
    check_without(Rule::KeepReads, ("wrw", 1), CERTAIN);
}

#[test]
fn an_early_reply_reports_an_uncommitted_write() {
    check_without(Rule::HoldReply, ("w", 1), RIGHT_REPLIES);
}

#[test]
fn a_snapshot_without_the_table_repeats_a_write() {
    check_without(Rule::Snapshot, ("w", 1), AT_MOST_ONCE);
}

#[test]
fn a_session_that_outlives_its_recovery_repeats_a_write() {
    check_without(Rule::EndSession, ("wrw", 1), AT_MOST_ONCE);
}

#[test]
fn a_ticket_that_outlives_a_recovery_repeats_a_write() {
    check_without(Rule::RevokeTicket, ("w", 1), AT_MOST_ONCE);
}

#[test]
fn an_unchecked_ticket_repeats_a_write() {
    check_without(Rule::CheckTicket, ("w", 1), AT_MOST_ONCE);
}

#[test]
fn a_recovery_before_the_commit_repeats_a_write() {
    check_without(Rule::AwaitCommit, ("w", 1), AT_MOST_ONCE);
}

#[test]
fn a_recovery_at_an_earlier_leader_repeats_a_write() {
    check_without(Rule::LaterLeader, ("w", 2), AT_MOST_ONCE);
}

#[test]
fn a_ticket_with_an_inherited_index_repeats_a_write() {
    check_without(Rule::OwnIndex, ("w", 2), AT_MOST_ONCE);
}

#[test]
fn a_forgotten_ticket_that_looks_new_repeats_a_write() {
    check_without(Rule::RememberForgetting, ("w", 2), AT_MOST_ONCE);
}

#[test]
fn closing_before_the_recovery_repeats_a_write() {
    check_without(Rule::CloseLast, ("w", 2), AT_MOST_ONCE);
}
