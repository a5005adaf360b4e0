//! Repair of a member whose log or snapshot is damaged at startup.
//!
//! The member may have lost entries that it acknowledged, and a vote that it granted. Raft relies
//! on both, so the member must not act as if it never had them. The method follows "Protocol-Aware
//! Recovery for Consensus-Based Storage" (Alagappan et al., FAST 2018):
//!
//! 1. The member records its [`Floor`], the vote and last log id that it had, in the file
//!    `damaged`. Then it truncates its log to the valid prefix ([`files`]).
//! 2. It follows the leader, which refills its log like that of any lagging follower.
//! 3. Meanwhile it does not stand for election, and votes only for candidates whose log reaches the
//!    floor. It thus rejects every candidate that it would have rejected with an intact disk.
//! 4. Once its own log reaches the floor, it removes the file and is an ordinary member again.
//!
//! # If the damage hides the floor
//!
//! The member neither votes nor accepts entries until every other member has reported its vote and
//! last log id. The maximum of each is a safe floor: an entry or a vote can matter only if its
//! leader or candidate has it too. A quorum of reports is not enough, since it may not include the
//! leader that counted an acknowledgement. Reports also lower a known floor that refers to an entry
//! that no other member received.
//!
//! One report per member is not enough either. A leader can commit an entry that it has not synced,
//! and lose it in a crash. The other follower may have reported before it received the entry, and
//! the leader after the crash. The floor is therefore the maximum of two consecutive rounds: a
//! leader that lacks the entry in the first can no longer commit it, so the second finds it if it
//! was committed.
//!
//! If the floors of a majority of the voters are unknown, an acknowledged entry may be gone from
//! every disk. The shard then stays unavailable until an operator rebuilds it. A member that has
//! lost only its watermark waits for all reports too, but does not count towards that majority,
//! because nothing suggests that its log is short.

mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_ids::MemberId;
use holdfast_proto::raft as wire;
use openraft::raft::VoteRequest;

pub use files::{Opened, clear, find_damage, open, salvage};

use crate::clock::Moment;
use crate::group::Core;
use crate::incarnations::Mark;
use crate::raft::{
    LeaderId, LogId, Malformed, Membership, StoredMembership, Vote, log_id_to_wire, opt_log_id,
    vote_from_wire, vote_to_wire,
};

/// Error text for a member that cannot lead because its repair is pending.
pub const REPAIRING: &str = "its damaged log has not been repaired yet";
/// The [`Damage::what`] of a log that looks intact, but has no watermark. It is stored on disk.
pub const UNVERIFIED: &str =
    "the file 'synced' is missing or empty, so the end of the log cannot be verified";
/// A member id that is never assigned.
const NOBODY: MemberId = MemberId([0; 20]);
/// How often the progress of a repair is checked.
const POLL: Duration = Duration::from_millis(20);

/// An upper bound on the vote and the entries that a member may have acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Floor {
    /// The highest leader id that the member voted for or followed.
    pub vote: LeaderId,
    /// The last entry that the member acknowledged.
    pub last: Option<LogId>,
}

impl Floor {
    /// The floor of a member that has never voted or acknowledged an entry.
    pub const NONE: Floor = Floor {
        vote: LeaderId {
            term: 0,
            node_id: NOBODY,
        },
        last: None,
    };

    /// Returns the vote that member `me` persists in place of the lost one.
    pub fn vote_to_restore(self, me: MemberId) -> LeaderId {
        // If the lost vote was for this node itself, it cannot be restored, because openraft grants
        // no vote request from its own id. Persist a higher vote instead: one for an unused id in
        // the next term.
        match self.vote.node_id == me {
            true => LeaderId {
                term: self.vote.term + 1,
                node_id: NOBODY,
            },
            false => self.vote,
        }
    }

    fn max(self, other: Floor) -> Floor {
        Floor {
            vote: self.vote.max(other.vote),
            last: self.last.max(other.last),
        }
    }
}

/// Damage that is not repaired yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// File, offset and cause.
    pub what: String,
    /// The vote and last entry that the member had before the damage, or `None` while they are
    /// unknown.
    pub floor: Option<Floor>,
}

impl Damage {
    /// Returns the log position before the damage, for the check that detects stale copies of a
    /// member.
    pub fn mark(&self) -> Mark {
        self.floor.map_or(Mark::UNKNOWN, |floor| Mark {
            term: floor.vote.term,
            end: floor.last.map_or(0, |last| last.index + 1),
        })
    }
}

/// The log state that another member has reported since this node started.
#[derive(Clone, Copy, Debug)]
struct Report {
    floor: Floor,
    /// The newest membership entry that the reporter knows.
    membership: Option<LogId>,
    /// Whether the reporter has itself lost an unknown part of its log, in which case `floor` may
    /// be too low.
    is_incomplete: bool,
}

#[derive(Clone, Debug, Default)]
pub struct State {
    damage: Option<Damage>,
    /// The reports of the current round.
    reports: BTreeMap<MemberId, Report>,
    /// The result of the previous round, and when that round ended.
    previous: Option<(Floor, Moment)>,
}

/// The progress of a group's repair.
pub struct Repair(pub(crate) Mutex<State>);

impl Repair {
    pub fn new(damage: Option<Damage>) -> Repair {
        Repair(Mutex::new(State {
            damage,
            ..State::default()
        }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the log may still lack entries that this member has acknowledged.
    pub fn is_pending(&self) -> bool {
        self.lock().damage.is_some()
    }

    /// Returns whether the log is known to have lost something, but not how much.
    fn is_incomplete(&self) -> bool {
        let state = self.lock();
        let damage = state.damage.as_ref();
        damage.is_some_and(|it| it.floor.is_none() && it.what != UNVERIFIED)
    }

    /// Returns the vote and last entry that this member had before its log was damaged, or
    /// `Ok(None)` if there is no damage.
    ///
    /// # Errors
    /// Fails if the damage has made them unknown. The member must then neither vote nor accept
    /// entries.
    pub fn floor(&self) -> Result<Option<Floor>, &'static str> {
        let state = self.lock();
        let unknown = "its log is damaged: it is waiting for responses from all other members";
        let floor = state.damage.as_ref().map(|it| it.floor.ok_or(unknown));
        floor.transpose()
    }

    /// Checks whether this member may vote for a candidate whose log ends with `last`.
    ///
    /// # Errors
    /// Fails if the candidate may lack an entry that this member has lost.
    pub fn may_vote_for(&self, last: Option<LogId>) -> Result<(), &'static str> {
        match self.floor()? {
            Some(floor) if last < floor.last => {
                Err("its damaged log had entries that the candidate lacks")
            }
            _ => Ok(()),
        }
    }

    /// Records another member's log state, requested at `asked`, while a repair is pending.
    ///
    /// # Errors
    /// Fails if the report is malformed.
    pub fn on_report(
        &self,
        from: MemberId,
        asked: Moment,
        log: wire::LogState,
    ) -> Result<(), Malformed> {
        let report = Report {
            floor: Floor {
                vote: vote_from_wire(log.vote)?.leader_id,
                last: opt_log_id(log.last)?,
            },
            membership: opt_log_id(log.membership)?,
            is_incomplete: log.incomplete,
        };
        let mut state = self.lock();
        if state.damage.is_some() && state.previous.is_none_or(|(_, ended)| asked >= ended) {
            state.reports.insert(from, report);
        }
        Ok(())
    }

    /// Returns this member's report. `own` and `membership` describe its current log.
    pub fn report(&self, own: Floor, membership: Option<LogId>) -> wire::LogState {
        let floor = own.max(self.floor().ok().flatten().unwrap_or(Floor::NONE));
        wire::LogState {
            vote: Some(vote_to_wire(&uncommitted(floor.vote))),
            last: floor.last.as_ref().map(log_id_to_wire),
            membership: membership.as_ref().map(log_id_to_wire),
            incomplete: self.is_incomplete(),
        }
    }

    /// Ends the round of reports if it is complete. From the second round on, returns the floor to
    /// adopt. A known floor is lowered if it ends with an entry that no other member has.
    pub fn poll_floor(
        &self,
        me: MemberId,
        members: &StoredMembership,
        now: Moment,
    ) -> Option<Floor> {
        let is_unverified = self.floor().is_err() && !self.is_incomplete();
        let (me, mut state) = ((me, !is_unverified), self.lock());
        let latest = reported_floor(&state.reports, me, *members.log_id(), members.membership())?;
        state.reports.clear();
        let (previous, _) = state.previous.replace((latest, now))?;
        let reported = previous.max(latest);
        let known = state.damage.as_ref()?.floor.unwrap_or(reported);
        let last = known.last.min(reported.last);
        Some(Floor { last, ..known })
    }

    /// Adopts a floor. Its vote must be durable.
    pub fn set_floor(&self, floor: Floor) {
        if let Some(damage) = &mut self.lock().damage {
            damage.floor = Some(floor);
        }
    }

    /// Returns whether a log that ends with `last` completes a pending repair.
    pub fn is_refilled(&self, last: Option<LogId>) -> bool {
        matches!(self.floor(), Ok(Some(floor)) if last >= floor.last)
    }
}

/// Computes an upper bound on the vote and the entries that the damaged member `me` may have lost:
/// the maximum of what all other members report. `membership` is the newest membership that `me`
/// knows, and `known` is its log id. `is_incomplete` is false if `me` has lost only its watermark.
///
/// Returns `None` if a report is missing, if a member knows a newer membership, or if a majority of
/// the voters has lost an unknown part of its log.
fn reported_floor(
    reports: &BTreeMap<MemberId, Report>,
    (me, is_incomplete): (MemberId, bool),
    known: Option<LogId>,
    membership: &Membership,
) -> Option<Floor> {
    let mut floor = Floor::NONE;
    // A log that names no other member may have lost the entries that added them.
    let is_alone = membership.nodes().all(|(id, _)| *id == me);
    let mut incomplete = BTreeSet::from_iter((is_incomplete || is_alone).then_some(me));
    // Learners count too, because a learner may have been promoted by an entry that no other member
    // still has.
    for (id, _) in membership.nodes().filter(|(id, _)| **id != me) {
        let report = reports.get(id).filter(|it| it.membership <= known)?;
        floor = floor.max(report.floor);
        incomplete.extend(report.is_incomplete.then_some(*id));
    }
    let has_intact_copy =
        |voters: &BTreeSet<MemberId>| voters.intersection(&incomplete).count() * 2 <= voters.len();
    let configs = membership.get_joint_config();
    (!configs.is_empty() && configs.iter().all(has_intact_copy)).then_some(floor)
}

impl Core {
    /// Returns whether this member has ever had entries, including lost ones.
    pub fn has_log(&self) -> bool {
        self.log.last().is_some() || self.repair.is_pending()
    }

    /// Returns the log state to report to a member that is repairing its log.
    pub fn log_state(&self) -> wire::LogState {
        let own = Floor {
            vote: self.log.leader().unwrap_or(Floor::NONE.vote),
            last: self.log.last(),
        };
        self.repair.report(own, self.context.membership_id())
    }

    /// Sets or lowers the floor once enough reports have arrived.
    async fn apply_reports(&self) {
        let (members, now) = (self.newest_membership(), self.clock.now());
        if let Some(floor) = self.repair.poll_floor(self.config.me, &members, now)
            && (self.repair.floor().is_ok() || self.restore_vote(floor).await)
        {
            self.repair.set_floor(floor);
        }
    }

    /// Makes openraft persist a vote of at least `floor.vote`. Returns whether that succeeded.
    async fn restore_vote(&self, floor: Floor) -> bool {
        let is_restored = || self.log.leader() >= Some(floor.vote);
        if is_restored() {
            return true;
        }
        let leader = floor.vote_to_restore(self.config.me);
        let request = VoteRequest::new(uncommitted(leader), floor.last.max(self.log.last()));
        self.raft.vote(request).await.is_ok() && is_restored()
    }

    /// Ends the repair if the log again reaches the last entry that it had before the damage.
    /// Returns whether the repair ended.
    async fn finish_repair(&self) -> std::io::Result<bool> {
        if !self.repair.is_refilled(self.log.last()) {
            return Ok(false);
        }
        self.log.settle().await?;
        let cleared = async {
            let (disk, dir) = (&*self.context.disk, &self.config.dir);
            crate::log::remove_quarantined(disk, dir).await?;
            self.snapshots.remove_quarantined().await?;
            clear(disk, dir).await
        };
        let cleared = self.context.incarnations.unless_closed(cleared).await;
        Ok(cleared.transpose()?.is_some())
    }
}

fn uncommitted(leader_id: LeaderId) -> Vote {
    Vote {
        leader_id,
        committed: false,
    }
}

/// Drives the repair until it completes or the group stops.
pub async fn run(core: &Arc<Core>) {
    while core.repair.is_pending() && !core.stopping.load(Ordering::Relaxed) {
        core.apply_reports().await;
        match core.finish_repair().await {
            Ok(true) => {
                *core.repair.lock() = State::default();
                tracing::info!(shard = %core.config.shard, "The damaged log is repaired");
                return;
            }
            Ok(false) => {}
            Err(error) => {
                tracing::debug!("completion of the repair has not been recorded yet: {error}")
            }
        }
        core.doze(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_id;
    use crate::types::Member;

    const ALL: [MemberId; 4] = [
        MemberId([1; 20]),
        MemberId([2; 20]),
        MemberId([3; 20]),
        MemberId([4; 20]),
    ];

    fn members(voters: usize, learners: usize) -> Membership {
        let nodes = ALL[..voters + learners].iter();
        let nodes: BTreeMap<_, _> = nodes.map(|id| (*id, Member::default())).collect();
        Membership::new(vec![ALL[..voters].iter().copied().collect()], nodes).unwrap()
    }

    fn report(term: u64, index: u64) -> Report {
        let last = log_id(term, ALL[1], index);
        Report {
            floor: Floor {
                vote: last.leader_id,
                last: Some(last),
            },
            membership: None,
            is_incomplete: false,
        }
    }

    fn floor(reports: &[Report], membership: &Membership) -> Option<Floor> {
        let reports = ALL[1..].iter().copied().zip(reports.iter().copied());
        reported_floor(&reports.collect(), (ALL[0], true), None, membership)
    }

    #[test]
    fn the_floor_is_the_greatest_report_of_all_other_members() {
        let (older, newer) = (report(1, 9), report(2, 5));
        assert_eq!(floor(&[older, newer], &members(3, 0)), Some(newer.floor));
        assert_eq!(floor(&[newer], &members(3, 0)), None);
        assert_eq!(floor(&[older, newer], &members(3, 1)), None);
        assert_eq!(floor(&[newer], &members(2, 0)), Some(newer.floor));
    }

    #[test]
    fn reports_do_not_suffice_if_a_majority_may_have_lost_an_entry() {
        let incomplete = Report {
            is_incomplete: true,
            ..report(1, 3)
        };
        assert_eq!(floor(&[incomplete, report(1, 3)], &members(3, 0)), None);
        assert_eq!(floor(&[], &members(1, 0)), None);
        assert_eq!(floor(&[], &Membership::default()), None);
    }

    #[test]
    fn the_floor_needs_a_second_round_that_was_requested_after_the_first() {
        let what = String::new();
        let repair = Repair::new(Some(Damage { what, floor: None }));
        let members = StoredMembership::new(None, members(2, 0));
        let answer = |asked, now, index| {
            let log = Repair::new(None).report(report(1, index).floor, None);
            assert!(
                repair
                    .on_report(ALL[1], Moment::of_nanos(asked), log)
                    .is_ok()
            );
            repair.poll_floor(ALL[0], &members, Moment::of_nanos(now))
        };
        assert_eq!(answer(1, 3, 9), None);
        assert_eq!(answer(2, 4, 8), None, "requested during the first round");
        assert_eq!(answer(5, 6, 8), Some(report(1, 9).floor));
        assert_eq!(answer(7, 8, 8), Some(report(1, 8).floor));
    }

    #[test]
    fn reports_do_not_suffice_while_a_member_knows_a_newer_membership() {
        let ahead = Report {
            membership: Some(log_id(1, ALL[1], 7)),
            ..report(1, 9)
        };
        assert_eq!(floor(&[ahead], &members(2, 0)), None);
    }
}
