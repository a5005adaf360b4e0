//! How long writes wait for the quorum of their shard. One write at a time is timed: the first one after the last that was.
//!
//! If clients write more than a slow network or disk takes, more and more waits. In the end each
//! write would be given up before it is committed. So only those are executed that are committed in
//! time. The others wait before that, as clients of a slow server do.

pub(crate) mod timing;

use super::observer::histogram::Histogram;
use crate::connection::ConnId;
use crate::durable::journal::BACKLOG_BYTES_MAX;
use crate::journal::JournalPos;

/// No disk that works takes so long: such a write is a slow command, too, if any are logged.
const SLOW_US: u64 = 1_000_000;
/// With fewer bytes in front of it, a write that has waited long does not tell how much the quorum
/// takes. A disk may have stalled.
const TELLING_BYTES: u64 = 1 << 20;
/// However much the quorum takes, no write is executed with more. Beyond twice as much, writes are
/// refused.
const IN_FLIGHT_BYTES_MAX: u64 = BACKLOG_BYTES_MAX / 2;
/// With more of their deletions in flight, keys that have expired are not deleted by themselves,
/// unless other effects have as much. These are the deletions of some 100,000 keys.
const EXPIRED_BYTES_MAX: u64 = 4 << 20;
/// It is looked at least so often whether anything is committed, unless this node is busy.
const LOOK_MS_MAX: u64 = 1000;

/// A write whose effects are on their way.
#[derive(Debug)]
struct Timed {
    needs: JournalPos,
    /// So many bytes were in flight before it.
    behind: u64,
    begun_us: u64,
    client: ConnId,
    argv: Vec<Box<[u8]>>,
}

/// The write that is timed, and what was measured.
#[derive(Debug, Default)]
pub struct Commits {
    under_way: Option<Timed>,
    /// How long each write that was timed has waited.
    pub waited: Histogram,
    /// While the quorum is slow: with more bytes in flight no write is executed.
    in_flight_max: Option<u64>,
    /// Clients wait for that.
    holds_back: bool,
    /// Where the last write of a client ends.
    written: JournalPos,
    /// Where the last deletion ends of a key that has expired by itself,
    expired: JournalPos,
    /// and how many bytes such deletions have had since none was in flight.
    expired_bytes: u64,
    /// For how long nothing has been committed that was to be expected, as far as this node has
    /// looked,
    still_ms: u64,
    /// and when it did so last.
    looked_ms: u64,
}

impl Commits {
    /// A write has waited for so long behind so many bytes. The next ones are to wait for no more
    /// than half of `limit_us`.
    ///
    /// Nothing is limited before writes wait for a quarter of it: most bursts are soon committed.
    pub(crate) fn learn(&mut self, behind: u64, took_us: u64, limit_us: u64) {
        if took_us < limit_us / 4 {
            self.in_flight_max = None;
        } else if behind >= TELLING_BYTES {
            let bytes = u128::from(behind) * u128::from(limit_us / 2) / u128::from(took_us.max(1));
            self.in_flight_max = Some(u64::try_from(bytes).unwrap_or(u64::MAX));
        }
    }

    /// Whether clients' writes wait since the quorum is behind.
    pub(crate) fn holds_back(&self) -> bool {
        self.holds_back
    }

    /// A client's write has been executed, and ends there. It may be one of long ago, of which the
    /// client hears only now.
    pub(crate) fn note_write(&mut self, upto: JournalPos) {
        self.written = self.written.max(upto);
    }

    /// Nothing is committed now, and that is no standstill.
    pub(crate) fn rest(&mut self, now_ms: u64) {
        (self.still_ms, self.looked_ms) = (0, now_ms);
    }

    /// Something is in flight, and nothing has been committed since the last look. If that was long
    /// ago, this node was busy, and may have yet to hear of commits.
    pub(crate) fn stand_still(&mut self, now_ms: u64) {
        self.still_ms += now_ms.saturating_sub(self.looked_ms).min(LOOK_MS_MAX);
        self.looked_ms = now_ms;
    }

    /// Begins to count anew (`CONFIG RESETSTAT`).
    pub fn reset(&mut self) {
        self.waited = Histogram::default();
    }

    /// Whether so many deletions of expired keys are in flight that others may wait.
    pub(crate) fn has_many_expired(&self) -> bool {
        self.expired_bytes > EXPIRED_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use crate::connection::State;
    use crate::journal::JournalPos;
    use crate::seam::ToExecutor;
    use crate::tests::Test;

    /// The leader of a shard whose quorum is behind with the first write.
    fn leader_of_slow_shard() -> Test {
        let mut t = Test::new(true);
        let id = t.connect();
        t.send(id, "SET k v\n");
        t.ex.core.shard.commits.in_flight_max = Some(0);
        t
    }

    /// Those that wait for longer are given up. All of them would be, for as long as clients go on.
    #[test]
    fn writes_wait_for_less_than_the_time_out_however_short_that_is() {
        let mut t = Test::new(true);
        let (a, b) = (t.connect(), t.connect());
        // Something else is in front of it.
        t.journal().position.0 += 4 << 20;
        t.send(a, "SET early 1\n");
        t.pass(900);
        t.commit_all();
        t.journal().position.0 += 4 << 20;
        t.send(a, "SET soon 1\n");
        t.send(b, "SET late 1\n");
        assert_eq!(t.entries().len(), 2, "the last one waits");
    }

    /// Their clients could keep the quorum behind. All others would wait for as long as they go on.
    #[test]
    fn scripts_that_may_write_wait_as_other_writes_do() {
        let mut t = leader_of_slow_shard();
        let id = t.connect();
        t.send(id, "EVAL \"return redis.call('INCR', KEYS[1])\" 1 n\n");
        assert_eq!(t.entries().len(), 1, "it has not been executed");
        t.commit_all();
        t.pass(0);
        t.commit_all();
        assert_eq!(t.read(id), ":1\n");
    }

    /// Each try of a client would be executed for nobody, in front of those who still wait. And it
    /// would keep a connection, until there are none left.
    #[test]
    fn who_hangs_up_while_the_quorum_is_behind_has_given_up() {
        let mut t = leader_of_slow_shard();
        let (a, b) = (t.connect(), t.connect());
        t.send(a, "INCR n\n");
        t.send(b, "INCR n\n");
        assert!(t.ex.on_input_over(a), "the connection can be closed");
        // Something was committed, and this one is about to be tried again. It still has to wait.
        t.ex.core.shard.commits.holds_back = false;
        assert!(!t.ex.on_input_over(b));
        t.ex.core.retry_parked_later();
        t.pass(0);
        assert!(t.ex.is_over(b));
        t.commit_all();
        t.pass(0);
        assert_eq!(t.entries().len(), 1, "neither was executed");
    }

    /// A slot migration that comes here keeps the log full for hours.
    #[test]
    fn writes_go_on_although_something_else_fills_the_log() {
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
        t.ex.on_durable(written);
        t.pass(0);
        assert_eq!(t.entries().len(), 1, "it has been executed");
    }

    /// With one write at a time, many clients would wait for minutes.
    #[test]
    fn all_who_have_waited_go_on_together_although_something_else_fills_the_log() {
        let mut t = leader_of_slow_shard();
        for key in ["a", "b", "c"] {
            let id = t.connect();
            t.send(id, &format!("SET {key} 1\n"));
        }
        let written = t.ex.core.shard.journal.position();
        t.journal().position.0 += 1000;
        t.pass(600);
        assert_eq!(t.entries().len(), 1, "they wait");
        t.ex.on_durable(written);
        t.pass(0);
        let entries = t.entries().concat();
        assert_eq!(entries.matches("SET").count(), 3, "{entries}");
        let late = t.connect();
        t.send(late, "SET late 1\n");
        assert!(t.entries().is_empty(), "this one waits for them");
    }

    /// If they went on, all of them would be given up before they are committed, and so would all
    /// that come later.
    #[test]
    fn writes_wait_as_long_as_the_quorum_takes_for_what_clients_have_written() {
        let mut t = leader_of_slow_shard();
        let id = t.connect();
        t.send(id, "SET late 1\n");
        for _ in 0..30 {
            t.pass(100);
            t.ex.on_durable(JournalPos(1));
        }
        assert_eq!(t.entries().len(), 1, "it waits");
        t.commit_all();
        t.pass(0);
        assert_eq!(t.entries().len(), 1, "it has been executed");
    }

    /// With many clients and long values this took more time than all else.
    #[test]
    fn what_waits_on_is_not_copied_again() {
        let mut t = leader_of_slow_shard();
        let id = t.connect();
        t.send(id, "SET late 1\n");
        let words = |t: &Test| match &t.ex.core.conns[id].state {
            State::Parked(argv) => argv[0].as_ptr(),
            state => panic!("{state:?}"),
        };
        let before = words(&t);
        t.ex.core.retry_parked_later();
        t.pass(0);
        assert_eq!(words(&t), before);
    }

    /// Each of its commands would wait by itself.
    #[test]
    fn a_transaction_waits_once() {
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

    /// The others answer heartbeats, but their disks hang. It would wait for as long as they do.
    #[test]
    fn who_waits_for_no_commit_writes_on_when_there_is_none() {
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

    /// This node may have yet to hear what was committed meanwhile.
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
        // What the script has written is logged before others go on.
        t.ex.on_message(ToExecutor::Visit(Box::new(|_| {})));
        t.finish_scripts();
        t.commit_all();
        assert_eq!(t.read(b), "+OK\n");
    }

    /// The leader of a shard with 400 keys that are about to expire. Their deletions have 12 MB.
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

    /// Without a quorum their deletions would gather until this node leads no longer.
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

    /// Memory would fill with them as long as clients go on.
    #[test]
    fn keys_expire_although_clients_write_more_than_the_quorum_takes() {
        let mut t = Test::new(true);
        let id = t.connect();
        t.send(id, "SET k v PX 50\n");
        t.commit_all();
        t.journal().position.0 += 100 << 20;
        t.pass(200);
        assert_eq!(t.ex.core.engine.dbsize(0), 0);
    }

    /// The same, if keys expire as fast as clients write them.
    #[test]
    fn as_many_keys_expire_as_clients_write() {
        let mut t = leader_with_expiring_keys();
        t.journal().position.0 += 100 << 20;
        t.pass(200);
        assert_eq!(t.ex.core.engine.dbsize(0), 0);
    }

    /// The quorum may take more in a moment than is allowed in flight.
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
