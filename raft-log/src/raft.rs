//! The openraft type configuration, and conversions to and from the wire format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId};
use holdfast_proto::raft as wire;
use openraft::entry::{RaftEntry, RaftPayload};
use openraft::impls::leader_id_adv;

use crate::incarnations::Mark;
use crate::types::{Committed, EntryId, Member, Role};

#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct Types;

pub type LeaderId = leader_id_adv::LeaderId<u64, MemberId>;
pub type LogId = openraft::LogId<LeaderId>;
pub type Vote = openraft::impls::Vote<LeaderId>;
pub type Membership = openraft::Membership<MemberId, Member>;
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub type Payload = openraft::EntryPayload<Proposal, Membership>;

impl openraft::RaftTypeConfig for Types {
    type D = Proposal;
    type R = ();
    type NodeId = MemberId;
    type Node = Member;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<MemberId, Member>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = crate::rt::Runtime;
    type Responder<T>
        = crate::propose::Responder
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// Prevents gaps between the proposals of one leadership.
///
/// openraft rejects a proposal when its lease has expired or during a leadership transfer, but may
/// accept the next one. The effects of executed commands must enter the log in order and without
/// gaps. Each proposal therefore carries a sequence number. When openraft creates the entries in
/// log order ([`Entry::new`]), an out-of-sequence proposal becomes a blank entry.
#[derive(Debug, Default)]
pub struct Fence {
    next: AtomicU64,
    broken: AtomicBool,
}

impl Fence {
    /// Returns `true` if proposal `number` is next in sequence and may enter the log. Otherwise an
    /// earlier proposal was dropped, so this one and all later ones are rejected.
    fn admit(&self, number: u64) -> bool {
        if self.broken.load(Ordering::Acquire) || self.next.load(Ordering::Acquire) != number {
            self.broken.store(true, Ordering::Release);
            return false;
        }
        self.next.store(number + 1, Ordering::Release);
        true
    }

    /// Ends the leadership, so that none of its remaining proposals enter the log.
    pub fn break_off(&self) {
        self.broken.store(true, Ordering::Release);
    }

    /// Returns the number of proposals that have entered the log.
    pub fn admitted(&self) -> u64 {
        self.next.load(Ordering::Acquire)
    }

    /// Returns whether this period of leadership has ended, so that all its remaining proposals are
    /// rejected.
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Acquire)
    }
}

/// The application payload of a log entry.
#[derive(Clone)]
pub struct Proposal {
    pub data: Bytes,
    /// This proposal's sequence number, and the counter that checks that no earlier proposal was
    /// dropped. Set only on the proposing node, until the log entry is created.
    pub fence: Option<(Arc<Fence>, u64)>,
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.data.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A log entry.
#[derive(Clone, Debug)]
pub struct Entry {
    pub id: LogId,
    pub payload: Payload,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.id, self.payload)
    }
}

impl RaftEntry for Entry {
    type CommittedLeaderId = LeaderId;
    type Payload = Payload;

    /// Called by openraft, in log order, for each entry that this node appends as leader.
    fn new(id: LogId, payload: Payload) -> Self {
        let payload = match payload {
            Payload::Normal(Proposal {
                data,
                fence: Some((fence, number)),
            }) => {
                if fence.admit(number) {
                    Payload::Normal(Proposal { data, fence: None })
                } else {
                    Payload::Blank
                }
            }
            other => other,
        };
        Entry { id, payload }
    }

    fn log_id_parts(&self) -> (&LeaderId, u64) {
        (&self.id.leader_id, self.id.index)
    }

    fn get_membership(&self) -> Option<Membership> {
        match &self.payload {
            Payload::Membership(membership) => Some(membership.clone()),
            Payload::Blank | Payload::Normal(_) => None,
        }
    }
}

impl Entry {
    /// Returns the approximate size in memory and on disk, in bytes.
    pub fn bytes(&self) -> u64 {
        64 + match &self.payload {
            Payload::Normal(proposal) => proposal.data.len() as u64,
            Payload::Membership(_) => 256,
            Payload::Blank => 0,
        }
    }

    /// Returns the proposal's data, or `None` for a blank or membership entry.
    pub fn data(&self) -> Option<&Bytes> {
        match &self.payload {
            Payload::Normal(proposal) => Some(&proposal.data),
            Payload::Membership(_) | Payload::Blank => None,
        }
    }
}

/// Wraps `data` as an entry payload without a sequence check. Used for entries read from disk or
/// received from the leader, whose order was checked when they were proposed.
pub fn normal(data: Bytes) -> Payload {
    Payload::normal(Proposal { data, fence: None })
}

/// Returns the vote of an elected leader and its followers.
pub fn elected(leader_id: LeaderId) -> Vote {
    Vote {
        leader_id,
        committed: true,
    }
}

pub fn log_id(term: u64, node: MemberId, index: u64) -> LogId {
    LogId::new(
        LeaderId {
            term,
            node_id: node,
        },
        index,
    )
}

impl From<&LogId> for EntryId {
    fn from(id: &LogId) -> Self {
        EntryId {
            term: id.leader_id.term,
            leader: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<&Entry> for Committed {
    fn from(entry: &Entry) -> Self {
        Committed {
            index: entry.id.index,
            term: entry.id.leader_id.term,
            leader: entry.id.leader_id.node_id,
            payload: entry.data().cloned(),
        }
    }
}

impl From<EntryId> for LogId {
    fn from(id: EntryId) -> Self {
        log_id(id.term, id.leader, id.index)
    }
}

/// Error for a message that violates the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed message: {0}")]
pub struct Malformed(pub &'static str);

fn node(bytes: &[u8]) -> Result<MemberId, Malformed> {
    MemberId::from_slice(bytes).map_err(|_| Malformed("a node id has 20 bytes"))
}

pub fn id_bytes(node: &MemberId) -> Bytes {
    Bytes::copy_from_slice(&node.0)
}

pub fn log_id_to_wire(id: &LogId) -> wire::LogId {
    wire::LogId {
        term: id.leader_id.term,
        node: id_bytes(&id.leader_id.node_id),
        index: id.index,
    }
}

pub fn log_id_from_wire(id: wire::LogId) -> Result<LogId, Malformed> {
    Ok(log_id(id.term, node(&id.node)?, id.index))
}

pub fn opt_log_id(id: Option<wire::LogId>) -> Result<Option<LogId>, Malformed> {
    id.map(log_id_from_wire).transpose()
}

pub fn vote_to_wire(vote: &Vote) -> wire::Vote {
    wire::Vote {
        term: vote.leader_id.term,
        node: id_bytes(&vote.leader_id.node_id),
        committed: vote.committed,
    }
}

pub fn vote_from_wire(vote: Option<wire::Vote>) -> Result<Vote, Malformed> {
    let vote = vote.ok_or(Malformed("no vote"))?;
    let leader_id = LeaderId {
        term: vote.term,
        node_id: node(&vote.node)?,
    };
    Ok(Vote {
        leader_id,
        committed: vote.committed,
    })
}

pub fn role_to_wire(role: Role) -> wire::Role {
    match role {
        Role::Data => wire::Role::Data,
        Role::Witness => wire::Role::Witness,
    }
}

pub fn role_from_wire(role: i32) -> Result<Role, Malformed> {
    match wire::Role::try_from(role) {
        Ok(wire::Role::Data) => Ok(Role::Data),
        Ok(wire::Role::Witness) => Ok(Role::Witness),
        Err(_) => Err(Malformed("unknown role")),
    }
}

pub fn mark_to_wire(mark: Mark) -> wire::Mark {
    let Mark { term, end } = mark;
    wire::Mark { term, end }
}

pub fn mark_from_wire(mark: wire::Mark) -> Mark {
    let wire::Mark { term, end } = mark;
    Mark { term, end }
}

pub fn member_to_wire(id: &MemberId, member: &Member) -> wire::Member {
    wire::Member {
        node: id_bytes(id),
        role: role_to_wire(member.role) as i32,
        name: Bytes::copy_from_slice(&member.name.0),
        level: member.level,
    }
}

pub fn member_from_wire(member: wire::Member) -> Result<(MemberId, Member), Malformed> {
    let role = role_from_wire(member.role)?;
    let id = node(&member.node)?;
    let name = match member.name.is_empty() {
        // Early builds used the node name as the member id, and stored no separate name.
        true => NodeId(id.0),
        false => {
            NodeId::from_slice(&member.name).map_err(|_| Malformed("a node's name has 20 bytes"))?
        }
    };
    let level = member.level;
    Ok((id, Member { name, role, level }))
}

pub fn membership_to_wire(membership: &Membership) -> wire::Membership {
    wire::Membership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|set| wire::NodeSet {
                nodes: set.iter().map(id_bytes).collect(),
            })
            .collect(),
        members: membership
            .nodes()
            .map(|(id, member)| member_to_wire(id, member))
            .collect(),
    }
}

pub fn membership_from_wire(membership: wire::Membership) -> Result<Membership, Malformed> {
    let mut configs = Vec::new();
    for set in membership.configs {
        let set: Result<BTreeSet<MemberId>, Malformed> =
            set.nodes.iter().map(|id| node(id)).collect();
        configs.push(set?);
    }
    let members: Result<BTreeMap<MemberId, Member>, Malformed> = membership
        .members
        .into_iter()
        .map(member_from_wire)
        .collect();
    let members = members?;
    if configs.iter().flatten().any(|id| !members.contains_key(id)) {
        return Err(Malformed("a voter that is not a member"));
    }
    if configs.iter().any(BTreeSet::is_empty) {
        return Err(Malformed("an empty set of voters"));
    }
    if configs.is_empty() && members.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, members).map_err(|_| Malformed("impossible membership"))
}

pub fn entry_to_wire(entry: &Entry) -> wire::Entry {
    let payload = match &entry.payload {
        Payload::Blank => wire::entry::Payload::Blank(true),
        Payload::Normal(proposal) => wire::entry::Payload::Normal(proposal.data.clone()),
        Payload::Membership(membership) => {
            wire::entry::Payload::Membership(membership_to_wire(membership))
        }
    };
    wire::Entry {
        id: Some(log_id_to_wire(&entry.id)),
        payload: Some(payload),
    }
}

pub fn entry_from_wire(entry: wire::Entry) -> Result<Entry, Malformed> {
    let id = log_id_from_wire(entry.id.ok_or(Malformed("an entry without id"))?)?;
    let payload = match entry.payload.ok_or(Malformed("an entry without payload"))? {
        wire::entry::Payload::Blank(_) => Payload::Blank,
        wire::entry::Payload::Normal(data) => normal(data),
        wire::entry::Payload::Membership(membership) => {
            Payload::Membership(membership_from_wire(membership)?)
        }
    };
    Ok(Entry { id, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_ends_the_leadership() {
        let fence = Arc::new(Fence::default());
        let me = MemberId([1; 20]);
        let mut index = 0;
        let mut make = |number| {
            index += 1;
            let fence = Some((fence.clone(), number));
            let proposal = Proposal {
                data: Bytes::from_static(b"x"),
                fence,
            };
            Entry::new(log_id(1, me, index), Payload::Normal(proposal))
                .data()
                .is_some()
        };
        assert!(make(0));
        assert!(make(1));
        assert!(!make(3), "2 is missing");
        assert!(!make(2), "never again in this leadership");
        assert!(!make(4));
    }

    #[test]
    fn entries_round_trip_through_the_wire_format() {
        let a = MemberId([1; 20]);
        let b = MemberId([2; 20]);
        let member = |role| Member {
            name: NodeId([7; 20]),
            role,
            level: 3,
        };
        let members = BTreeMap::from([(a, member(Role::Data)), (b, member(Role::Witness))]);
        let membership =
            Membership::new(vec![BTreeSet::from([a]), BTreeSet::from([a, b])], members).unwrap();
        for payload in [
            Payload::Blank,
            normal(Bytes::from_static(b"abc")),
            Payload::Membership(membership.clone()),
        ] {
            let entry = Entry {
                id: log_id(3, b, 9),
                payload,
            };
            let back = entry_from_wire(entry_to_wire(&entry)).unwrap();
            assert_eq!(back.id, entry.id);
            assert_eq!(back.payload.to_string(), entry.payload.to_string());
        }
        let mut wire = membership_to_wire(&membership);
        wire.members.pop();
        assert!(membership_from_wire(wire).is_err());
        let mut wire = membership_to_wire(&membership);
        wire.configs[0].nodes.clear();
        assert!(membership_from_wire(wire).is_err());
    }
}
