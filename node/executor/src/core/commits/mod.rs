//! Commit latency measurement and write throttling for a durable shard.
//!
//! One write is timed at a time. When it completes, the next write becomes the sample.
//!
//! If clients write faster than a slow network or disk can commit, the backlog grows until every
//! write times out. To prevent that, only writes that can be committed in time are executed. The
//! rest wait before execution, so clients just see a slow server.

mod timing;

use super::observer::histogram::Histogram;
use crate::connection::ConnId;
use crate::journal::JournalPos;

/// Minimum commit latency for a write to enter the slow log, if that is enabled. A healthy disk
/// never takes this long.
const SLOW_US: u64 = 1_000_000;
/// A slow write is used to estimate the quorum's throughput only if at least this many uncommitted
/// bytes were ahead of it. With fewer, its latency may just come from a brief disk stall.
const SAMPLE_BACKLOG_BYTES_MIN: u64 = 1 << 20;
/// Active expiry pauses when its uncommitted deletions exceed this size, which is about 100,000
/// keys. The limit is raised to half of all uncommitted bytes if that is more.
const EXPIRED_BYTES_MAX: u64 = 4 << 20;
/// The most that one check for commit progress may add to the stall timer. A longer gap between
/// checks means that this node was busy, not that the quorum was stalled.
const CHECK_INTERVAL_MS_MAX: u64 = 1000;

/// The sampled write whose commit is being timed.
#[derive(Debug)]
struct Timed {
    needs: JournalPos,
    /// Bytes in flight ahead of this write.
    behind: u64,
    begun_us: u64,
    client: ConnId,
    argv: Vec<Box<[u8]>>,
}

/// Commit latency statistics and throttling state.
#[derive(Debug, Default)]
pub struct Commits {
    under_way: Option<Timed>,
    /// Commit latencies of the sampled writes.
    pub waited: Histogram,
    /// In-flight bytes above which writes are throttled. Only set while the quorum is slow.
    in_flight_max: Option<u64>,
    /// Whether any client write is being throttled.
    holds_back: bool,
    /// End position of the last client write.
    written: JournalPos,
    /// End position of the last deletion by active expiry.
    expired: JournalPos,
    /// Bytes of expiry deletions since the last time that none were in flight.
    expired_bytes: u64,
    /// Observed time without commit progress while data was in flight.
    still_ms: u64,
    /// Time of the last progress check.
    looked_ms: u64,
}

impl Commits {
    /// Updates the limit on uncommitted bytes from one sampled write. The write took `took_us` to
    /// commit, and `behind` bytes were ahead of it. `limit_us` is the timeout for commits.
    ///
    /// The new limit is the amount that would commit in half of the timeout at the measured rate.
    /// If the write took less than a quarter of the timeout, the limit is removed, because most
    /// bursts commit quickly.
    pub(crate) fn learn(&mut self, behind: u64, took_us: u64, limit_us: u64) {
        if took_us < limit_us / 4 {
            self.in_flight_max = None;
        } else if behind >= SAMPLE_BACKLOG_BYTES_MIN {
            let bytes = u128::from(behind) * u128::from(limit_us / 2) / u128::from(took_us.max(1));
            self.in_flight_max = Some(u64::try_from(bytes).unwrap_or(u64::MAX));
        }
    }

    /// Returns whether client writes are being throttled because the quorum has proved slow. A
    /// burst that only fills the budget does not count.
    pub(crate) fn holds_back(&self) -> bool {
        self.holds_back && self.in_flight_max.is_some()
    }

    /// Records the end position of a client write. Positions may arrive out of order, since a
    /// client can learn of an old write late.
    pub(crate) fn note_write(&mut self, upto: JournalPos) {
        self.written = self.written.max(upto);
    }

    /// Resets the stall timer, because the quorum is idle or making progress.
    pub(crate) fn rest(&mut self, now_ms: u64) {
        (self.still_ms, self.looked_ms) = (0, now_ms);
    }

    /// Adds the time since the last check to the stall timer. Called when data is in flight but
    /// nothing has committed since then.
    ///
    /// The added time is capped. A long gap between checks means that this node was busy, so it may
    /// simply not have processed the commit notifications yet.
    pub(crate) fn stand_still(&mut self, now_ms: u64) {
        self.still_ms += now_ms
            .saturating_sub(self.looked_ms)
            .min(CHECK_INTERVAL_MS_MAX);
        self.looked_ms = now_ms;
    }

    /// Resets the latency histogram (`CONFIG RESETSTAT`).
    pub fn reset(&mut self) {
        self.waited = Histogram::default();
    }

    /// Returns whether enough expiry deletions are in flight that active expiry may have paused.
    pub(crate) fn has_many_expired(&self) -> bool {
        self.expired_bytes > EXPIRED_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use crate::connection::State;
    use crate::journal::JournalPos;
    use crate::mailbox::ToExecutor;
    use crate::tests::Test;

    /// Returns a leader whose first write is uncommitted and that throttles further writes.
    fn leader_of_slow_shard() -> Test {
        let mut t = Test::new(true);
        let id = t.connect();
        t.send(id, "SET k v\n");
        t.ex.core.shard.commits.in_flight_max = Some(0);
        t
    }

    /// Throttling must keep the commit latency below the write timeout, even if that timeout is
    /// short. Otherwise every write would time out for as long as the load continues.
    #[test]
    fn throttling_keeps_commit_latency_below_a_short_timeout() {
        let mut t = Test::new(true);
        let (a, b) = (t.connect(), t.connect());
        // Simulate a backlog ahead of the write.
        t.journal().position.0 += 4 << 20;
        t.send(a, "SET early 1\n");
        t.pass(900);
        t.commit_all();
        t.journal().position.0 += 4 << 20;
        t.send(a, "SET soon 1\n");
        t.send(b, "SET late 1\n");
        assert_eq!(t.entries().len(), 2, "the last one waits");
    }

    /// Checks that scripts that write are throttled. Otherwise script clients could keep the quorum
    /// lagging and starve all other writers.
    #[test]
    fn writing_scripts_are_throttled() {
        let mut t = leader_of_slow_shard();
        let id = t.connect();
        t.send(id, "EVAL \"return redis.call('INCR', KEYS[1])\" 1 n\n");
        assert_eq!(t.entries().len(), 1, "it has not been executed");
        t.commit_all();
        t.pass(0);
        t.commit_all();
        assert_eq!(t.read(id), ":1\n");
    }

    /// Checks that a throttled write is dropped when its client disconnects. Otherwise each
    /// abandoned attempt would be executed ahead of clients that are still waiting, and would
    /// occupy a connection until none are left.
    #[test]
    fn throttled_write_is_dropped_on_disconnect() {
        let mut t = leader_of_slow_shard();
        let (a, b) = (t.connect(), t.connect());
        t.send(a, "INCR n\n");
        t.send(b, "INCR n\n");
        assert!(t.ex.on_input_over(a), "the connection can be closed");
        // Simulate a commit that has just cleared `holds_back`. The write of `b` is about to be
        // retried, but will be throttled again.
        t.ex.core.shard.commits.holds_back = false;
        assert!(!t.ex.on_input_over(b));
        t.ex.core.reroute_parked();
        t.pass(0);
        assert!(t.ex.is_over(b));
        t.commit_all();
        t.pass(0);
        assert_eq!(t.entries().len(), 1, "neither was executed");
    }

    /// A throttled write resumes once earlier client writes commit, even if the log has other
    /// backlog. An incoming slot migration can keep the log full for hours.
    #[test]
    fn writes_resume_despite_non_client_backlog() {
        let mut t = leader_of_slow_shard();
        let id = t.connect();
        t.send(id, "SET late 1\n");
        let written = t.ex.core.shard.journal.position();
        t.journal().position.0 += 1000;
        t.pass(600);
        assert_eq!(
            t.entries().len(),
            1,
            "it waits for what clients have written"
        );
        t.commit(written);
        t.pass(0);
        assert_eq!(t.entries().len(), 1, "it has been executed");
    }

    /// Throttled writes resume together, even if the log has backlog from sources other than
    /// clients. Releasing one write at a time would make many clients wait for minutes.
    #[test]
    fn throttled_writes_resume_together_despite_non_client_backlog() {
        let mut t = leader_of_slow_shard();
        for key in ["a", "b", "c"] {
            let id = t.connect();
            t.send(id, &format!("SET {key} 1\n"));
        }
        let written = t.ex.core.shard.journal.position();
        t.journal().position.0 += 1000;
        t.pass(600);
        assert_eq!(t.entries().len(), 1, "they wait");
        t.commit(written);
        t.pass(0);
        let entries = t.entries().concat();
        assert_eq!(entries.matches("SET").count(), 3, "{entries}");
        let late = t.connect();
        t.send(late, "SET late 1\n");
        assert!(t.entries().is_empty(), "this one waits for them");
    }

    /// Checks that new writes wait until the backlog of client writes commits. Otherwise they and
    /// all later writes would time out before being committed.
    #[test]
    fn writes_are_throttled_until_client_backlog_commits() {
        let mut t = leader_of_slow_shard();
        let id = t.connect();
        t.send(id, "SET late 1\n");
        for _ in 0..30 {
            t.pass(100);
            t.commit(JournalPos(1));
        }
        assert_eq!(t.entries().len(), 1, "it waits");
        t.commit_all();
        t.pass(0);
        assert_eq!(t.entries().len(), 1, "it has been executed");
    }

    /// A parked command must not be copied when it is retried. With many clients and large values,
    /// copying on each retry would dominate CPU time.
    #[test]
    fn parked_command_is_not_copied_on_retry() {
        let mut t = leader_of_slow_shard();
        let id = t.connect();
        t.send(id, "SET late 1\n");
        let words = |t: &Test| match &t.ex.core.conns[id].state {
            State::Parked(parked) => parked.argv[0].as_ptr(),
            state => panic!("{state:?}"),
        };
        let before = words(&t);
        t.ex.core.reroute_parked();
        t.pass(0);
        assert_eq!(words(&t), before);
    }

    /// Checks that a transaction is throttled only at `EXEC`. Otherwise each queued command would
    /// be throttled separately.
    #[test]
    fn a_transaction_is_throttled_only_at_exec() {
        let mut t = leader_of_slow_shard();
        let id = t.connect();
        t.send(id, "MULTI\nINCR n\nINCR n\n");
        assert_eq!(t.read(id), "+OK\n+QUEUED\n+QUEUED\n");
        t.send(id, "EXEC\n");
        assert_eq!(t.entries().len(), 1, "it has not been executed");
        t.commit_all();
        t.pass(0);
        t.commit_all();
        assert_eq!(t.read(id), "*2\n:1\n:2\n");
    }

    /// Commits can stall when the followers answer heartbeats but their disks hang. A client with
    /// `CLIENT DURABILITY async` must be able to write again before such a stall ends.
    #[test]
    fn async_client_keeps_writing_while_commits_stall() {
        let mut t = leader_of_slow_shard();
        t.journal().position.0 += 200 << 20;
        let id = t.connect();
        t.send(id, "CLIENT DURABILITY async\nSET late 1\n");
        assert_eq!(t.read(id), "+OK\n");
        for _ in 0..21 {
            t.pass(100);
        }
        assert_eq!(t.read(id), "+OK\n");
    }

    /// A long script must not cause the next write to be refused. This node may not process commit
    /// notifications while the script runs, which must not be mistaken for a stalled quorum.
    #[test]
    fn no_write_is_refused_because_a_script_took_long() {
        let mut t = Test::new(true);
        let (a, b) = (t.connect(), t.connect());
        t.slice_scripts();
        let script = "redis.call('SET', 'k', 1) for i = 1, 1000000 do end";
        t.send(a, &format!("EVAL \"{script}\" 0\n"));
        t.send(b, "SET late 1\n");
        t.pass(3000);
        assert!(t.ex.scripts.is_paused());
        // The script's writes are logged before other clients resume.
        t.ex.on_message(ToExecutor::Visit(Box::new(|_| {})));
        t.finish_scripts();
        t.commit_all();
        assert_eq!(t.read(b), "+OK\n");
    }

    /// Returns a leader with 400 keys that are about to expire. Their deletions total 12 MB.
    fn leader_with_expiring_keys() -> Test {
        let mut t = Test::new(true);
        let id = t.connect();
        let long = "k".repeat(30_000);
        for n in 0..400 {
            t.send(id, &format!("SET {long}{n} v PX 50\n"));
            t.commit_all();
        }
        t
    }

    /// Active expiry pauses while many of its deletions are uncommitted. Without a quorum, the
    /// deletions would otherwise accumulate until this node lost leadership.
    #[test]
    fn expired_keys_stay_while_many_deletions_wait_for_the_quorum() {
        let mut t = leader_with_expiring_keys();
        for _ in 0..3 {
            t.pass(200);
        }
        let left = t.ex.core.engine.dbsize(0);
        assert!(left > 0 && left < 400, "{left}");
        t.commit_all();
        t.pass(200);
        assert_eq!(t.ex.core.engine.dbsize(0), 0);
    }

    /// Checks that keys expire even while clients have a backlog of writes. Otherwise expired keys
    /// would fill memory for as long as clients keep writing.
    #[test]
    fn keys_expire_despite_client_backlog() {
        let mut t = Test::new(true);
        let id = t.connect();
        t.send(id, "SET k v PX 50\n");
        t.commit_all();
        t.journal().position.0 += 100 << 20;
        t.pass(200);
        assert_eq!(t.ex.core.engine.dbsize(0), 0);
    }

    /// Active expiry must keep up even when keys expire as fast as clients write them.
    #[test]
    fn expiry_keeps_up_with_client_writes() {
        let mut t = leader_with_expiring_keys();
        t.journal().position.0 += 100 << 20;
        t.pass(200);
        assert_eq!(t.ex.core.engine.dbsize(0), 0);
    }

    /// Paused active expiry must resume as soon as its deletions are committed. A fast quorum
    /// commits a full batch almost instantly, so waiting for the next periodic cycle would slow
    /// expiry needlessly.
    #[test]
    fn more_keys_expire_as_soon_as_their_deletions_are_committed() {
        let mut t = leader_with_expiring_keys();
        t.pass(200);
        assert_ne!(t.ex.core.engine.dbsize(0), 0);
        t.commit_all();
        t.pass(0);
        assert_eq!(t.ex.core.engine.dbsize(0), 0);
    }
}
