//! The reply gate at work: holding, releasing, and what becomes of held replies when leadership is lost.

use crate::connection::guest::Parting;
use crate::connection::output::{HeldKind, UNIT_END};
use crate::connection::{Close, ConnId, OwnedArgv, State};
use crate::executor::Executor;
use crate::journal::JournalPos;
use crate::texts::WRITE_LOST;
use holdfast_ids::ShardRole;

/// A write of unknown outcome.
const WRITE_LATE: &[u8] =
    b"-UNCERTAIN The write was not confirmed by the quorum in time and may still take effect\r\n";

/// Parked commands executed at once, when they may go on.
const RETRIES_A_TURN: usize = 256;
/// If they take longer than this, the others go on with the next turn. The control thread's messages
/// wait meanwhile, and a node that says nothing for long loses leadership.
const RETRYING_NS_MAX: u64 = 100_000_000;
/// In place of a message about a write of unknown outcome.
const NO_MESSAGE: &[u8] = b"";

impl Executor {
    /// All up to `upto` is durable: what waited for it leaves.
    pub fn on_durable(&mut self, upto: JournalPos) {
        self.core.shard.journal.on_durable(upto);
        self.core.shard.leadership.hear_quorum();
        let durable = self.core.shard.journal.durable();
        self.core.shard.gate.on_durable(durable);
        self.each_sink(|sink, around| sink.on_durable(durable, around));
        self.core.note_commits(durable);
        self.note_progress();
        self.release_committed();
    }

    /// The shard's log has been read. Only now this node can hear who leads, so clients wait for
    /// that as from the begin of an election.
    pub fn end_log_read(&mut self) {
        if let Some(journal) = self.core.shard.journal.quorum_mut() {
            journal.loaded();
        }
        self.core
            .shard
            .leadership
            .on_log_read(self.core.now.mono_ms());
        self.core.warn_of_unseen_database();
        self.retry_parked();
    }

    /// A replica notes whether it hears a leader. To ask with each read would take too long. Once
    /// it refuses reads, those who wait for a key are told, too. Nothing may come here any more.
    pub(crate) fn watch_leader(&mut self) {
        let (now_ms, timeout_ms) = (self.core.now.mono_ms(), self.core.settings.node_timeout_ms);
        self.core
            .shard
            .leadership
            .watch_leader(&*self.core.shard.journal, now_ms, timeout_ms);
        if !self.listeners.waiting.is_empty() && self.core.is_cut_off() {
            self.rerun_blocked(|_| true);
        }
    }

    /// Who has waited for a leader in vain is answered.
    pub(crate) fn watch_election(&mut self) {
        let is_unled = !self.core.leads()
            && !self
                .core
                .shard
                .leadership
                .is_soon_led(self.core.now.mono_ms());
        if is_unled && self.core.postponed.has_parked() {
            self.retry_parked();
        }
    }

    pub(crate) fn show_role(&self) {
        let replica = role_name(self) == "slave";
        self.core.host.show_as_replica(replica);
        // The log says what is wrong.
        let _refused = self.core.host.set_oom_score(&self.core.config, replica);
    }

    /// Answers every held write that is not durable: the memory that it changed is given up.
    pub fn fail_held_writes(&mut self) {
        let durable = self.core.shard.journal.durable();
        // `WAIT` must not take what others write there later for what was lost.
        self.core.conns.iter_mut().for_each(|c| {
            if c.last_write > durable {
                c.last_write = JournalPos(u64::MAX);
            }
        });
        self.listeners
            .channels
            .drop_lost(|needs, _| needs > durable);
        self.core.holding.fail(&mut self.core.conns, |out| {
            out.free_invalidations(|needs, _| needs > durable);
            out.replace(|kind, needs, _| match kind {
                HeldKind::Write if needs > durable => Some(WRITE_LOST),
                HeldKind::Message if needs > durable => Some(NO_MESSAGE),
                _ => None,
            })
        });
        self.release_held();
    }

    /// Releases held replies, and resumes the clients that were waiting for that.
    pub(crate) fn release_held(&mut self) {
        let Some(resumable) = self.release_replies() else {
            return;
        };
        if !self.core.shard.gated || self.core.current.client().is_some() {
            // This turn has been logged, and its replies are held. What these clients do now would
            // be answered before it is on the disk: they go on with the next turn. Nor does anybody
            // go on within another one's command.
            return self.core.postponed.unblock_all(resumable);
        }
        for id in resumable {
            self.resume(id);
        }
    }

    /// Answers what has waited longer than `durability-timeout`: held replies, large writes, and
    /// commands for slots whose new owner does not take them.
    pub(crate) fn expire_held(&mut self) {
        let now = self.core.now.mono_ms();
        let limit = self.core.settings.durability_timeout_ms;
        self.expire_large_writes(limit);
        if self.migrate.expire_leaving(now, limit) {
            self.retry_parked();
        }
        // While parts of a large write are committed the quorum answers, and what stands behind them will be, too.
        let progress_ms = self.large_writes.progress_ms();
        let late = |since: u64| now.saturating_sub(since.max(progress_ms)) >= limit;
        let durable = self.core.shard.journal.durable();
        // The quorum is asked about a script once that has ended.
        let is_lost = |needs: JournalPos, since: u64| needs != UNIT_END && late(since);
        self.listeners
            .channels
            .drop_lost(|needs, since| needs > durable && is_lost(needs, since));
        let mut any = false;
        let unanswered = self.core.unserved().no_quorum_read;
        self.core.holding.fail(&mut self.core.conns, |out| {
            if !out.held_since_ms().is_some_and(late) {
                return 0;
            }
            any = true;
            out.free_invalidations(|_, since| late(since));
            out.replace(|kind, needs, since| match kind {
                HeldKind::Write if late(since) => Some(WRITE_LATE),
                HeldKind::Read if late(since) => Some(unanswered),
                HeldKind::Message if is_lost(needs, since) => Some(NO_MESSAGE),
                _ => None,
            })
        });
        self.core.note_late_commit(limit);
        if any {
            self.release_held();
        }
    }

    /// A primary that is cut off from its quorum keeps leadership. Who waits there for a key, or for a slot to be
    /// served again, is told after `durability-timeout`: another node may serve the key by now.
    pub(crate) fn watch_quorum(&mut self) {
        self.core.let_writes_go_on();
        let now_ms = self.core.now.mono_ms();
        if !self
            .core
            .shard
            .leadership
            .watch_quorum(&*self.core.shard.journal, now_ms)
        {
            return;
        }
        // What is in flight will be committed when the others are back.
        self.core.shard.commits.rest(now_ms);
        if self.core.quorum_is_silent() {
            let error = self.core.unserved().no_quorum_read;
            self.listeners.waiting.unblock_all(&mut self.core, error);
            self.retry_parked();
        }
    }

    /// Has a command wait until its slot is served again, unless only the quorum could end that and does not answer.
    pub(crate) fn wait_for_slot(&mut self, id: ConnId, argv: &[&[u8]]) {
        if !self.core.quorum_is_silent() {
            return self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
        }
        if self.core.conns.get(id).is_some_and(|c| c.is_guest()) {
            return self.end_guest(id, Parting::Refused);
        }
        self.core
            .reply_raw_error(id, self.core.unserved().no_quorum_read);
        match argv.first() {
            Some(name) if name.eq_ignore_ascii_case(b"exec") => self.discard(id),
            _ => self.core.mark_transaction_failed(id),
        }
    }

    /// Keeps a command until its slot is served again, here or elsewhere ([`Executor::retry_parked`]).
    pub(crate) fn park(&mut self, id: ConnId, argv: OwnedArgv) {
        let writes_wait = self.writes_wait();
        let Some(c) = self.core.conns.get_mut(id) else {
            return;
        };
        c.state = State::Parked(argv);
        self.core.postponed.park(id);
        if c.input.is_over() && writes_wait && !c.role.is_import_link() {
            // As in `on_input_over`, which may have come while this was being tried again.
            c.close_when(Close::AfterReplies);
            self.core.mark_dirty(id);
        }
    }

    /// Has such commands looked at again with the next turn, if it is time to.
    pub(crate) fn end_wait_for_load(&mut self) {
        if self.core.postponed.awaits_load() && !self.persist.is_loading_briefly(&self.core) {
            self.core.postponed.end_load();
        }
    }

    /// Executes the commands that were parked; those that still have to wait are parked again.
    ///
    /// Not within another command: they go on with the end of the turn then. A transaction would
    /// see what they write. What its client is told of them would part its reply. And if one of
    /// them is a script that is suspended, that one's client would get the rest of the reply.
    pub fn retry_parked(&mut self) {
        self.core.retry_parked_later();
        if self.core.current.client().is_none() && !self.core.is_executing_transaction() {
            self.retry_some();
        }
    }

    /// Executes some of the parked commands that may be tried again; the others have their turn later.
    pub(crate) fn retry_some(&mut self) {
        if !self.core.may_go_on() {
            return;
        }
        let mut end_ns = None;
        for _ in 0..RETRIES_A_TURN {
            // Those who wait for keys come first, and no input is read before they are served: not even `SCRIPT KILL`.
            if self.listeners.waiting.is_serving() {
                return;
            }
            let Some(id) = self.core.postponed.next_retry() else {
                return;
            };
            let c = self.core.conns.get(id);
            if c.is_some_and(|c| c.held_back && !c.input.is_over()) && self.core.holds_writes_back()
            {
                // Its words may be long, and need not be copied once more.
                self.core.postponed.park(id);
                continue;
            }
            let Some(c) = self.core.conns.get_mut(id) else {
                continue;
            };
            if !matches!(c.state, State::Parked(_)) {
                continue;
            }
            let State::Parked(argv) = std::mem::replace(&mut c.state, State::Ready) else {
                continue;
            };
            c.held_back = false;
            if c.close != Close::Open {
                continue;
            }
            self.execute_owned(id, &argv);
            self.go_on_in_turn(id);
            // A reply that was not held must leave, too: nobody reads from this connection just now.
            self.core.mark_dirty(id);
            self.resume(id);
            // Mostly there is one, and no need to know the time.
            if self.core.postponed.has_retries() {
                let now_ns = self.core.observer.now_ns();
                if now_ns >= *end_ns.get_or_insert(now_ns + RETRYING_NS_MAX) {
                    return;
                }
            }
        }
    }

    /// Has a client's write wait for that.
    pub(crate) fn hold_back(&mut self, id: ConnId, argv: &[&[u8]]) {
        self.park(id, argv.iter().map(|a| Box::from(*a)).collect());
        if let Some(c) = self.core.conns.get_mut(id) {
            c.held_back = true;
        }
    }

    /// The quorum has taken something.
    pub(crate) fn note_progress(&mut self) {
        self.core.shard.commits.rest(self.core.now.mono_ms());
        // Keys that have expired may have waited for that.
        if self.core.shard.commits.has_many_expired() {
            self.upkeep.go_on_expiring();
        }
        self.core.let_writes_go_on();
    }
}

/// What a node calls itself: `master` or `slave`. Proxies and clients look for a `master` to write
/// to, so a witness is none, nor is a node of a durable shard that does not lead.
pub fn role_name(ex: &Executor) -> &'static str {
    let is_copy = ex.core.shard.routing.as_ref().is_some_and(|routing| {
        // The table hears of lost leadership later, and at the start it says nothing yet.
        routing.role != ShardRole::Primary || ex.core.follows_log()
    });
    match ex.following.has_primary() || is_copy {
        true => "slave",
        false => "master",
    }
}
