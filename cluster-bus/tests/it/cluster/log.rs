//! Tests for log messages about other nodes.

use super::third;
use crate::world::{World, config, name, shard};
use holdfast_cluster_bus::{BusConfig, Failover, Reach};
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use tracing::field::{Field, Visit};
use tracing::{Dispatch, Event, Metadata, Subscriber, span};

/// A subscriber that captures log messages.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    /// Captures the messages that this thread logs while `f` runs.
    fn keep_while(&self, f: impl FnOnce()) {
        // Register a second subscriber to work around `tracing`'s callsite cache. With only one,
        // the first thread to reach a log statement decides for all threads whether it is enabled,
        // and that thread may belong to another test without a subscriber. With two, `tracing`
        // consults both.
        let _second = Dispatch::new(self.clone());
        tracing::subscriber::with_default(self.clone(), f);
    }
}

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, _: &Field, value: &dyn Debug) {
        self.0 = format!("{value:?}");
    }
}

impl Subscriber for Log {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line(String::new());
        event.record(&mut line);
        self.0.lock().unwrap().push(line.0);
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

#[test]
fn log_uses_human_nodenames() {
    let mut world = World::settled(4, |n| BusConfig {
        human_nodename: match n {
            2 => "third".into(),
            _ => String::new(),
        },
        ..config(n)
    });
    let log = Log::default();
    log.keep_while(|| {
        // The remaining nodes are not a majority, so they only suspect the dead ones.
        world.kill(0);
        world.kill(1);
        world.run(6000);
        world.restart(0);
        world.run(6000);
    });
    let (first, third, fourth) = (name(0), name(2), name(3));
    let lines = log.0.lock().unwrap();
    for line in [
        format!("Sending ping packet to node {third} (third) on outbound link"),
        format!("Sending ping packet to node {fourth} (127.0.0.1:7003) on outbound link"),
        format!("Node {third} (third) reported node {first} (127.0.0.1:7000) as not reachable."),
        format!(
            "Node {fourth} (127.0.0.1:7003) reported node {first} (127.0.0.1:7000) is back online."
        ),
    ] {
        assert!(lines.contains(&line), "{line}");
    }
}

/// Each peer must warn once about a node whose clock is far ahead, because keys expire by their
/// primary's clock.
#[test]
fn a_clock_that_is_far_ahead_is_reported() {
    for (ahead_ms, told) in [(3000, 0), (60_000, 2)] {
        let mut world = World::settled(3, config);
        let log = Log::default();
        log.keep_while(|| {
            world.ahead_ms.insert(1, ahead_ms);
            world.run(6000);
        });
        let begin = format!("The clock of node {} (127.0.0.1:7001) is ", name(1));
        let lines = log.0.lock().unwrap();
        let warnings = lines.iter().filter(|line| line.starts_with(&begin));
        assert_eq!(warnings.count(), told, "{lines:?}");
    }
}

/// Builds three primaries, with nodes 3 and 4 as replicas of node 0.
fn with_replicas() -> World {
    let mut world = World::new(5, config);
    for n in 0..3 {
        world.buses[n]
            .add_slots(&third(n as u16), world.now)
            .unwrap();
    }
    world.meet_all();
    world.run(12_000);
    for replica in [3, 4] {
        world.buses[replica].replicate(&name(0), true).unwrap();
        world.settle();
    }
    world.offsets[0] = 100;
    world.run(12_000);
    world
}

/// An observer must log a failover with Valkey's wording, because tools and operators search the
/// log for it. Here the observer learns of the failover from the old primary instead of the new
/// one.
#[test]
fn log_reports_failover_announced_first_by_old_primary() {
    let mut world = with_replicas();
    assert!(world.buses[1].set_importing(0, &name(0)));
    assert!(world.buses[1].set_migrating(6000, &name(0)));
    let shows = |world: &World, peer: usize| {
        let open = format!("[0-<-{0}] [6000->-{0}]\n", name(peer));
        world.buses[1]
            .describe_all(Reach::default(), world.now)
            .contains(&open)
    };
    assert!(shows(&world, 0));
    let log = Log::default();
    log.keep_while(|| {
        world.cut = [(1, 3), (3, 4)].into();
        let now = world.now;
        world.buses[3].fail_over(Failover::Takeover, now).unwrap();
        world.run(300);
    });
    assert!(shows(&world, 3));
    let next = world.buses[1].node(&name(3)).unwrap();
    assert!(!next.replica && next.slots == third(0));
    let (old, new, shard) = (name(0), name(3), shard(0));
    let lines = log.0.lock().unwrap();
    for begin in [
        format!(
            "A failover occurred in shard {shard}; node {old} (127.0.0.1:7000) lost 5461 slot(s) \
             and failed over to node {new} (127.0.0.1:7003) with a config epoch of "
        ),
        format!(
            "Failover occurred in migration source. Update importing source for slot 0 to node \
             {new} (127.0.0.1:7003) in shard {shard}."
        ),
        format!(
            "A failover occurred in migration target. Update migrating target of 1 slot(s) to node \
             {new} (127.0.0.1:7003) in shard {shard}."
        ),
        format!("I'm a sub-replica! Reconfiguring myself as a replica of {new} from {old}"),
    ] {
        assert!(lines.iter().any(|line| line.starts_with(&begin)), "{begin}");
    }
}

#[test]
fn log_explains_denied_votes() {
    let mut world = with_replicas();
    let log = Log::default();
    log.keep_while(|| {
        world.buses[1].bump_epoch();
        world.run(1000);
        // Node 3 misses its primary's new epoch.
        world.cut = [(0, 3), (1, 3), (2, 3), (3, 4)].into();
        assert!(world.buses[0].bump_epoch().1);
        world.run(500);
        world.kill(0);
        world.cut.clear();
        for _ in 0..2 {
            let now = world.now;
            world.buses[3].fail_over(Failover::Force, now).unwrap();
            world.run(500);
        }
    });
    // The `UPDATE` corrected node 3's epoch, so its second attempt won.
    world.agreed(0, 3);
    let replica = format!("{} (127.0.0.1:7003)", name(3));
    let lines = log.0.lock().unwrap();
    for (begin, end) in [
        (
            format!("Failover auth denied to {replica}: slot 0 epoch ("),
            ")",
        ),
        (
            format!("Node {replica} has old slots configuration, sending an UPDATE message about "),
            ")",
        ),
        (
            "Failover election in progress for epoch ".into(),
            "Resetting the election.",
        ),
    ] {
        let is_it = |line: &String| line.starts_with(&begin) && line.ends_with(end);
        assert!(lines.iter().any(is_it), "{begin}");
    }
}
