//! Offline rebuild of a shard from one survivor's directory, after the permanent loss of its
//! majority.
//!
//! The survivor's log is kept, and a membership containing only that node is appended in a new
//! term. On its next start, the node elects itself and commits its entire log. Entries that only
//! the lost voters had are gone, so a rebuild is never automatic.
//!
//! The log may end with entries that were never committed, and that the lost members had replaced.
//! This crate cannot interpret them. The application therefore inspects them first
//! ([`unconfirmed`]), and decides which to blank and what to append after them ([`Amendments`]).
//!
//! The lost members are unaware of the rebuild. If they returned with their old disks, they could
//! form a majority of the old membership and elect a leader that overwrites this log. Their ids are
//! therefore stored next to the log ([`Excluded`]), and all their messages are rejected. The shard
//! also gets a new secret, which locks out members that joined while the survivor was offline.
//!
//! The exclusion list and the new secret take effect only once the new log tail has been written.
//! Otherwise a half-finished rebuild would tell healthy members that they have been excluded. Both
//! files are first written to a staging directory, and [`settle`] moves them into place.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_ids::{MemberId, NodeId, ShardId};

use crate::checksummed;
use crate::disk::{self, Disk};
use crate::error::StartError;
use crate::incarnations::{SUPERSEDED, why_ended};
use crate::injected_bugs::injected;
use crate::log::{Offline, Record};
use crate::raft::{Entry, LeaderId, LogId, Membership, Payload, Vote, normal};
use crate::secret::{Secret, Secrets};
use crate::snapshots::Snapshots;
use crate::types::{Committed, EntryId, Member, Role};

pub const FILE: &str = "excluded";
const FILE_MAX: u64 = 1 << 20;
const TITLE: &str = "holdfast-excluded 1";
/// Staging directory next to the log, for files that take effect together with the new log tail.
const STAGING_DIR: &str = "rebuilding";
/// Name of the staged file that is written last. It holds the leader id of the log entries that the
/// rebuild appends. If the log ends with such an entry, the rebuild has taken effect.
const LEADER: &str = "leader";
const LEADER_TITLE: &str = "holdfast-rebuilding 1";

/// The shard's state according to a stopped node's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    pub shard: ShardId,
    /// The node's member id.
    pub node: MemberId,
    pub role: Role,
    /// All members in the node's log, each with whether it is a voter.
    pub members: Vec<(MemberId, Member, bool)>,
    /// The highest term in which the node has voted or has an entry.
    pub term: u64,
    pub last: Option<EntryId>,
    /// The last entry that the node knows to be committed.
    pub committed: Option<EntryId>,
    /// The last entry covered by the node's snapshot.
    pub snapshot: Option<EntryId>,
    /// How many of the snapshot's attachments are missing or have the wrong length.
    pub damaged_attachments: usize,
    /// The reason why this directory was barred from the shard, if it was, for example because
    /// other members found it to be a stale copy.
    pub ended: Option<String>,
}

impl Survivor {
    /// Returns the node's name in the cluster, if its log lists it as a member.
    pub fn name(&self) -> Option<NodeId> {
        let own = self.members.iter().find(|(id, ..)| *id == self.node);
        own.map(|(_, member, _)| member.name)
    }

    /// Returns whether this log lacks an entry that is known to be committed.
    pub fn lacks_committed(&self) -> bool {
        // Compare the leader as well as the term. In openraft, a term can have several leaders, and
        // a later one has a greater member id.
        let leader_term = |id: EntryId| (id.term, id.leader);
        self.committed.is_some_and(|committed| {
            self.last.is_none_or(|last| {
                last.index < committed.index || leader_term(last) < leader_term(committed)
            })
        })
    }
}

/// The application's changes to the log from which its shard is rebuilt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Amendments {
    /// Indexes of the entries to turn into blank entries. Entries known to be committed are left
    /// unchanged.
    pub emptied: BTreeSet<u64>,
    /// Proposals to append to the log, one per entry.
    pub added: Vec<Bytes>,
}

struct Found {
    survivor: Survivor,
    membership: Membership,
    log: Offline,
    /// The snapshot's last entry.
    covered: Option<LogId>,
    /// Whether the log ends before the snapshot, which then supersedes the entire log.
    is_replaced: bool,
}

fn refused(dir: &Path, what: impl Into<String>) -> StartError {
    StartError::Identity {
        dir: dir.to_path_buf(),
        what: what.into(),
    }
}

async fn find(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Found, StartError> {
    let log = Offline::open(disk, dir).await?;
    let snapshots = Snapshots::open(disk.clone(), dir).await?;
    snapshots.check_reach(log.state().purged)?;
    let (covered, stored) = match snapshots.current() {
        Some(stored) => (
            stored.meta.last_log_id,
            Some(stored.meta.last_membership.membership().clone()),
        ),
        None => (None, None),
    };
    let state = log.state();
    // Use the snapshot instead of the log if the log lacks the snapshot's last entry. This applies
    // even if a shorter log ends with an entry of a later term, since that entry was never
    // committed.
    let is_replaced = covered.is_some_and(|covered| !state.has(&covered));
    let membership = match log.membership().await? {
        Some(newest) if !is_replaced => newest,
        _ => stored.unwrap_or_default(),
    };
    let identity = log.identity();
    let voters: BTreeSet<MemberId> = membership.voter_ids().collect();
    let last = if is_replaced { covered } else { state.last };
    let newest = state.last.max(covered);
    let voted = state.vote.map_or(0, |vote| vote.leader_id.term);
    let survivor = Survivor {
        shard: identity.shard,
        node: identity.node,
        role: identity.role,
        members: membership
            .nodes()
            .map(|(id, member)| (*id, member.clone(), voters.contains(id)))
            .collect(),
        term: voted.max(newest.map_or(0, |id| id.leader_id.term)),
        last: last.as_ref().map(EntryId::from),
        committed: state.committed.as_ref().map(EntryId::from),
        snapshot: covered.as_ref().map(EntryId::from),
        damaged_attachments: snapshots.current().map_or(0, |it| it.damaged_attachments()),
        ended: why_ended(&**disk, dir).await?,
    };
    Ok(Found {
        survivor,
        membership,
        log,
        covered,
        is_replaced,
    })
}

/// Reads the state of a stopped node's log. `dir` is the group's directory.
///
/// # Errors
/// Fails if the log is missing, in use or damaged.
pub async fn inspect(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Survivor, StartError> {
    Ok(find(disk, dir).await?.survivor)
}

impl Found {
    /// Returns the last entry that is known to be committed, in the log or the snapshot.
    fn confirmed(&self) -> Option<LogId> {
        self.log.state().committed_here().max(self.covered)
    }

    /// Returns the entries after the last one known to be committed.
    async fn unconfirmed(&self) -> std::io::Result<Vec<Entry>> {
        if self.is_replaced {
            return Ok(Vec::new());
        }
        let first = self.confirmed().map_or(0, |id| id.index + 1);
        self.log.read_from(first).await
    }

    /// Returns the records that rewrite the log tail with the entries in `emptied` blanked. The
    /// result is empty if nothing changes.
    ///
    /// Entries keep their ids. This is safe because all other members' logs are abandoned.
    async fn without(&self, emptied: &BTreeSet<u64>) -> std::io::Result<Vec<Record>> {
        let mut entries = self.unconfirmed().await?;
        let is_dropped = |index| emptied.contains(&index) || injected("end_of_log_dropped");
        let is_emptied = |entry: &Entry| is_dropped(entry.id.index) && entry.data().is_some();
        let Some(first) = entries.iter().position(is_emptied) else {
            return Ok(Vec::new());
        };
        let changed = entries.split_off(first);
        let before = entries.last().map(|entry| entry.id);
        let mut records = vec![Record::Truncate(before.or(self.confirmed()))];
        records.extend(changed.into_iter().map(|mut entry| {
            if is_emptied(&entry) {
                entry.payload = Payload::Blank;
            }
            Record::Entry(entry)
        }));
        Ok(records)
    }
}

/// Returns the entries of a stopped node's log that are not known to be committed. Rebuilding the
/// shard from this node commits them.
///
/// # Errors
/// Same as [`inspect`].
pub async fn unconfirmed(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Vec<Committed>, StartError> {
    let entries = find(disk, dir).await?.unconfirmed().await?;
    Ok(entries.iter().map(Committed::from).collect())
}

/// Finishes or rolls back a rebuild. The staged files are moved into place if the new log tail was
/// written, and are discarded otherwise. Must be called before anything else is appended to the
/// log.
///
/// `last` is the leader id of the log's last entry.
///
/// # Errors
/// Fails on a disk error or a damaged file.
pub async fn settle(disk: &dyn Disk, dir: &Path, last: Option<LeaderId>) -> Result<(), StartError> {
    let coming = dir.join(STAGING_DIR);
    if disk.stat(&coming).await?.is_none() {
        return Ok(());
    }
    let path = coming.join(LEADER);
    let is_done = match disk.stat(&path).await? {
        None => false,
        Some(_) => {
            let text = disk::read_all(disk, &path, FILE_MAX).await?;
            let lines =
                checksummed::open(LEADER_TITLE, &text).map_err(|what| StartError::Corrupt {
                    file: path.clone(),
                    offset: 0,
                    what: what.into(),
                })?;
            last.is_some_and(|last| lines.eq([line_of(last).trim_end()]))
        }
    };
    if is_done {
        let excluded = Excluded::read(disk, &coming).await?;
        excluded.write(disk, dir).await?;
        if let Some(secrets) = Secrets::read(disk, &coming).await? {
            secrets.write(disk, dir).await?;
        }
    }
    disk.remove_dir_all(&coming).await?;
    Ok(())
}

fn line_of(leader: LeaderId) -> String {
    format!("{} {}\n", leader.term, leader.node_id)
}

/// Makes a stopped data node the only voter of its shard, in a new term. Entries that only the
/// other voters had are lost, and those voters must never run again with their current disks.
///
/// # Errors
/// Fails without changing anything in the same cases as [`inspect`], or if the node is a witness or
/// has no data. After a disk error, the rebuild has either taken full effect or none.
pub async fn rebuild(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    amends: &Amendments,
) -> Result<Survivor, StartError> {
    let found = find(disk, dir).await?;
    let mut records = found.without(&amends.emptied).await?;
    let Found {
        survivor,
        membership,
        log,
        covered,
        is_replaced,
    } = found;
    let me = survivor.node;
    if survivor.role == Role::Witness {
        return Err(refused(
            dir,
            "a witness holds no data: a shard is rebuilt from a data node",
        ));
    }
    let Some(last) = survivor.last else {
        return Err(refused(dir, "this node has none of the shard's data"));
    };
    // Use default attributes if the membership does not list this node. That happens if the others
    // were lost while it was joining, or just after they removed it. The node corrects its
    // attributes once it is leader.
    let own = membership.get_node(&me).cloned().unwrap_or_default();
    let leader = LeaderId {
        term: survivor.term + 1,
        node_id: me,
    };
    settle(&**disk, dir, log.state().last.map(|id| id.leader_id)).await?;
    let mut excluded = Excluded::read(&**disk, dir).await?;
    excluded
        .0
        .extend(membership.nodes().map(|(id, _)| *id).filter(|id| *id != me));
    let known = Secrets::read(&**disk, dir).await?;
    let old = known.unwrap_or_else(|| Secrets::first(Secret::of_old_shard(survivor.shard)));
    let coming = dir.join(STAGING_DIR);
    disk.create_dir_all(&coming).await?;
    excluded.write(&**disk, &coming).await?;
    old.after_rebuild().write(&**disk, &coming).await?;
    let text = checksummed::seal(LEADER_TITLE, &line_of(leader));
    disk::replace(&**disk, &coming.join(LEADER), Bytes::from(text)).await?;

    let alone = Membership::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, own)]))
        .map_err(|e| refused(dir, e.to_string()))?;
    let state = log.state();
    if is_replaced {
        // The node crashed after installing a snapshot, but before purging the log up to it.
        records.extend(covered.map(Record::Purge));
    } else if state.committed.is_some() && state.committed_here() != state.committed {
        // The recorded commit id refers to an entry that this log lacks and that is now lost. Lower
        // it to an entry that the log has.
        let first = log.first().await?;
        records.extend(state.committed_here().or(first).map(Record::Committed));
    }
    records.push(Record::Vote(Vote {
        leader_id: leader,
        committed: false,
    }));
    let added = amends.added.iter().map(|data| normal(data.clone()));
    let payloads = added.chain([Payload::Membership(alone)]);
    records.extend((last.index + 1..).zip(payloads).map(|(index, payload)| {
        let id = LogId::new(leader, index);
        Record::Entry(Entry { id, payload })
    }));
    // From here on, the rebuild may have taken effect even if an error is returned, and this node
    // would then tell the other members that they are excluded. The error must warn the operator
    // not to continue with those members as if nothing had happened.
    let in_doubt = |error: StartError| {
        let why = format!(
            "{error}. The shard may have been rebuilt anyway: run this command again before you \
             start any of its nodes"
        );
        refused(dir, why)
    };
    let written = log.append(&records).await;
    written.map_err(|error| in_doubt(error.into()))?;
    let settled = settle(&**disk, dir, Some(leader)).await;
    settled.map_err(in_doubt)?;
    // Cancel any pending repair of a damaged log, because no other member is left to supply the
    // lost entries.
    crate::repair::clear(&**disk, dir).await?;
    // Remove the marker that bars a stale copy from starting. By rebuilding from this directory,
    // the operator has declared it the best copy left.
    let superseded = dir.join(SUPERSEDED);
    if disk.stat(&superseded).await?.is_some() {
        disk.remove(&superseded).await?;
        disk.sync_dir(dir).await?;
    }
    Ok(survivor)
}

/// The ids of the members that were excluded by a rebuild. They can never take part in the shard
/// again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Excluded(pub BTreeSet<MemberId>);

impl Excluded {
    /// Reads the exclusion list in `dir`. A missing file, the usual case, is an empty list.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged file.
    pub async fn read(disk: &dyn Disk, dir: &Path) -> Result<Excluded, StartError> {
        let path = dir.join(FILE);
        if disk.stat(&path).await?.is_none() {
            return Ok(Excluded::default());
        }
        checksummed::load(disk, &path, FILE_MAX, parse).await
    }

    async fn write(&self, disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
        let lines: String = self.0.iter().map(|node| format!("node {node}\n")).collect();
        let text = checksummed::seal(TITLE, &lines);
        checksummed::replace(disk, &dir.join(FILE), Bytes::from(text)).await
    }
}

fn parse(text: &[u8]) -> Result<Excluded, &'static str> {
    let lines = checksummed::open(TITLE, text)?;
    let node = |line: &str| line.strip_prefix("node ").and_then(|id| id.parse().ok());
    lines
        .map(|line| node(line).ok_or("not a node's id"))
        .collect::<Result<_, _>>()
        .map(Excluded)
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::disk::{Crash, MemDisk};
    use crate::log::{Limits, LogStore, Owner};
    use crate::raft::{SnapshotMeta, StoredMembership, Types, log_id};
    use crate::skipped::read_entry;
    use crate::snapshots::Stored;

    const DIR: &str = "/group";
    const ME: MemberId = MemberId([1; 20]);

    fn proposal(index: u64) -> Entry {
        Entry {
            id: log_id(1, ME, index),
            payload: normal(Bytes::from(index.to_string())),
        }
    }

    async fn append(log: &mut LogStore, entries: Vec<Entry>) {
        let (tx, rx) = Types::oneshot();
        log.append(entries, IOFlushed::signal(tx)).await.unwrap();
        assert!(matches!(rx.await, Ok(Ok(()))));
    }

    /// Returns a disk with a log that holds a membership entry and five proposals, two of them
    /// known to be committed.
    async fn a_log() -> MemDisk {
        let disk = MemDisk::new();
        let owner = Owner {
            dir: DIR.into(),
            shard: ShardId([7; 20]),
            node: ME,
            role: Role::Data,
            must_exist: false,
        };
        let limits = Limits {
            segment_bytes: 1 << 20,
            cache_bytes: 0,
        };
        let opened = LogStore::open(Arc::new(disk.clone()), owner, limits).await;
        let (mut log, _) = opened.unwrap();
        let members = [1, 2, 3].map(|id| MemberId([id; 20]));
        let nodes = BTreeMap::from(members.map(|id| (id, Member::default())));
        let membership = Membership::new(vec![BTreeSet::from(members)], nodes).unwrap();
        let first = Entry {
            id: log_id(1, ME, 0),
            payload: Payload::Membership(membership),
        };
        append(&mut log, vec![first, proposal(1), proposal(2)]).await;
        log.save_committed(Some(log_id(1, ME, 2))).await.unwrap();
        append(&mut log, (3..=5).map(proposal).collect()).await;
        log.close().await;
        drop(log);
        // Release the log's lock if it is still held.
        disk.crash(Crash::KeepAll);
        disk
    }

    /// Returns each entry's payload as text, or an empty string for blank and membership entries.
    async fn proposals(disk: &Arc<dyn Disk>) -> Vec<String> {
        let log = Offline::open(disk, Path::new(DIR)).await.unwrap();
        let entries = log.read_from(0).await.unwrap();
        let text = |entry: &Entry| {
            entry
                .data()
                .map(|data| String::from_utf8_lossy(data).into_owned())
        };
        entries
            .iter()
            .map(|entry| text(entry).unwrap_or_default())
            .collect()
    }

    /// Returns whether a node that starts with this log excludes the other members.
    async fn excludes_others(disk: &Arc<dyn Disk>) -> bool {
        let dir = Path::new(DIR);
        let log = Offline::open(disk, dir).await.unwrap();
        let leader = log.state().last.map(|id| id.leader_id);
        drop(log);
        let disk = &**disk;
        settle(disk, dir, leader).await.unwrap();
        let excluded = Excluded::read(disk, dir).await.unwrap();
        let secrets = Secrets::read(disk, dir).await.unwrap();
        assert_eq!(excluded.0.is_empty(), secrets.is_none());
        secrets.is_some()
    }

    fn amends(emptied: &[u64]) -> Amendments {
        Amendments {
            emptied: emptied.iter().copied().collect(),
            added: vec![Bytes::from_static(b"added")],
        }
    }

    const BEFORE: [&str; 6] = ["", "1", "2", "3", "4", "5"];
    const AFTER: [&str; 8] = ["", "1", "2", "3", "", "5", "added", ""];

    #[tokio::test]
    async fn only_unconfirmed_entries_can_be_blanked() {
        let disk: Arc<dyn Disk> = Arc::new(a_log().await);
        let dir = Path::new(DIR);
        let shown = unconfirmed(&disk, dir).await.unwrap();
        let indexes: Vec<u64> = shown.iter().map(|entry| entry.index).collect();
        assert_eq!(indexes, [3, 4, 5]);
        rebuild(&disk, dir, &amends(&[2, 4])).await.unwrap();
        assert_eq!(proposals(&disk).await, AFTER);
        let found = inspect(&disk, dir).await.unwrap();
        assert_eq!((found.members.len(), found.term), (1, 2));
        // An operator may run the rebuild twice.
        rebuild(&disk, dir, &amends(&[])).await.unwrap();
        assert_eq!(proposals(&disk).await[..7], AFTER[..7]);
    }

    /// A rebuild must continue after the snapshot if the node crashed between adopting a leader's
    /// snapshot and purging the log up to it, even if the log ends with an uncommitted entry of a
    /// later term.
    #[tokio::test]
    async fn rebuild_continues_after_a_snapshot_that_is_ahead_of_the_log() {
        for term in [2, 0] {
            let disk: Arc<dyn Disk> = Arc::new(a_log().await);
            let dir = Path::new(DIR);
            let snapshots = Snapshots::open(disk.clone(), dir).await.unwrap();
            let present = [1, 4].map(|id| MemberId([id; 20]));
            let nodes = BTreeMap::from(present.map(|id| (id, Member::default())));
            let membership = Membership::new(vec![BTreeSet::from(present)], nodes).unwrap();
            let entry = |index| Some(log_id(term, present[1], index));
            let meta = SnapshotMeta {
                last_log_id: entry(9),
                last_membership: StoredMembership::new(entry(8), membership),
            };
            let stored = Stored { meta, file: None };
            snapshots.adopt(stored).await.unwrap();
            let found = inspect(&disk, dir).await.unwrap();
            let members: Vec<MemberId> = found.members.iter().map(|(id, ..)| *id).collect();
            assert_eq!(members, present, "term {term}");
            assert!(unconfirmed(&disk, dir).await.unwrap().is_empty());

            rebuild(&disk, dir, &Amendments::default()).await.unwrap();
            let log = Offline::open(&disk, dir).await.unwrap();
            let first = log.first().await.unwrap();
            assert_eq!(first.map(|id| id.index), Some(10), "term {term}");
            let alone = log.membership().await.unwrap().unwrap();
            assert_eq!(alone.voter_ids().collect::<Vec<_>>(), [ME]);
        }
    }

    /// A rebuild must reject incomplete data, such as a directory copied while the node was
    /// running. The rebuilt node would not start, and after an apparent success the operator may
    /// delete the other copies.
    #[tokio::test]
    async fn rebuild_rejects_incomplete_data() {
        let disk: Arc<dyn Disk> = Arc::new(a_log().await);
        let dir = Path::new(DIR);
        let log = Offline::open(&disk, dir).await.unwrap();
        let cut = [Record::Purge(log_id(1, ME, 2))];
        log.append(&cut).await.unwrap();
        let refused = rebuild(&disk, dir, &amends(&[])).await.unwrap_err();
        assert!(refused.to_string().contains("is gone"), "{refused}");
        // The error must tell the operator to keep the directory, because it may be the shard's
        // only remaining copy.
        assert!(refused.to_string().contains("keep it"), "{refused}");
    }

    /// A shard can be rebuilt from a joining node, even if the other members were lost before it
    /// received the entry that admits it.
    #[tokio::test]
    async fn a_shard_is_rebuilt_from_a_node_that_was_joining() {
        let disk: Arc<dyn Disk> = Arc::new(a_log().await);
        let dir = Path::new(DIR);
        let others = [2, 3].map(|id| MemberId([id; 20]));
        let nodes = BTreeMap::from(others.map(|id| (id, Member::default())));
        let membership = Membership::new(vec![BTreeSet::from(others)], nodes).unwrap();
        let newest = Entry {
            id: log_id(1, ME, 6),
            payload: Payload::Membership(membership),
        };
        let log = Offline::open(&disk, dir).await.unwrap();
        log.append(&[Record::Entry(newest)]).await.unwrap();
        rebuild(&disk, dir, &amends(&[])).await.unwrap();
        assert_eq!(proposals(&disk).await[..6], BEFORE);
        let found = inspect(&disk, dir).await.unwrap();
        assert_eq!(found.members, [(ME, Member::default(), true)]);
    }

    /// `lacks_committed` must detect a log that ends with uncommitted entries from an earlier
    /// leader of the same term, in place of the committed ones.
    #[test]
    fn missing_committed_entries_of_the_last_term_are_detected() {
        let entry = |leader, index| EntryId {
            term: 5,
            leader: MemberId([leader; 20]),
            index,
        };
        let lacks = |last, committed| {
            let found = Survivor {
                damaged_attachments: 0,
                shard: ShardId([7; 20]),
                node: ME,
                role: Role::Data,
                members: Vec::new(),
                term: 5,
                last: Some(last),
                committed: Some(committed),
                snapshot: None,
                ended: None,
            };
            found.lacks_committed()
        };
        assert!(lacks(entry(1, 50), entry(2, 45)));
        assert!(lacks(entry(2, 40), entry(2, 45)));
        assert!(!lacks(entry(2, 50), entry(1, 45)));
        assert!(!lacks(entry(2, 45), entry(2, 45)));
    }

    /// `inspect` must report that other members rejected a node as a stale copy, until the shard is
    /// rebuilt from it. The operator needs that warning: those members may still be healthy, and a
    /// rebuild would override their newer data.
    #[tokio::test]
    async fn inspect_reports_a_rejected_node_until_it_is_rebuilt() {
        let disk: Arc<dyn Disk> = Arc::new(a_log().await);
        let dir = Path::new(DIR);
        assert_eq!(inspect(&disk, dir).await.unwrap().ended, None);
        let why = Bytes::from_static(b"an old copy");
        let noted = disk::replace(&*disk, &dir.join(SUPERSEDED), why).await;
        noted.unwrap();
        let ended = inspect(&disk, dir).await.unwrap().ended;
        assert_eq!(ended.as_deref(), Some("an old copy"));
        rebuild(&disk, dir, &amends(&[])).await.unwrap();
        assert_eq!(inspect(&disk, dir).await.unwrap().ended, None);
    }

    /// A rebuild must remove the stale-copy marker durably. If a crash restored it, the node would
    /// tell the operator to empty its directory, which holds the shard's only remaining copy.
    #[tokio::test]
    async fn stale_copy_marker_stays_removed_after_a_crash() {
        let disk = a_log().await;
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let dir = Path::new(DIR);
        disk.set_content(&dir.join(SUPERSEDED), b"an old copy".to_vec());
        rebuild(&shared, dir, &amends(&[])).await.unwrap();
        disk.crash(Crash::LoseUnsynced);
        assert_eq!(inspect(&shared, dir).await.unwrap().ended, None);
    }

    /// Each rebuild must lower the lineage id, the hash of the shard's secret that identifies its
    /// history. Nodes compare these ids on the cluster bus and treat the lower one as newer. They
    /// have no other way to tell which of two rebuilds came later.
    #[tokio::test]
    async fn each_rebuild_lowers_the_lineage_id() {
        let disk: Arc<dyn Disk> = Arc::new(a_log().await);
        let dir = Path::new(DIR);
        let mut before = Secret::of_old_shard(ShardId([7; 20])).line();
        for _ in 0..10 {
            rebuild(&disk, dir, &amends(&[])).await.unwrap();
            let secrets = Secrets::read(&*disk, dir).await.unwrap().unwrap();
            let line = secrets.present.line();
            assert!(line < before);
            before = line;
        }
    }

    /// A crash during a rebuild must leave either the old log or the new one. The rebuild rewrites
    /// the log tail, so a partial rewrite would lose entries.
    #[tokio::test]
    async fn a_crash_leaves_the_old_log_or_the_new_one() {
        let mut modes = vec![Crash::LoseUnsynced, Crash::KeepAll];
        modes.extend((0..6).map(Crash::Torn));
        for mode in modes {
            let (mut at, mut old) = (0, 0);
            loop {
                let disk = a_log().await;
                disk.power_off_after(at);
                let shared: Arc<dyn Disk> = Arc::new(disk.clone());
                let rebuilt = rebuild(&shared, Path::new(DIR), &amends(&[4])).await;
                disk.crash(mode);
                let found = proposals(&shared).await;
                // The other members are excluded if and only if the new log was written.
                assert_eq!(excludes_others(&shared).await, found == AFTER);
                if rebuilt.is_ok() {
                    assert_eq!(found, AFTER, "{at} {mode:?}");
                    break;
                }
                assert!(
                    found == BEFORE || found == AFTER,
                    "{at} {mode:?}: {found:?}"
                );
                old += u32::from(found == BEFORE);
                at += 1;
            }
            assert!(old > 0);
        }
    }

    /// `read_entry` must read a stopped node's log, so that an operator can inspect an entry before
    /// deciding whether the node may skip it.
    #[tokio::test]
    async fn entries_of_a_stopped_node_can_be_read() {
        let disk: Arc<dyn Disk> = Arc::new(a_log().await);
        for (index, text) in BEFORE.iter().enumerate() {
            let index = index as u64;
            let found = read_entry(&disk, Path::new(DIR), index).await.unwrap();
            let found = found.expect("it is there");
            assert_eq!(found.index, index);
            assert_eq!(found.payload.unwrap_or_default(), text.as_bytes());
        }
        let behind = read_entry(&disk, Path::new(DIR), 6).await.unwrap();
        assert_eq!(behind, None);
    }
}
