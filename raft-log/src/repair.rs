//! Repair of a member whose log or snapshot is damaged at startup.
//!
//! The member may have lost entries that it acknowledged, and a vote that it granted. Raft counts
//! on both, so the member must not act as if it never had them. The method follows "Protocol-Aware
//! Recovery for Consensus-Based Storage" (Alagappan et al., FAST 2018):
//!
//! 1. The member records its [`Floor`], the vote and last log id that it had, in the file
//!    `damaged`. Then it truncates its log to the valid prefix ([`files`]).
//! 2. It follows the leader, which refills its log like that of any follower that is behind.
//! 3. Meanwhile it does not stand for election, and votes only for candidates whose log reaches the
//!    floor. So it refuses every candidate that it would have refused with an intact disk.
//! 4. Once its own log reaches the floor, it removes the file and is an ordinary member.
//!
//! # If the damage hides the floor
//!
//! The member neither votes nor accepts entries until every other member has reported its vote and
//! last log id. The greatest of each is a safe floor: an entry or a vote can matter only if its
//! leader or candidate has it too. A quorum of reports is not enough, since the leader that counted
//! an acknowledgement may be outside of it. Reports also lower a known floor that names an entry
//! that no other member received.
//!
//! If a majority of the voters cannot tell their floors, an acknowledged entry may be gone from
//! every disk. The shard then stays unavailable until an operator rebuilds it.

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

/// Why a member cannot lead.
pub const REPAIRING: &str = "its damaged log is not repaired yet";
/// An identity that no member has.
const NOBODY: MemberId = MemberId([0; 20]);
/// How often the progress of a repair is checked.
const POLL: Duration = Duration::from_millis(20);

/// An upper bound on what a member may have promised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Floor {
    /// The greatest leader that it voted for or followed.
    pub vote: LeaderId,
    /// The last entry that it acknowledged.
    pub last: Option<LogId>,
}

impl Floor {
    /// That of a member that has promised nothing.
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
    /// `None` while it is unknown.
    pub floor: Option<Floor>,
}

impl Damage {
    /// How far the log reached, for the check that tells a member from an old copy of it.
    pub fn mark(&self) -> Mark {
        self.floor.map_or(Mark::UNKNOWN, |floor| Mark {
            term: floor.vote.term,
            end: floor.last.map_or(0, |last| last.index + 1),
        })
    }
}

/// What another member has reported since this one started.
#[derive(Clone, Copy, Debug)]
struct Report {
    floor: Floor,
    /// The entry with the newest membership that it knows.
    membership: Option<LogId>,
    /// Its own floor is unknown, so `floor` may be too low.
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

    /// Whether the log may lack what this member has acknowledged.
    pub fn is_pending(&self) -> bool {
        self.lock().damage.is_some()
    }

    /// The floor that binds this member: `Ok(None)` without damage.
    ///
    /// # Errors
    /// It is unknown, and the member must neither vote nor accept entries.
    pub fn floor(&self) -> Result<Option<Floor>, &'static str> {
        let state = self.lock();
        let unknown = "its log is damaged: it waits to hear from all other members";
        let floor = state.damage.as_ref().map(|it| it.floor.ok_or(unknown));
        floor.transpose()
    }

    /// Checks a candidate whose log ends with `last`.
    ///
    /// # Errors
    /// It may lack an entry that this member has lost.
    pub fn may_vote_for(&self, last: Option<LogId>) -> Result<(), &'static str> {
        match self.floor()? {
            Some(floor) if last < floor.last => {
                Err("its damaged log had entries that the candidate lacks")
            }
            _ => Ok(()),
        }
    }

    /// # Errors
    /// The report is malformed.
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

/// The floor of member `me` according to the others, if the reports suffice. `known` is the id of
/// `membership`, the newest one that `me` knows.
fn reported_floor(
    reports: &BTreeMap<MemberId, Report>,
    me: MemberId,
    known: Option<LogId>,
    membership: &Membership,
) -> Option<Floor> {
    let mut floor = Floor::NONE;
    let mut incomplete = BTreeSet::from([me]);
    // Learners count too: one may have become a voter in an entry that only it still has.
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
    /// Whether this member has ever had entries, including lost ones.
    pub fn has_log(&self) -> bool {
        self.log.last().is_some() || self.repair.is_pending()
    }

    /// What this member reports to others, in case they are repairing their logs.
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
            incomplete: lost.is_err(),
        }
    }

    /// Sets or lowers the floor if the reports suffice.
    async fn apply_reports(&self) {
        let me = self.config.me;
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

    /// Has openraft persist a vote of at least `floor.vote`. Returns whether it has.
    async fn restore_vote(&self, floor: Floor) -> bool {
        let is_restored = || self.log.leader() >= Some(floor.vote);
        if is_restored() {
            return true;
        }
        // openraft cannot grant its own request. A vote for an unused id in the next term is greater.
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

    /// Ends the repair if the log has reached the floor. Returns whether it has.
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

/// Returns when no repair is pending, or the group stops.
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
            Err(error) => tracing::debug!("the end of the repair is not recorded yet: {error}"),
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
        reported_floor(&reports.collect(), ALL[0], None, membership)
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
