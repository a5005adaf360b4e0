//! Fault-free migrations. They must succeed however long they take, and each side must send
//! heartbeats regularly but not excessively.

use holdfast_ids::{JobId, SlotRanges};

use super::check;
use super::world::{World, limits, node_id, shard_id};

const JOB: JobId = JobId([0xca; 20]);
const STEP_MS: u64 = 100;

/// Parameters that determine how long a migration takes.
struct Scenario {
    keys: u64,
    /// Seconds between two snapshot keys.
    key_s: u64,
    /// The source is prevented from pausing until this many seconds have passed.
    held_s: u64,
    /// Client writes per second.
    writes: u64,
}

impl World {
    /// Commits and delivers everything pending, without advancing time.
    fn carry_out(&mut self) {
        loop {
            let is_idle = self.links.iter().all(|link| {
                let is_empty = link.forth.is_empty() && link.back.is_empty();
                is_empty && link.from_open && link.to_open
            });
            let mut shards = self.shards.iter();
            if is_idle && self.net.is_empty() && shards.all(|s| s.committed == s.log.len()) {
                return;
            }
            (0..self.shards.len()).for_each(|shard| self.commit(shard));
            self.deliver_on_link();
            self.deliver_packet();
        }
    }

    /// Migrates slot 0 from shard 0 to shard 1. Returns the duration in seconds.
    fn migrate_without_faults(&mut self, course: &Scenario) -> Result<u64, String> {
        self.healing = true;
        for id in 1..=course.keys {
            self.execute(0, 0, id, true);
        }
        let now = self.now();
        let jobs = &mut self.shards[0].migrations;
        jobs.start(JOB, SlotRanges::single(0), shard_id(1), node_id(1), now)?;
        jobs.source(JOB, now, |it| it.hold_pause(true, now));
        self.drive(0);
        for step in 1..=6000 {
            self.now_ms += STEP_MS;
            let (now, s) = (self.now(), step * STEP_MS / 1000);
            if (step * STEP_MS).is_multiple_of(1000) {
                if s.is_multiple_of(course.key_s) {
                    self.snapshot_step(0);
                }
                for _ in 0..course.writes {
                    let id = 1000 + self.fresh();
                    if self.serves(0, 0) && self.shards[0].paused.is_empty() {
                        self.execute(0, 0, id, true);
                    }
                }
                check::always(self)?;
                if s == course.held_s {
                    let jobs = &mut self.shards[0].migrations;
                    jobs.source(JOB, now, |it| it.hold_pause(false, now));
                    self.drive(0);
                }
            }
            // Test both ways of ticking: only when a timeout is due, and on every step. A driver
            // may do either.
            match course.key_s.is_multiple_of(2) {
                true => self.tick_all(),
                false => (0..2).for_each(|shard| {
                    self.shards[shard].migrations.on_tick(now);
                    self.drive(shard);
                }),
            }
            self.carry_out();
            if self.shards[1].slots.owns(0) && self.shards[0].slots.handed_off().is_empty() {
                return Ok(s);
            }
            let views = self.shards[0].migrations.views();
            if let Some(view) = views.first().filter(|view| view.state == "failed") {
                return Err(format!("failed after {s} s: {}", view.message));
            }
        }
        Err(format!("not over within ten minutes{}", self.describe()))
    }
}

#[test]
fn a_move_may_take_as_long_as_it_needs() {
    let silence_s = limits().silence_timeout_ms / 1000;
    let long = silence_s * 3;
    for (keys, key_s, held_s, writes) in [
        (3, 1, 5, 0),
        // A slow snapshot.
        (20, silence_s / 2, 1, 0),
        (3, silence_s * 2 + 1, 1, 0),
        // An idle link.
        (3, 1, long, 0),
        (0, 2, long, 0),
        // Continuous client writes.
        (3, 1, long, 1),
        (3, 2, 1, 20),
        (20, silence_s / 4, 1, 2),
    ] {
        let course = Scenario {
            keys,
            key_s,
            held_s,
            writes,
        };
        let mut world = World::new(0, None);
        let what = format!("{keys} keys, one in {key_s} s, {writes} writes, held for {held_s} s");
        let s = match world.migrate_without_faults(&course) {
            Ok(s) => s,
            Err(error) => panic!("{what}: {error}"),
        };
        let least = held_s.max(keys.saturating_sub(1) * key_s);
        assert!(
            (least..least + 2 * key_s + 20).contains(&s),
            "{what}: {s} s"
        );
        // The upper bound allows for `ACK`s of data in addition to heartbeats.
        for (side, said) in ["source", "target"].into_iter().zip(world.acks) {
            let most = s + keys + 2 * writes * s + 10;
            assert!(
                (s / 2..most).contains(&said),
                "{what}: {said} ACKs of the {side}"
            );
        }
    }
}
