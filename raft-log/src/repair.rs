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

use crate::group::Core;
use crate::incarnations::Mark;
use crate::raft::{
    LeaderId, LogId, Malformed, Membership, Vote, log_id_to_wire, opt_log_id, vote_from_wire,
    vote_to_wire,
};

/// Error text for a member that cannot lead because its repair is pending.
pub const REPAIRING: &str = "its damaged log has not been repaired yet";
/// The [`Damage::what`] of a log that looks intact, but has no watermark. It is stored on disk.
const UNVERIFIED: &str =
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
    const NONE: Floor = Floor {
        vote: LeaderId {
            term: 0,
            node_id: NOBODY,
        },
        last: None,
    };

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

#[derive(Default)]
struct State {
    damage: Option<Damage>,
    reports: BTreeMap<MemberId, Report>,
}

/// The progress of a group's repair.
pub struct Repair(Mutex<State>);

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

    /// Records another member's log state while a repair is pending.
    ///
    /// # Errors
    /// Fails if the report is malformed.
    pub fn on_report(&self, from: MemberId, log: wire::LogState) -> Result<(), Malformed> {
        let report = Report {
            floor: Floor {
                vote: vote_from_wire(log.vote)?.leader_id,
                last: opt_log_id(log.last)?,
            },
            membership: opt_log_id(log.membership)?,
            is_incomplete: log.incomplete,
        };
        let mut state = self.lock();
        if state.damage.is_some() {
            state.reports.insert(from, report);
        }
        Ok(())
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
        let lost = self.repair.floor();
        let own = Floor {
            vote: self.log.leader().unwrap_or(Floor::NONE.vote),
            last: self.log.last(),
        };
        let floor = own.max(lost.ok().flatten().unwrap_or(Floor::NONE));
        wire::LogState {
            vote: Some(vote_to_wire(&uncommitted(floor.vote))),
            last: floor.last.as_ref().map(log_id_to_wire),
            membership: self.context.membership_id().as_ref().map(log_id_to_wire),
            incomplete: self.repair.is_incomplete(),
        }
    }

    /// Uses the other members' reports to determine which vote and last entry this member must
    /// recover (its floor). If the floor was unknown, it is set from the reports. If it ends with
    /// an entry that no other member has, it is lowered. Does nothing until enough reports have
    /// arrived.
    async fn apply_reports(&self) {
        let is_unverified = self.repair.floor().is_err() && !self.repair.is_incomplete();
        let me = (self.config.me, !is_unverified);
        let members = self.newest_membership();
        let reported = {
            let reports = &self.repair.lock().reports;
            reported_floor(reports, me, *members.log_id(), members.membership())
        };
        let Some(reported) = reported else { return };
        let floor = match self.repair.floor() {
            Ok(None) => return,
            Ok(Some(known)) => Floor {
                last: known.last.min(reported.last),
                ..known
            },
            Err(_) if self.restore_vote(reported).await => reported,
            Err(_) => return,
        };
        if let Some(damage) = &mut self.repair.lock().damage {
            damage.floor = Some(floor);
        }
    }

    /// Makes openraft persist a vote of at least `floor.vote`. Returns whether that succeeded.
    async fn restore_vote(&self, floor: Floor) -> bool {
        let is_restored = || self.log.leader() >= Some(floor.vote);
        if is_restored() {
            return true;
        }
        // If the lost vote was for this node itself, it cannot be restored, because openraft grants
        // no vote request from its own id. Persist a higher vote instead: one for an unused id in
        // the next term.
        let leader = match floor.vote.node_id == self.config.me {
            true => LeaderId {
                term: floor.vote.term + 1,
                node_id: NOBODY,
            },
            false => floor.vote,
        };
        let request = VoteRequest::new(uncommitted(leader), floor.last.max(self.log.last()));
        self.raft.vote(request).await.is_ok() && is_restored()
    }

    /// Ends the repair if the log again reaches the last entry that it had before the damage.
    /// Returns whether the repair ended.
    async fn finish_repair(&self) -> std::io::Result<bool> {
        let floor = self.repair.floor().ok().flatten();
        if floor.is_none_or(|floor| self.log.last() < floor.last) {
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
    fn reports_do_not_suffice_while_a_member_knows_a_newer_membership() {
        let ahead = Report {
            membership: Some(log_id(1, ALL[1], 7)),
            ..report(1, 9)
        };
        assert_eq!(floor(&[ahead], &members(2, 0)), None);
    }
}
