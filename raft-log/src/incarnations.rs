//! Detects members that run from a copy of their data directory.
//!
//! A directory restored from an old backup has forgotten votes and entries that it had
//! acknowledged. A directory that is copied and started twice can vote twice. Both have the
//! original member's id. To distinguish them, each start with a directory is an *incarnation*,
//! identified by a counter stored in the directory and a random nonce. Every message carries the
//! sender's incarnation.
//!
//! Each member persists the latest incarnation of every other member. A newer incarnation must
//! present the nonces of its predecessors, and these must include the persisted one. A copy has a
//! different nonce history, so it is rejected however often it is restarted. A rejected node stops.
//!
//! A copy taken while the member was running has the full nonce history. A member that sees a newer
//! incarnation therefore probes the previous one (`Core::meet`), and rejects the newer one if the
//! previous one is still running. Otherwise some members would accept the copy slightly before the
//! rest. The original could keep committing entries with the rest, while the copy helped to elect a
//! leader that lacks those entries.
//!
//! That probe cannot detect a copy once the original has exited. Members therefore also report
//! their durable log position ([`Mark`]) to each other every second. A newer incarnation that has a
//! shorter log or has forgotten a vote is a stale copy. A copy taken after the member's last report
//! cannot be detected.
//!
//! After a start, a member votes only once the members that have accepted its incarnation form a
//! majority together with it, and the others have had time to reject it ([`crate::greet::round`]).
//! A copy stops as soon as it contacts a member with newer information.
//!
//! If all such members are unreachable, the copy is accepted like any restart. But their own earlier
//! reports show how far the log is committed, and a member that has received one takes no part in
//! electing a shorter log ([`Incarnations::check_candidate`]). If entries are lost nevertheless, a
//! member that has committed them stops when the leader contradicts them ([`DIVERGED`]).
//!
//! A copy taken while the member was alone in its shard has no peers to contact, and becomes
//! leader. It stops as soon as the shard's leader contacts it or another member greets it. Until
//! then, it never tells a member with newer information that it has been removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use holdfast_ids::MemberId;

use crate::checksummed;
use crate::disk::{self, Disk};
use crate::error::StartError;
use crate::injected_bugs::injected;
use crate::raft::{LogId, Membership};
use crate::rt::lock;

pub const FILE: &str = "lives";
/// Name of the marker file that prevents a Raft group from being started from this directory. The
/// file contains the reason.
pub const SUPERSEDED: &str = "superseded";
/// The error message for a stale or duplicated directory.
pub const OLD_COPY: &str = "this directory is an old copy of a member's directory, or another \
     process is running with a copy of it. It lacks votes and entries that the member has \
     acknowledged, and must not participate. If another data node of the shard is healthy, empty \
     the directory and start again. In a cluster, then join as a new node with CLUSTER MEET and \
     CLUSTER REPLICATE. The original has the same ID as this copy, so run CLUSTER FORGET for that ID \
     only if the original is lost. If no data node is left, keep the directory: 'holdfast-server \
     rebuild-shard' can rebuild the shard from it";
/// Follows [`OLD_COPY`] if the copy was already able to vote.
pub const REJECTED_LATE: &str = "This node was already participating when that was detected, so \
     acknowledged writes may have been lost";
/// The error message of a member whose committed entries the leader lacks.
pub const DIVERGED: &str = "the shard's leader lacks entries that this node has committed, so \
     acknowledged writes may have been lost. A member was probably started from an old copy of its \
     directory. Keep this directory: it has those entries, but not the shard's later ones";
const FILE_MAX: u64 = 1 << 20;
const TITLE: &str = "holdfast-lives 1";
/// How many of its own past startup nonces a member keeps. A peer checks that this list includes
/// the last nonce that it saw. If that nonce is older than the list, the peer skips the check.
const PAST_MAX: usize = 1024;
/// Maximum number of members that are remembered. No shard has this many at once, so those that
/// left long ago are evicted first.
const KNOWN_MAX: usize = 1024;

/// One run of a member's process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Incarnation {
    /// Number of starts with this directory, starting at 1.
    pub count: u64,
    /// A random value chosen at startup.
    pub nonce: u64,
}

/// A member's durable log position. Neither field ever decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The highest term in which the member has voted.
    pub term: u64,
    /// The index after the last entry.
    pub end: u64,
}

impl Mark {
    /// The position that a member reports if disk damage hides its true one. It is at least as
    /// large as every other position, so the member is not mistaken for a stale copy.
    pub const UNKNOWN: Mark = Mark {
        term: u64::MAX,
        end: u64::MAX,
    };

    /// Returns whether both fields are at least those of `other`.
    pub fn covers(self, other: Mark) -> bool {
        self.term >= other.term && self.end >= other.end
    }

    /// Returns this position without the entries after `last`.
    pub fn up_to(self, last: Option<LogId>) -> Mark {
        let end = self.end.min(last.map_or(0, |id| id.index + 1));
        Mark { end, ..self }
    }

    /// Returns the field-wise maximum.
    pub fn max(self, other: Mark) -> Mark {
        Mark {
            term: self.term.max(other.term),
            end: self.end.max(other.end),
        }
    }
}

/// What a member presents to prove that it was not started from a stale copy of its directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shown<'a> {
    /// The nonces of the member's recent incarnations, ending with the current one.
    pub past: &'a [u64],
    /// The member's log position when this incarnation started. `None` if it runs an older version.
    pub started: Option<Mark>,
    /// The member's current log position.
    pub held: Option<Mark>,
}

/// This node's record of another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Known {
    incarnation: Incarnation,
    mark: Mark,
    /// Whether the incarnation has been persisted on this node.
    is_noted: bool,
}

impl Known {
    /// Returns whether `incarnation` is a genuine restart of the known process, rather than a start
    /// from a copy of its directory. Its start count must be higher, it must have lost no votes or
    /// entries, and its nonce history must not contradict the known nonce.
    fn becomes(&self, incarnation: Incarnation, shown: Shown<'_>) -> bool {
        let forgets = |started: Mark| !started.covers(self.mark);
        let since = incarnation.count.checked_sub(self.incarnation.count);
        let since = since.and_then(|since| usize::try_from(since).ok());
        let Some(since) = since.filter(|since| *since > 0 && !shown.started.is_some_and(forgets))
        else {
            return false;
        };
        let then = shown.past.len().checked_sub(since + 1);
        let then = then.and_then(|at| shown.past.get(at));
        then.is_none_or(|nonce| *nonce == self.incarnation.nonce)
    }
}

/// The reason why a member's message is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The sender has restarted. It must first send a greeting with the nonces of its earlier runs,
    /// to prove that it is not a copy.
    Unintroduced,
    /// The sender runs from a copy of a member's directory. This is assumed if a later run of that
    /// member is known, if its history of runs differs from the known one, or if the previous run
    /// is still alive.
    Superseded,
}

/// This node's incarnation, and the known incarnations of the other members.
pub struct Incarnations {
    pub own: Incarnation,
    /// The nonces of this node's recent incarnations, ending with the current one.
    past: Vec<u64>,
    /// This node's durable log position at startup.
    pub started: Mark,
    known: Mutex<BTreeMap<MemberId, Known>>,
    /// Whether any member's recorded log position has changed since the file was last written.
    unsaved: AtomicBool,
    /// The committed position for which a refused candidate was last logged.
    warned_end: AtomicU64,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Held while a file is being replaced. The value becomes `true` on close, after which another
    /// group may own the directory.
    saving: tokio::sync::Mutex<bool>,
}

/// Returns the reason if the directory has been barred from the group. See [`Incarnations::end`].
///
/// # Errors
/// Returns any disk error.
pub async fn why_ended(disk: &dyn Disk, dir: &Path) -> std::io::Result<Option<String>> {
    let path = dir.join(SUPERSEDED);
    if disk.stat(&path).await?.is_none() {
        return Ok(None);
    }
    let why = disk::read_all(disk, &path, FILE_MAX).await?;
    Ok(Some(String::from_utf8_lossy(&why).into_owned()))
}

/// Checks that the directory has not been barred from the group.
///
/// # Errors
/// Fails on a disk error, or if the directory was barred by [`Incarnations::end`].
pub async fn check_directory(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    match why_ended(disk, dir).await? {
        None => Ok(()),
        Some(what) => Err(StartError::Identity {
            dir: dir.to_owned(),
            what,
        }),
    }
}

/// Returns whether the member that owns `dir` has seen another member since it was last alone.
///
/// # Errors
/// Returns any disk error.
pub async fn has_met_others(disk: &dyn Disk, dir: &Path) -> std::io::Result<bool> {
    let path = dir.join(FILE);
    if !checksummed::exists(disk, &path).await? {
        return Ok(false);
    }
    let text = checksummed::read(disk, &path, FILE_MAX).await?;
    Ok(parse(&text).is_ok_and(|(.., known)| !known.is_empty()))
}

impl Incarnations {
    /// Records a new start of this node from `dir`: increments the start count, adds the random
    /// `nonce` to the history of starts, and persists both before returning.
    ///
    /// # Errors
    /// Fails on a disk error or if the file is corrupt.
    pub async fn begin(
        disk: Arc<dyn Disk>,
        dir: &Path,
        nonce: u64,
        started: Mark,
    ) -> Result<Incarnations, StartError> {
        let path = dir.join(FILE);
        let (before, mut past, known) = match disk.stat(&path).await? {
            None => (0, Vec::new(), BTreeMap::new()),
            Some(_) => checksummed::load(&*disk, &path, FILE_MAX, parse).await?,
        };
        past.push(nonce);
        past.drain(..past.len().saturating_sub(PAST_MAX));
        let incarnations = Incarnations {
            own: Incarnation {
                count: before + 1,
                nonce,
            },
            past,
            started,
            known: Mutex::new(known),
            unsaved: AtomicBool::new(false),
            warned_end: AtomicU64::new(0),
            disk,
            path,
            saving: tokio::sync::Mutex::default(),
        };
        let text = to_text(
            incarnations.own.count,
            &incarnations.past,
            &incarnations.lock(),
        );
        checksummed::replace_retrying_if_full(
            &*incarnations.disk,
            &incarnations.path,
            Bytes::from(text),
        )
        .await?;
        Ok(incarnations)
    }

    /// Permanently bars this directory from the group. The reason is persisted, because the members
    /// that detected the problem may be offline at the next start.
    pub async fn end(&self, why: &str) {
        // If the group has already stopped, `replace` writes nothing. That is intended: the other
        // members may have rejected this process only because a new one has since started from the
        // same directory.
        if let Err(error) = self.replace(SUPERSEDED, || why.to_owned()).await {
            let path = self.path.with_file_name(SUPERSEDED);
            tracing::warn!("{}: {error}", path.display());
        }
    }

    /// Replaces a file in the directory, unless the group has stopped. Replacements are serialized,
    /// and `text` is called under the lock.
    ///
    /// # Errors
    /// Returns any disk error.
    pub async fn replace(&self, file: &str, text: impl FnOnce() -> String) -> std::io::Result<()> {
        let closed = self.saving.lock().await;
        if *closed {
            return Ok(());
        }
        let (path, text) = (self.path.with_file_name(file), Bytes::from(text()));
        match file {
            // Only the presence of the marker file matters, so it has no checksum.
            SUPERSEDED => disk::replace(&*self.disk, &path, text).await,
            _ => checksummed::replace(&*self.disk, &path, text).await,
        }
    }

    /// Runs `change` on the directory's metadata files, unless the group has stopped. Mutually
    /// exclusive with [`Incarnations::replace`].
    pub async fn unless_closed<T>(&self, change: impl Future<Output = T>) -> Option<T> {
        let closed = self.saving.lock().await;
        match *closed {
            true => None,
            false => Some(change.await),
        }
    }

    /// Returns the nonces of this node's recent incarnations, ending with the current one.
    pub fn past(&self) -> &[u64] {
        &self.past
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Known>> {
        lock(&self.known)
    }

    /// Returns the content of [`FILE`].
    pub fn text(&self) -> String {
        to_text(self.own.count, &self.past, &self.lock())
    }

    async fn save(&self) -> std::io::Result<()> {
        let text = || {
            self.unsaved.store(false, Ordering::Relaxed);
            self.text()
        };
        self.replace(FILE, text).await
    }

    /// Checks whether a message from `member` comes from its latest known process run
    /// (`incarnation`), rather than from a copy. The first run seen for a member is trusted and
    /// recorded.
    ///
    /// # Errors
    /// See [`Rejection`].
    pub async fn check(&self, member: MemberId, incarnation: Incarnation) -> Result<(), Rejection> {
        if injected("copies_believed") {
            return Ok(());
        }
        let known = self.lock().get(&member).map(|known| known.incarnation);
        match known {
            Some(known) if known == incarnation => Ok(()),
            Some(known) if known.count < incarnation.count => Err(Rejection::Unintroduced),
            Some(_) => Err(Rejection::Superseded),
            None => {
                self.note(member, incarnation, Mark::default()).await;
                Ok(())
            }
        }
    }

    /// Returns the last known run of `member`'s process, if it started before the run
    /// `incarnation`.
    pub fn before(&self, member: &MemberId, incarnation: Incarnation) -> Option<Incarnation> {
        let known = self.lock().get(member).map(|known| known.incarnation);
        known.filter(|known| known.count < incarnation.count && !injected("copies_believed"))
    }

    /// Returns whether `shown` is consistent with a restart of `member`'s last known run.
    pub fn is_restart(
        &self,
        member: &MemberId,
        incarnation: Incarnation,
        shown: Shown<'_>,
    ) -> bool {
        let known = self.lock().get(member).copied();
        known.is_some_and(|known| known.becomes(incarnation, shown))
    }

    /// Checks that a log that ends with `last` reaches every committed position that `members` have
    /// reported. A shorter one can be elected only by a voter that has forgotten entries. Reports of
    /// former members do not count, because a rebuild may have abandoned their entries.
    ///
    /// # Errors
    /// Fails if the candidate lacks committed entries.
    pub fn check_candidate(
        &self,
        members: &Membership,
        last: Option<LogId>,
    ) -> Result<(), &'static str> {
        let reported = |id: &MemberId| self.lock().get(id).map_or(0, |known| known.mark.end);
        let committed = members
            .nodes()
            .map(|(id, _)| reported(id))
            .max()
            .unwrap_or(0);
        let end = last.map_or(0, |id| id.index + 1);
        if end >= committed {
            return Ok(());
        }
        if self.warned_end.swap(committed, Ordering::Relaxed) != committed {
            tracing::warn!(
                "Refusing to elect a node with {end} log entries: {committed} are committed. If no \
                 leader is elected, a member may be running from an old copy of its directory. \
                 Start the members that are down"
            );
        }
        Err("the candidate lacks entries that a member has reported as committed")
    }

    /// Returns whether `incarnation` is the latest known run of `member`'s process. Also `true` if
    /// no run is known.
    pub fn is_present(&self, member: &MemberId, incarnation: Incarnation) -> bool {
        let known = self.lock().get(member).map(|known| known.incarnation);
        injected("copies_believed") || known.is_none_or(|known| known == incarnation)
    }

    /// Checks that a run of a member's process (`incarnation`) was not started from a copy of its
    /// directory, and records it. The caller must have checked that no older run is still alive.
    ///
    /// The incarnation is persisted before this returns. The member's log position is persisted by
    /// the next [`Incarnations::settle`].
    ///
    /// # Errors
    /// Returns [`Rejection::Superseded`] if the incarnation is a copy.
    pub async fn meet(
        &self,
        member: MemberId,
        incarnation: Incarnation,
        shown: Shown<'_>,
    ) -> Result<(), Rejection> {
        if injected("copies_believed") {
            return Ok(());
        }
        let held = shown.held.unwrap_or_default();
        let mut mark = held;
        if let Some(known) = self.lock().get_mut(&member) {
            mark = known.mark.max(held);
            if known.incarnation != incarnation && !known.becomes(incarnation, shown) {
                return Err(Rejection::Superseded);
            }
            // Skip the write only if the incarnation is persisted. An earlier greeting may have
            // been cancelled before its write completed.
            if known.incarnation == incarnation && known.is_noted {
                if known.mark != mark {
                    known.mark = mark;
                    self.unsaved.store(true, Ordering::Relaxed);
                }
                return Ok(());
            }
        }
        self.note(member, incarnation, mark).await;
        Ok(())
    }

    /// Forgets all other members once this node is the only member. [`has_met_others`] then returns
    /// `false`.
    pub async fn forget_others(&self) {
        if !std::mem::take(&mut *self.lock()).is_empty() {
            self.unsaved.store(true, Ordering::Relaxed);
            self.settle().await;
        }
    }

    /// Persists the members' log positions if they have changed.
    pub async fn settle(&self) {
        if self.unsaved.load(Ordering::Relaxed)
            && let Err(error) = self.save().await
        {
            self.unsaved.store(true, Ordering::Relaxed);
            tracing::warn!("cannot persist the other members' log positions: {error}");
        }
    }

    /// Persists the members' log positions a final time. After this returns, this value makes no
    /// further changes to the directory.
    pub async fn close(&self) {
        self.settle().await;
        *self.saving.lock().await = true;
    }

    async fn note(&self, member: MemberId, incarnation: Incarnation, mark: Mark) {
        {
            let mut known = self.lock();
            if known.len() >= KNOWN_MAX && !known.contains_key(&member) {
                // Evict the member with the lowest log position, since it reported longest ago. Ids
                // do not indicate age.
                let reach = |(_, it): &(&MemberId, &Known)| (it.mark.end, it.mark.term);
                let oldest = known.iter().min_by_key(reach).map(|(id, _)| *id);
                if let Some(id) = oldest {
                    known.remove(&id);
                }
            }
            let is_noted = false;
            let it = Known {
                incarnation,
                mark,
                is_noted,
            };
            known.insert(member, it);
        }
        if let Err(error) = self.save().await {
            // Accept the incarnation anyway, because a full disk must not prevent elections. It is
            // remembered only until this node restarts.
            tracing::warn!("cannot persist the last start of member {member}: {error}");
        } else if let Some(known) = self.lock().get_mut(&member) {
            known.is_noted |= known.incarnation == incarnation;
        }
    }
}

type Content = (u64, Vec<u64>, BTreeMap<MemberId, Known>);

fn to_text(own: u64, past: &[u64], known: &BTreeMap<MemberId, Known>) -> String {
    let mut lines = format!("own {own}\n");
    for nonce in past {
        lines += &format!("past {nonce}\n");
    }
    for (
        member,
        Known {
            incarnation, mark, ..
        },
    ) in known
    {
        let (Incarnation { count, nonce }, Mark { term, end }) = (incarnation, mark);
        lines += &format!("{member} {count} {nonce} {term} {end}\n");
    }
    checksummed::seal(TITLE, &lines)
}

fn parse(text: &[u8]) -> Result<Content, &'static str> {
    let mut lines = checksummed::open(TITLE, text)?.peekable();
    let own = lines
        .next()
        .and_then(|line| checksummed::counter(line.strip_prefix("own ")?))
        .ok_or("this node's own start counter is missing")?;
    let mut past = Vec::new();
    while let Some(nonce) = lines.peek().and_then(|line| line.strip_prefix("past ")) {
        past.push(nonce.parse().map_err(|_| "nonce is not a number")?);
        lines.next();
    }
    let member = |line: &str| {
        let mut words = line.split(' ');
        let id = words.next()?.parse().ok()?;
        let count = words.next()?.parse().ok()?;
        let nonce = words.next()?.parse().ok()?;
        // Older versions did not write the remaining fields.
        let mut number = || words.next().map_or(Some(0), |word| word.parse().ok());
        let (term, end) = (number()?, number()?);
        let (incarnation, mark) = (Incarnation { count, nonce }, Mark { term, end });
        let is_noted = true;
        let known = Known {
            incarnation,
            mark,
            is_noted,
        };
        Some((id, known))
    };
    let known: Option<BTreeMap<_, _>> = lines.map(member).collect();
    Ok((own, past, known.ok_or("line without a member ID")?))
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;
    use crate::disk::{Crash, MemDisk};

    fn run<T>(future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(future)
    }

    fn past(past: &[u64]) -> Shown<'_> {
        Shown {
            past,
            ..Shown::default()
        }
    }

    #[test]
    fn copy_of_a_running_member_is_detected_by_its_log_position() {
        run(async {
            let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
            let dir = Path::new("/group");
            disk.create_dir_all(dir).await.unwrap();
            let begin = |nonce| Incarnations::begin(disk.clone(), dir, nonce, Mark::default());
            let incarnations = begin(7).await.unwrap();
            let other = MemberId([2; 20]);
            let incarnation = |count, nonce| Incarnation { count, nonce };
            let mark = |term, end| Some(Mark { term, end });
            let shown = |past, started, held| Shown {
                past,
                started,
                held,
            };
            let refused = Err(Rejection::Superseded);
            let first = incarnation(1, 10);
            for held in [mark(2, 50), mark(3, 40)] {
                let met = incarnations.meet(other, first, shown(&[10], mark(0, 0), held));
                assert_eq!(met.await, Ok(()));
            }
            // The last reported position survives a restart.
            incarnations.settle().await;
            let incarnations = begin(8).await.unwrap();
            for old in [mark(3, 49), mark(2, 50), mark(0, 0)] {
                let met = incarnations.meet(other, incarnation(2, 20), shown(&[10, 20], old, old));
                assert_eq!(met.await, refused, "{old:?}");
            }
            let met = incarnations.meet(
                other,
                incarnation(2, 20),
                shown(&[10, 20], mark(3, 50), None),
            );
            assert_eq!(met.await, Ok(()));
        });
    }

    /// When the table of known members is full, former members must be evicted first. Evicting a
    /// current member would let a stale copy of it be accepted. The table can fill up in
    /// deployments where every restart creates a new node, which leaves hundreds of former members
    /// per year.
    #[test]
    fn former_members_are_evicted_first() {
        run(async {
            let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
            let dir = Path::new("/group");
            disk.create_dir_all(dir).await.unwrap();
            let incarnations = Incarnations::begin(disk.clone(), dir, 7, Mark::default()).await;
            let incarnations = incarnations.unwrap();
            let member = |n: usize| {
                let mut id = [0; 20];
                id[..8].copy_from_slice(&(n as u64).to_be_bytes());
                MemberId(id)
            };
            let incarnation = |nonce| Incarnation { count: 1, nonce };
            for n in 0..KNOWN_MAX {
                // Member 0 is still active, so it has the highest log position.
                let end = if n == 0 { KNOWN_MAX } else { n } as u64;
                let known = Known {
                    incarnation: incarnation(10),
                    mark: Mark { term: 1, end },
                    is_noted: true,
                };
                incarnations.lock().insert(member(n), known);
            }
            assert_eq!(
                incarnations.check(member(KNOWN_MAX), incarnation(20)).await,
                Ok(())
            );
            assert_eq!(incarnations.lock().len(), KNOWN_MAX);
            let copy = incarnations.check(member(0), incarnation(11)).await;
            assert_eq!(copy, Err(Rejection::Superseded));
        });
    }

    /// A stopped group must not write to its directory. Messages may still be in flight when a
    /// group stops, and another group may own the directory by the time they are handled.
    #[test]
    fn stopped_group_writes_nothing() {
        run(async {
            let disk = MemDisk::new();
            let dir = Path::new("/group");
            disk.create_dir_all(dir).await.unwrap();
            let begin =
                |nonce| Incarnations::begin(Arc::new(disk.clone()), dir, nonce, Mark::default());
            let stopped = begin(7).await.unwrap();
            stopped.close().await;
            let next = begin(8).await.unwrap();
            let (other, incarnation) = (MemberId([2; 20]), Incarnation { count: 1, nonce: 9 });
            assert_eq!(stopped.meet(other, incarnation, past(&[9])).await, Ok(()));
            stopped.end(OLD_COPY).await;
            assert!(check_directory(&disk, dir).await.is_ok());
            let later = begin(10).await.unwrap();
            assert_eq!((next.past(), later.past()), (&[7, 8][..], &[7, 8, 10][..]));
        });
    }

    /// Another member's restart must be recorded on disk before it is accepted. This must hold even
    /// if a first call was cancelled during a slow disk sync and left the record only in memory.
    #[test]
    fn incarnation_is_persisted_before_it_is_acknowledged() {
        run(async {
            let disk = MemDisk::new();
            let dir = Path::new("/group");
            disk.create_dir_all(dir).await.unwrap();
            let begin =
                |nonce| Incarnations::begin(Arc::new(disk.clone()), dir, nonce, Mark::default());
            let incarnations = begin(7).await.unwrap();
            let other = MemberId([2; 20]);
            let incarnation = |count, nonce| Incarnation { count, nonce };
            assert_eq!(
                incarnations
                    .meet(other, incarnation(1, 10), past(&[10]))
                    .await,
                Ok(())
            );
            let again = || incarnations.meet(other, incarnation(2, 20), past(&[10, 20]));
            disk.hold_syncs(true);
            let mut cx = Context::from_waker(Waker::noop());
            assert!(Box::pin(again()).as_mut().poll(&mut cx).is_pending());
            disk.hold_syncs(false);
            assert_eq!(again().await, Ok(()));
            let incarnations = begin(8).await.unwrap();
            let copy = incarnations
                .meet(other, incarnation(2, 21), past(&[10, 21]))
                .await;
            assert_eq!(copy, Err(Rejection::Superseded));
        });
    }

    #[test]
    fn copies_of_a_member_are_rejected() {
        run(async {
            let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
            let dir = Path::new("/group");
            disk.create_dir_all(dir).await.unwrap();
            let begin = |nonce| Incarnations::begin(disk.clone(), dir, nonce, Mark::default());
            let incarnations = begin(7).await.unwrap();
            assert_eq!(incarnations.own, Incarnation { count: 1, nonce: 7 });
            let other = MemberId([2; 20]);
            let incarnation = |count, nonce| Incarnation { count, nonce };
            let refused = Err(Rejection::Superseded);
            assert_eq!(
                incarnations.check(other, incarnation(3, 30)).await,
                Ok(()),
                "never heard of before"
            );
            assert_eq!(incarnations.check(other, incarnation(3, 30)).await, Ok(()));
            assert_eq!(
                incarnations.check(other, incarnation(3, 31)).await,
                refused,
                "started twice"
            );
            assert_eq!(
                incarnations.check(other, incarnation(2, 20)).await,
                refused,
                "an old copy"
            );
            let unknown = Err(Rejection::Unintroduced);
            assert_eq!(incarnations.check(other, incarnation(5, 50)).await, unknown);
            // A copy has a different nonce history, even if it was started more often than the
            // original.
            assert_eq!(
                incarnations
                    .meet(other, incarnation(3, 31), past(&[20, 31]))
                    .await,
                refused
            );
            assert_eq!(
                incarnations
                    .meet(other, incarnation(5, 51), past(&[20, 31, 41, 51]))
                    .await,
                refused
            );
            assert_eq!(
                incarnations
                    .meet(other, incarnation(5, 50), past(&[20, 30, 40, 50]))
                    .await,
                Ok(())
            );
            assert_eq!(incarnations.check(other, incarnation(5, 50)).await, Ok(()));
            // The record of the other member's latest start must survive a restart of this node.
            // The restart also increments this node's own start count.
            let incarnations = begin(8).await.unwrap();
            assert_eq!(
                (incarnations.own.count, incarnations.past()),
                (2, &[7, 8][..])
            );
            assert_eq!(
                incarnations
                    .meet(other, incarnation(4, 40), past(&[30, 40]))
                    .await,
                refused
            );
            // The presented history of starts does not reach back to the last known one. It cannot
            // be checked, so it is accepted.
            assert_eq!(
                incarnations
                    .meet(other, incarnation(9, 90), past(&[80, 90]))
                    .await,
                Ok(())
            );
        });
    }

    /// A node that was detected as a stale copy must stay barred after a crash, because the members
    /// that detected it may be offline at its next start.
    #[test]
    fn detected_copy_is_barred_permanently() {
        run(async {
            let disk = MemDisk::new();
            let dir = Path::new("/group");
            disk.create_dir_all(dir).await.unwrap();
            let shared = Arc::new(disk.clone());
            let incarnations = Incarnations::begin(shared, dir, 7, Mark::default()).await;
            incarnations.unwrap().end(OLD_COPY).await;
            disk.crash(Crash::LoseUnsynced);
            let refused = check_directory(&disk, dir).await.unwrap_err();
            assert!(refused.to_string().contains(OLD_COPY), "{refused}");
        });
    }
}
