//! Linearizable reads at a replica of a durable shard.
//!
//! A read is parked until a *round* confirms it. In a round, the replica asks the primary for a
//! [read index](super::read_index), and applies its log up to that index. A round confirms only
//! the input that had arrived before its request was sent. All reads of a turn share one round.
//!
//! If a read has waited too long, the replica is *stalled*. Reads then do not wait, but count as
//! stale or fail, until a round completes in time or the shard has a new leader.

use super::dispatch::end_forwarded_client;
use super::frames::Invalid;
use super::links::{Forwarding, dial, redial_at_ms};
use super::messages::FIRST_READ_LINK;
use super::read_index::{EXPIRY_LAG_MS, ReadIndex};
use crate::connection::forwarded_client::{EndReason, LinkId, Session};
use crate::connection::{ConnId, Connection, DurabilityChoice, ReadWait, Wait};
use crate::core::Core;
use crate::executor::Executor;
use crate::table::{Entry, Run, Special};
use crate::texts::MASTER_DOWN;
use holdfast_engine::{Flags, Group};
use holdfast_ids::{NodeId, ShardId};
use holdfast_raft_log::injected_bugs::injected;
use holdfast_shard::entry::Level;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::ops::ControlFlow::{self, Break, Continue};

/// How long a read waits before it is answered from data that may be stale.
const WAIT_MS: u64 = 250;
/// How long a read waits before it fails, with `replica-serve-stale-data no`. It outlasts a failover.
const STRICT_WAIT_MS: u64 = 1500;
/// Interval at which waiting reads are checked. A much longer gap shows that this node was stalled.
const POLL_MS: u64 = 25;
/// A link whose request is unanswered for this long is replaced.
const SILENCE_US: u64 = 1_000_000;
/// Maximum number of rounds in progress.
const ROUNDS_MAX: usize = 16;
/// If the primary is nearer than this round-trip time, a round starts only when the previous one has
/// completed. That adds little latency, and lets more reads share a round.
const NEAR_US: u64 = 200;
/// How long a round is postponed while every turn brings further reads.
const BATCH_US_MAX: u64 = 300;

fn wait_ms(core: &Core) -> u64 {
    match core.settings.serves_stale_data {
        true => WAIT_MS,
        false => STRICT_WAIT_MS,
    }
}

#[derive(Debug)]
struct Round {
    number: u64,
    sent_us: u64,
    answer: Option<ReadIndex>,
}

#[derive(Debug)]
struct Waiter {
    id: ConnId,
    round: u64,
    since_ms: u64,
}

/// A replica's rounds, and the reads that wait for them. Times are monotonic, except `time_ms`.
#[derive(Debug, Default)]
pub(crate) struct ReplicaReads {
    /// The shard and the leader that `link` and `rounds` belong to.
    source: Option<(ShardId, Option<NodeId>)>,
    pub(super) link: Option<LinkId>,
    dialled: u64,
    redial_at_ms: u64,
    /// The shortest round trip on the link.
    round_trip_us: Option<u64>,
    /// The number of the latest round. Numbers are never reused, so a late answer confirms no later
    /// read.
    begun: u64,
    rounds: VecDeque<Round>,
    waiters: VecDeque<Waiter>,
    /// Whether a read has started to wait in this turn.
    has_new_waiter: bool,
    /// Since when the next round has been postponed.
    postponed_us: Option<u64>,
    /// The [time](ReadIndex::time_ms) of the latest completed round.
    time_ms: u64,
    /// When `time_ms` becomes too old for a read that an earlier command has delayed.
    lapses_ms: u64,
    is_stalled: bool,
    polled_ms: u64,
    /// When this node last resumed after a pause, which does not count as waiting.
    resumed_ms: u64,
    /// Whether all members support rounds. `None` if that must be determined again.
    is_supported: Option<bool>,
}

impl ReplicaReads {
    #[inline]
    pub fn is_active(&self) -> bool {
        self.link.is_some() || self.is_stalled || !self.waiters.is_empty()
    }

    /// Called when the members may have changed.
    pub fn review_members(&mut self) {
        self.is_supported = None;
    }

    fn is_supported(&mut self, core: &Core) -> bool {
        *self.is_supported.get_or_insert_with(|| {
            core.shard.journal.quorum().is_some_and(|journal| {
                let oldest = journal.group().and_then(|it| it.oldest_level());
                // Once the level is in force, an older node may try to join, but cannot lead.
                journal.replica().level() >= Level::FINALIZED
                    || oldest.is_none_or(|it| Level(it) >= Level::FINALIZED)
            })
        })
    }

    /// Returns whether this node is a replica that expects to confirm reads.
    pub(super) fn serves(&mut self, core: &Core) -> bool {
        core.follows_log()
            && !self.is_stalled
            && !core.shard.leadership.is_unled()
            && core.shard.journal.refusal(false).is_none()
            && self.is_supported(core)
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        let delay_ms = self.postponed_us.map_or(POLL_MS, |_| 0);
        (!self.waiters.is_empty()).then_some(self.polled_ms + delay_ms)
    }

    pub(super) fn on_answer(
        &mut self,
        core: &Core,
        number: Session,
        rest: &[u8],
    ) -> Result<(), Invalid> {
        if let Some(round) = self.rounds.iter_mut().find(|it| it.number == number.0) {
            round.answer = Some(ReadIndex::decode(rest)?);
            let took_us = core.now.mono_us.saturating_sub(round.sent_us);
            self.round_trip_us = Some(self.round_trip_us.unwrap_or(u64::MAX).min(took_us));
        }
        Ok(())
    }

    /// Forgets a closed link. The reads of its unanswered rounds wait for the next round.
    pub(super) fn on_lost(&mut self, link: LinkId, redial_at_ms: u64) {
        if self.link.take_if(|it| *it == link).is_some() {
            self.rounds.retain(|it| it.answer.is_some());
            (self.redial_at_ms, self.round_trip_us) = (redial_at_ms, None);
        }
    }

    /// Ends the rounds whose index is applied, and returns the number of the last one.
    fn complete(&mut self, core: &Core) -> Option<u64> {
        let applied = core.shard.journal.quorum()?.replica().last_applied()?.index;
        let is_applied = |it: ReadIndex| it.index <= applied || injected("read_before_applied");
        let last = (self.rounds.iter()).rposition(|it| it.answer.is_some_and(is_applied))?;
        let round = self.rounds.drain(..=last).next_back()?;
        self.time_ms = round.answer?.time_ms;
        self.lapses_ms = core.now.mono_ms() + EXPIRY_LAG_MS;
        self.is_stalled &= core.now.mono_us >= round.sent_us + 1000 * wait_ms(core);
        Some(round.number)
    }

    /// Returns whether the first read has waited too long.
    fn is_overdue(&mut self, core: &Core) -> bool {
        let now_ms = core.now.mono_ms();
        if now_ms > std::mem::replace(&mut self.polled_ms, now_ms) + 4 * POLL_MS {
            self.resumed_ms = now_ms;
        }
        self.waiters.front().is_some_and(|first| {
            let latest_ms = first.since_ms + core.settings.durability_timeout_ms;
            now_ms >= self.resumed_ms.clamp(first.since_ms, latest_ms) + wait_ms(core)
        })
    }

    /// Lets the waiting reads start again without a confirmation.
    pub(crate) fn release(&mut self, core: &mut Core) {
        for waiter in self.waiters.drain(..) {
            if (core.conns.get(waiter.id)).is_some_and(|c| c.read_wait.round == waiter.round) {
                core.wake_client(waiter.id, Wait::ReadRound);
            }
        }
    }

    /// Returns whether to start a round in this turn. An idle node never postpones it.
    fn starts_round(&mut self, now_us: u64) -> bool {
        let is_busy = std::mem::take(&mut self.has_new_waiter) && self.waiters.len() > 1;
        let (is_wanted, since_us) = (self.wants_round(), self.postponed_us.unwrap_or(now_us));
        let postpones = is_wanted && is_busy && now_us < since_us + BATCH_US_MAX;
        self.postponed_us = postpones.then_some(since_us);
        is_wanted && !postpones
    }

    fn wants_round(&self) -> bool {
        let latest = self.rounds.back();
        let is_wanted = match self.waiters.back() {
            Some(last) => latest.is_none_or(|it| it.number < last.round),
            None => self.is_stalled && latest.is_none(),
        };
        let may_overlap = self.round_trip_us.is_some_and(|it| it >= NEAR_US);
        is_wanted && self.rounds.len() < ROUNDS_MAX && (latest.is_none() || may_overlap)
    }
}

/// Returns whether a command reads the shard's data, and a replica may execute it for this client.
fn is_replica_read(c: &Connection, entry: &Entry, argv: &[&[u8]]) -> bool {
    let spec = entry.spec;
    let of_data = matches!(entry.run, Run::Data(_)) || spec.group == Group::Scripting;
    let reads = entry.runs_scripts || spec.has_keys() || of_data && !spec.flags.has(Flags::STALE);
    let mut names_key = false;
    if !c.options.readonly() {
        // The error can be ignored: the command itself refuses arguments that match no key spec.
        let _ = spec.each_key(argv, &mut |_, _| names_key = true);
    }
    // Commands such as `SCRIPT KILL` must run while a script keeps the log from being applied.
    let is_urgent = spec.flags.has(Flags::ALLOW_BUSY) && !spec.has_keys();
    reads && !names_key && !is_urgent && !spec.flags.has(Flags::WRITE)
}

/// Like [`is_replica_read`], for a command that is about to execute or for its transaction.
fn needs_round(core: &Core, c: &Connection, entry: &Entry, argv: &[&[u8]]) -> bool {
    let Some(multi) = c.transaction.multi() else {
        return entry.special != Special::Exec && is_replica_read(c, entry, argv);
    };
    let reads = |argv: &crate::connection::OwnedArgv| {
        let argv: SmallVec<&[u8], 16> = argv.iter().map(|it| &it[..]).collect();
        (core.table.find(&argv)).is_some_and(|entry| is_replica_read(c, entry, &argv))
    };
    // The conditions of `EXEC` read keys too.
    entry.special == Special::Exec && (argv.len() > 1 || multi.queue.iter().any(reads))
}

/// On a replica, parks a read until a round has confirmed it. `Continue` carries whether the command
/// is a read that cannot be confirmed.
#[inline(never)]
pub(crate) fn await_round(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> ControlFlow<(), bool> {
    let (core, reads) = (&mut ex.core, &mut ex.forwarding.replica_reads);
    let c = &core.conns[id];
    // A client with forwarded commands is parked for their replies first.
    let waits = c.options.durability() != DurabilityChoice::Async
        && core.settings.mode.has_bus()
        && !c.awaits_primary();
    if !waits || !needs_round(core, c, entry, argv) || injected("passed_read_from_memory") {
        return Continue(false);
    }
    // Each shard's part of a fan-out is confirmed where it executes.
    if ex.fan_outs.fans_out(core, id, entry, argv, true) {
        return Continue(false);
    }
    let c = &mut core.conns[id];
    let received = c.activity.bytes_in();
    let is_reused = injected("confirmation_reused") && c.read_wait.received > 0;
    let is_confirmed = (c.read_wait.round, c.read_wait.received) == (0, received);
    let may_lapse = !std::mem::take(&mut c.read_wait.has_lapsed);
    let has_lapsed = is_confirmed && may_lapse && core.now.mono_ms() >= reads.lapses_ms;
    if is_confirmed && !has_lapsed || is_reused {
        core.current.read_time_ms = Some(reads.time_ms);
        return Continue(false);
    }
    if reads.is_stalled || core.shard.journal.is_unread() || !reads.is_supported(core) {
        return Continue(true);
    }
    let (round, since_ms) = (reads.begun + 1, core.now.mono_ms());
    core.park(id, Wait::ReadRound, argv);
    core.conns[id].read_wait = ReadWait {
        round,
        received,
        has_lapsed,
    };
    reads.has_new_waiter = true;
    reads.waiters.push_back(Waiter {
        id,
        round,
        since_ms,
    });
    Break(())
}

/// Counts a read that is about to execute at a replica, or rejects it if it `is_stale` and must not
/// be.
pub(crate) fn admit_read(
    ex: &mut Executor,
    id: ConnId,
    entry: &Entry,
    is_stale: bool,
) -> ControlFlow<()> {
    let is_strict = !ex.core.settings.serves_stale_data;
    if !is_stale {
        ex.core.stats.confirmed_reads += u64::from(ex.core.current.read_time_ms.is_some());
    } else if returns_to_primary(ex, id) {
        return Break(());
    } else if is_strict && ex.forwarding.replica_reads.is_supported(&ex.core) {
        ex.reject(id, entry, MASTER_DOWN);
        return Break(());
    } else {
        ex.core.stats.stale_reads += 1;
    }
    Continue(())
}

/// Called instead of rejecting or delaying a command. If it is a read that a proxy has sent to a
/// replica, ends its session, so that the primary executes it. Returns whether it did.
pub(crate) fn returns_to_primary(ex: &mut Executor, id: ConnId) -> bool {
    let client = ex.core.conns.forwarded_client(id);
    let returns = client.is_some_and(|it| it.is_replica_read);
    if returns {
        end_forwarded_client(&mut ex.core, &mut ex.blocked, id, EndReason::Refused);
    }
    returns
}

/// Executes the reads whose rounds have completed, and releases those that have waited too long.
pub(crate) fn serve_replica_reads(ex: &mut Executor) {
    ex.forwarding.follow_leader(&mut ex.core);
    let completed = ex.forwarding.replica_reads.complete(&ex.core);
    let is_confirmed = |it: &Waiter| Some(it.round) <= completed;
    while (ex.forwarding.replica_reads.waiters.front()).is_some_and(is_confirmed)
        && let Some(waiter) = ex.forwarding.replica_reads.waiters.pop_front()
    {
        ex.resume_confirmed(waiter.id, waiter.round);
    }
    let reads = &mut ex.forwarding.replica_reads;
    if reads.is_overdue(&ex.core) {
        reads.is_stalled = true;
        reads.release(&mut ex.core);
    }
}

impl Forwarding {
    /// Drops the state that belongs to a former leader or shard.
    fn follow_leader(&mut self, core: &mut Core) {
        let shard = core.shard.journal.slots().filter(|_| core.follows_log());
        let source = shard.map(|it| (it.shard(), core.shard.leadership.other_leader()));
        let reads = &mut self.replica_reads;
        let former = std::mem::replace(&mut reads.source, source);
        if former != source {
            if former.map(|it| it.0) != source.map(|it| it.0) {
                reads.rounds.clear();
            }
            reads.is_stalled &= matches!(source, Some((_, None)));
            self.close_read_link(0);
        }
        if source.is_none() {
            self.replica_reads.release(core);
        }
    }

    fn close_read_link(&mut self, redial_at_ms: u64) {
        if let Some(link) = self.replica_reads.link {
            self.hang_up(link);
            self.replica_reads.on_lost(link, redial_at_ms);
        }
    }

    /// Starts a round if a read needs one. Called at the end of a turn.
    pub(super) fn request_read_index(&mut self, core: &mut Core) {
        self.follow_leader(core);
        let (now_ms, now_us) = (core.now.mono_ms(), core.now.mono_us);
        let is_silent = |it: &Round| it.answer.is_none() && now_us > it.sent_us + SILENCE_US;
        if self.replica_reads.rounds.iter().any(is_silent) {
            self.close_read_link(redial_at_ms(false, now_ms));
        }
        let reads = &mut self.replica_reads;
        let (true, Some((shard, Some(leader)))) = (reads.starts_round(now_us), reads.source) else {
            return;
        };
        if reads.link.is_none() && now_ms >= reads.redial_at_ms {
            reads.dialled += 1;
            reads.link = dial(&self.links, FIRST_READ_LINK + reads.dialled, leader);
        }
        if let Some(port) = reads.link.and_then(|link| self.ports.get_mut(&link)) {
            reads.begun += 1;
            ReadIndex::put_request(&mut port.out, reads.begun, shard, core);
            reads.rounds.push_back(Round {
                number: reads.begun,
                sent_us: now_us,
                answer: None,
            });
        }
    }
}
