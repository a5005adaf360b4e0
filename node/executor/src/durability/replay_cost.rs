//! Decides when to take a snapshot because replaying the log would slow down a restart.
//!
//! The log's size says little about that: a `ZUNIONSTORE` of a few bytes can run for a second. So
//! the node adds up the time that it spent on the writes since its last snapshot, and compares it
//! with the time to load a snapshot.

use std::time::Duration;

/// A snapshot is due when the replay time exceeds the load time divided by this.
const LOAD_PER_REPLAY: u32 = 3;
/// Minimum interval between snapshots, as a multiple of the executor time of one. This keeps their
/// cost negligible for writing clients.
const INTERVAL_BUSY: u32 = 400;
/// The same while clients hardly write. It limits the load on the disk.
const INTERVAL_IDLE: u32 = 2;
/// The interval does not apply once the replay takes this many times as long as a snapshot.
const REPLAY_PER_SNAPSHOT_MAX: u32 = 40;
/// The node counts as idle if writes took less than `IDLE_WORK_MAX` in the last `IDLE_WINDOW`.
const IDLE_WINDOW: Duration = Duration::from_secs(1);
const IDLE_WORK_MAX: Duration = Duration::from_millis(10);
/// The delay after a slot migration, because resharding consists of several in a row.
const MIGRATION_GAP: Duration = Duration::from_secs(5);
/// The assumed time per cold value in a replay, whose reads overlap.
const READ_NS: u64 = 20_000;

/// Estimates the time to load or write a snapshot.
pub(crate) fn load_time(keys: usize, memory_bytes: u64) -> Duration {
    Duration::from_nanos(keys as u64 * 100 + memory_bytes)
}

/// The cost of the log since the last snapshot, and the cost of that snapshot.
#[derive(Debug, Default)]
pub(crate) struct ReplayCost {
    /// Time spent on writes since the process started.
    total: Duration,
    /// The value of `total` when the last completed snapshot began.
    covered: Duration,
    /// The value of `total` when the running snapshot began.
    covering: Duration,
    /// The last argument of [`ReplayCost::set_command_time`].
    commands_ns: u64,
    /// Executor time of the running or last snapshot.
    snapshot_time: Duration,
    /// Monotonic time at which a snapshot was last requested or completed.
    last_snapshot: Option<Duration>,
    /// The start of the current idle window, and the value of `total` at that time.
    window: (Duration, Duration),
    was_idle: bool,
    not_before: Duration,
}

impl ReplayCost {
    /// Returns the estimated time to replay the entries after the last snapshot.
    pub fn replay(&self) -> Duration {
        self.total - self.covered
    }

    /// Adds the time that applying some entries took.
    pub fn add_replay(&mut self, took_ns: u64) {
        self.total += Duration::from_nanos(took_ns);
    }

    /// Adds the time that a replay would wait for `count` cold values.
    pub fn add_reads(&mut self, count: u64) {
        self.add_replay(count * READ_NS);
    }

    /// Accounts for a primary's own writes. `total_ns` is the execution time of all write commands
    /// so far, which drops to zero when the statistics are reset.
    pub fn set_command_time(&mut self, total_ns: u64) {
        let before = std::mem::replace(&mut self.commands_ns, total_ns);
        self.add_replay(total_ns.checked_sub(before).unwrap_or(total_ns));
    }

    pub fn on_migration(&mut self, now: Duration) {
        self.not_before = now + MIGRATION_GAP;
    }

    pub fn on_snapshot_begun(&mut self) {
        self.covering = self.total;
        self.snapshot_time = Duration::ZERO;
    }

    pub fn on_snapshot_step(&mut self, took_ns: u64) {
        self.snapshot_time += Duration::from_nanos(took_ns);
    }

    pub fn on_snapshot_done(&mut self, now: Duration) {
        self.covered = self.covering;
        self.last_snapshot = Some(now);
    }

    /// Returns whether the writes since the running snapshot began already justify the next one.
    pub fn is_overdue(&self, load: Duration, accepted: Duration) -> bool {
        !accepted.is_zero() && self.total - self.covering > accepted.max(load / LOAD_PER_REPLAY)
    }

    /// Returns whether to request a snapshot at monotonic time `now`. `load` is the current
    /// [`load_time`], and `accepted` is a replay time that never justifies a snapshot.
    pub fn poll_snapshot(&mut self, now: Duration, load: Duration, accepted: Duration) -> bool {
        let (began, total) = self.window;
        let is_idle = self.total - total < IDLE_WORK_MAX;
        if now >= began + IDLE_WINDOW {
            (self.window, self.was_idle) = ((now, self.total), is_idle);
        }
        let factor = match is_idle && self.was_idle {
            true => INTERVAL_IDLE,
            false => INTERVAL_BUSY,
        };
        let (replay, cost) = (self.replay(), self.snapshot_time.max(load));
        let last = self.last_snapshot.get_or_insert(now);
        let is_affordable = now >= *last + cost * factor || replay > cost * REPLAY_PER_SNAPSHOT_MAX;
        let is_due = now >= self.not_before
            && is_affordable
            && replay > accepted.max(load / LOAD_PER_REPLAY);
        if is_due {
            *last = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCEPTED: Duration = Duration::from_millis(400);

    #[test]
    fn a_snapshot_is_overdue_once_the_next_one_is_needed() {
        let mut cost = ReplayCost::default();
        cost.add_reads(100_000);
        cost.on_snapshot_begun();
        assert!(!cost.is_overdue(ACCEPTED, ACCEPTED));
        cost.add_reads(100_000);
        assert!(cost.is_overdue(ACCEPTED, ACCEPTED));
        assert!(!cost.is_overdue(ACCEPTED, Duration::ZERO));
    }

    /// Simulates `seconds` in ticks of 100 ms. Writes take `write_ms(tick)` in each tick, and a
    /// snapshot takes `load_ms`. Returns the number of snapshots and the final replay time.
    fn simulate(seconds: u64, load_ms: u64, write_ms: impl Fn(u64) -> u64) -> (u64, Duration) {
        let (mut cost, mut snapshots) = (ReplayCost::default(), 0);
        for tick in 0..seconds * 10 {
            let now = Duration::from_millis(tick * 100);
            cost.add_replay(write_ms(tick) * 1_000_000);
            if cost.poll_snapshot(now, Duration::from_millis(load_ms), ACCEPTED) {
                cost.on_snapshot_begun();
                cost.on_snapshot_step(load_ms * 1_000_000);
                cost.on_snapshot_done(now);
                snapshots += 1;
            }
        }
        (snapshots, cost.replay())
    }

    #[test]
    fn expensive_writes_to_little_data_keep_the_replay_short() {
        assert!(simulate(60, 5, |_| 90).1 <= ACCEPTED);
    }

    #[test]
    fn snapshots_of_much_data_take_a_small_share_of_a_busy_node() {
        assert_eq!(simulate(1010, 4000, |_| 90).0, 5);
    }

    #[test]
    fn one_snapshot_follows_a_bulk_load() {
        let result = simulate(40, 4000, |tick| if tick < 300 { 90 } else { 0 });
        assert_eq!(result, (1, Duration::ZERO));
    }

    #[test]
    fn a_cheap_log_needs_no_snapshot() {
        assert_eq!(simulate(1000, 4000, |tick| u64::from(tick % 10 == 0)).0, 0);
    }

    #[test]
    fn resetting_the_statistics_keeps_the_cost() {
        let mut cost = ReplayCost::default();
        for total_ns in [5, 9, 2] {
            cost.set_command_time(total_ns);
        }
        assert_eq!(cost.replay(), Duration::from_nanos(11));
    }
}
