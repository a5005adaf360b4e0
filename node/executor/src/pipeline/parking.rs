//! Parks the commands that have to wait, and resumes their clients.

use crate::connection::Close;
use crate::connection::ConnId;
use crate::connection::DurabilityChoice;
use crate::connection::OwnedArgv;
use crate::connection::ReadWait;
use crate::connection::State;
use crate::connection::Wait;
use crate::connection::argv::keep_argv;
use crate::connection::forwarded_client::EndReason;
use crate::connection::output::HeldKind;
use crate::core::Core;
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::persistence::Persistence;
use crate::table::Run;
use crate::{blocking, durability, forwarding, transactions};
use smallvec::SmallVec;

/// Maximum number of parked commands retried per turn.
const RETRIES_PER_TURN: usize = 256;

/// Time limit for retrying parked commands in one turn. Messages from the control thread wait in
/// the meantime, and a node that is unresponsive for long loses its leadership.
const RETRYING_NS_MAX: u64 = 100_000_000;

impl Executor {
    /// Parks a command until its slot is served again. Fails it instead if that depends on a quorum
    /// that is not responding.
    pub(crate) fn wait_for_slot(&mut self, id: ConnId, argv: &[&[u8]]) {
        if !self.core.quorum_is_silent() {
            return self.park(id, Wait::Route, keep_argv(&self.core.engine, argv));
        }
        if self
            .core
            .conns
            .get(id)
            .is_some_and(|c| c.is_forwarded_client())
        {
            return forwarding::end_forwarded_client(
                &mut self.core,
                &mut self.blocked,
                id,
                EndReason::Refused,
            );
        }
        self.core
            .reply_raw_error(id, self.core.unserved().no_quorum_read);
        match argv.first() {
            Some(name) if name.eq_ignore_ascii_case(b"exec") => transactions::discard(self, id),
            _ => self.core.mark_transaction_failed(id),
        }
    }

    /// Parks a command that this node would execute, unless the primary can execute it instead.
    pub(crate) fn park(&mut self, id: ConnId, wait: Wait, argv: OwnedArgv) {
        if forwarding::returns_to_primary(self, id) {
            return;
        }
        self.core.park_owned(id, wait, argv);
        if self.core.conns.get(id).is_some_and(|c| c.input.is_over())
            && super::pause::gives_up_parked(&mut self.core, &self.aof, id)
        {
            // Close as `on_input_over` does. The input may have ended while the command was being
            // retried.
            self.core.conns[id].close_when(Close::AfterReplies);
            self.core.mark_dirty(id);
        }
    }

    /// Retries the commands that have been woken. Those that still have to wait are parked again.
    ///
    /// If this is called during another command, the retry is postponed to the end of the event
    /// loop iteration. Retrying at once would cause three problems:
    ///
    /// - A running transaction would see the writes of the retried commands.
    /// - Their push messages would split its reply.
    /// - If a retried script were suspended, the script's client would receive the rest of that
    ///   reply.
    pub(crate) fn retry_woken(&mut self) {
        if self.core.postponed.has_retries()
            && self.core.current.client().is_none()
            && !self.core.is_executing_transaction()
        {
            self.retry_some();
        }
    }

    /// Retries a bounded number of parked commands. The rest are retried in later turns.
    pub(crate) fn retry_some(&mut self) {
        let was_retrying = std::mem::replace(&mut self.core.postponed.is_retrying, true);
        self.retry_batch();
        self.core.postponed.is_retrying = was_retrying;
    }

    fn retry_batch(&mut self) {
        if !self.core.may_resume() {
            return;
        }
        self.announce_end_of_maintenance();
        let mut end_ns = None;
        for _ in 0..RETRIES_PER_TURN {
            // Stop while blocked clients whose keys are ready are being served. They must go first,
            // because no input is read until they are done, not even a `SCRIPT KILL` for a script
            // that was retried here.
            if self.blocked.is_serving() {
                return;
            }
            let Some(id) = self.core.postponed.next_retry(&self.core.conns) else {
                return;
            };
            let c = self.core.conns.get(id).filter(|c| !c.input.is_over());
            let is_throttled = match c.map(|c| &c.state) {
                Some(State::Parked(it)) if it.wait == Wait::Commit => self.core.throttles_writes(),
                Some(State::Parked(it)) if it.wait == Wait::Spill => {
                    self.core.tier.holds_writes() && !self.core.role().is_copy()
                }
                _ => false,
            };
            if is_throttled && let State::Parked(parked) = &self.core.conns[id].state {
                // Still throttled. Park it again directly, to avoid copying its possibly large
                // arguments.
                self.core.postponed.enqueue(id, parked);
                continue;
            }
            if !self.retry(id) {
                continue;
            }
            if let Some(len) = self.forwarding.claims.waited_bytes(&self.core, id) {
                self.resume_within(id, len);
                self.forwarding.claims.end_wait(id);
            }
            self.resume(id);
            // This node may have become a forwarder since the client closed.
            forwarding::claim_keys(self, id);
            // Avoid reading the clock in the common case of a single retry.
            if self.core.postponed.has_retries() {
                let now_ns = self.core.observer.now_ns();
                if now_ns >= *end_ns.get_or_insert(now_ns + RETRYING_NS_MAX) {
                    return;
                }
            }
        }
    }

    /// Retries a client's parked command. Returns whether it had one.
    fn retry(&mut self, id: ConnId) -> bool {
        let c = self.core.conns.get_mut(id);
        let Some(c) = c.filter(|c| matches!(c.state, State::Parked(_))) else {
            return false;
        };
        let State::Parked(parked) = std::mem::replace(&mut c.state, State::Ready) else {
            return false;
        };
        self.core.postponed.remove(&parked);
        self.fetches.unpin(id);
        if c.read_wait.round != 0 {
            c.read_wait = ReadWait::default();
        }
        if c.close != Close::Open {
            return false;
        }
        self.core.postponed.keep_order(id, parked.order);
        self.execute_owned(id, &parked.argv);
        self.core.postponed.forget_order();
        transactions::continue_sequential_exec(self, id);
        // Schedule a flush of the reply. That normally happens after reading from the client, but
        // no read preceded this retry.
        self.core.mark_dirty(id);
        true
    }

    /// Executes the read that has waited for `round` at a replica, and the commands that arrived
    /// with it. Later input needs another round.
    pub(crate) fn resume_confirmed(&mut self, id: ConnId, round: u64) {
        let c = self.core.conns.get_mut(id);
        let Some(c) = c.filter(|c| c.read_wait.round == round) else {
            return;
        };
        let received = c.activity.bytes_in();
        let later = (received - c.read_wait.received) as usize;
        (c.read_wait.round, c.read_wait.received) = (0, received);
        self.retry(id);
        if later > 0 {
            let len = (self.core.conns.get(id)).map_or(0, |c| c.input.len_before(later));
            self.resume_within(id, len);
            if let Some(c) = self
                .core
                .conns
                .get_mut(id)
                .filter(|c| c.read_wait.round == 0)
            {
                c.read_wait = ReadWait::default();
            }
        }
        self.resume(id);
    }

    /// Parks a write until the quorum has caught up.
    pub(crate) fn hold_back(&mut self, id: ConnId, argv: &[&[u8]]) {
        self.park(id, Wait::Commit, keep_argv(&self.core.engine, argv));
    }

    /// Resumes the commands that unblocked clients sent while they were blocked. Must not be called
    /// from within a command.
    pub(crate) fn resume_unblocked(&mut self) {
        if self.blocked.is_serving() {
            return;
        }
        while let Some(id) = self.core.postponed.next_unblocked() {
            self.resume(id);
        }
    }

    /// Unblocks a client as if it had timed out.
    pub(crate) fn unblock_as_timeout(&mut self, id: ConnId) -> bool {
        let Some(State::Blocked(b)) = self.core.conns.get(id).map(|c| &c.state) else {
            return false;
        };
        let waits_for_key = !b.keys.is_empty();
        if waits_for_key && self.caching.is_active() {
            // The client may cache the timeout's reply.
            let argv: SmallVec<&[u8], 16> = b.argv.iter().map(|a| &a[..]).collect();
            if let Some(Run::Data(command)) = self.core.table.find(&argv).map(|it| &it.run) {
                self.caching.cache_read(&self.core, id, command, &argv);
            }
        }
        let reply = match self.blocked.acks_wanted(id) {
            Some(wanted) => blocking::acks_received(self, wanted).1,
            None => b.on_timeout.clone(),
        };
        let leads = self.core.leads();
        let durability = self.core.conns.get(id).map(|c| c.options.durability());
        if self.core.shard.gated
            && leads
            && waits_for_key
            && durability != Some(DurabilityChoice::Async)
        {
            // A timeout reply tells the client that the key had no element, so it must be confirmed
            // like any read. The element may have been removed by an uncommitted write, or a new
            // leader may have added one.
            let last = JournalPos(self.core.shard.journal.position().0 + self.core.fx.len() as u64);
            let needs = if self.core.shard.gate.is_empty() {
                JournalPos(0)
            } else {
                last
            };
            return self
                .blocked
                .end_waiting(&mut self.core, id, &reply, needs, HeldKind::Read);
        }
        self.blocked.unblock_with(&mut self.core, id, &reply)
    }

    /// Dispatches a blocked client's command again, because its slot has moved to another node.
    pub(crate) fn rerun_blocked_command(&mut self, id: ConnId) {
        if let Some(argv) = self.blocked.take_command(&mut self.core, id) {
            self.execute_owned(id, &argv);
            self.core.mark_dirty(id);
            self.core.postponed.unblock(id);
        }
    }

    /// Continues serving blocked clients, and resumes all other clients when done.
    pub(crate) fn serve_more(&mut self) {
        blocking::serve_ready(self);
        if self.blocked.end_serving(&self.core) {
            // Some large writes are waiting with their arguments already in the Raft log. Execute
            // them before resuming other clients. One of those clients could start a long script,
            // after which the arguments would have to be logged again.
            durability::execute_logged_writes(self);
            self.resume_all();
        }
    }
}

/// Schedules a retry of the commands that wait for a short load, once the load has finished or
/// is taking too long.
pub(crate) fn end_wait_for_load(core: &mut Core, persist: &Persistence) {
    if core.postponed.has_parked(Wait::Load) && !persist.is_loading_briefly(core) {
        core.wake(Wait::Load);
    }
}

#[cfg(test)]
mod tests {
    use crate::connection::Wait;
    use crate::tests::Test;

    #[test]
    fn a_command_is_woken_by_its_reason_and_keeps_its_place() {
        let mut t = Test::new(false);
        let (first, second, admin) = (t.connect(), t.connect(), t.connect());
        (t.ex.core).park(first, Wait::Snapshot, &[b"RPUSH", b"l", b"a"]);
        t.send(admin, "CLIENT PAUSE 100000 WRITE\n");
        t.send(second, "RPUSH l b\n");

        t.ex.core.wake(Wait::Index);
        t.ex.core.wake_client(first, Wait::Replies);
        assert!(!t.ex.core.postponed.has_retries());

        t.ex.core.wake(Wait::Snapshot);
        t.ex.retry_woken();
        assert_eq!(t.read(first), "");
        t.send(admin, "CLIENT UNPAUSE\n");
        assert_eq!([t.read(first), t.read(second)], [":1\n", ":2\n"]);
    }

    #[test]
    fn a_new_write_follows_those_that_a_pause_has_delayed() {
        for is_expired in [true, false] {
            let mut t = Test::new(false);
            let late = t.connect();
            t.send(late, "CLIENT PAUSE 100 WRITE\n");
            for _ in 0..3 * super::RETRIES_PER_TURN {
                let client = t.connect();
                t.send(client, "SET k old\n");
            }
            if is_expired {
                t.now.mono_us += 200_000;
                t.send(late, "SET k new\n");
            } else {
                t.send(late, "CLIENT UNPAUSE\nSET k new\n");
            }
            (0..4).for_each(|_| t.pass(0));
            t.send(late, "GET k\n");
            assert!(t.read(late).ends_with("+OK\n$3\nnew\n"));
        }
    }

    #[test]
    fn closed_clients_pass_an_open_one_once_between_scripts() {
        let mut t = Test::new(false);
        let [open, first, second] = [(); 3].map(|()| t.connect());
        t.ex.core.park(open, Wait::Script, &[b"INCR", b"n"]);
        for closed in [first, second] {
            t.ex.core.park(closed, Wait::Script, &[b"INCR", b"n"]);
            t.ex.on_hang_up(closed);
            t.ex.core.wake(Wait::Script);
        }
        t.ex.retry_woken();
        assert_eq!(t.read(open), ":2\n");
    }

    #[test]
    fn a_closed_client_leaves_its_queue() {
        let mut t = Test::new(false);
        let client = t.connect();
        t.ex.core.park(client, Wait::Route, &[b"GET", b"k"]);
        assert!(t.ex.core.postponed.has_parked(Wait::Route));
        t.ex.on_closed(client);
        assert!(!t.ex.core.postponed.has_parked(Wait::Route));
    }
}
