//! How members tell a node from a copy of it.
//!
//! A directory that is restored from an old copy has forgotten votes and entries that it had
//! acknowledged. One that is copied and started twice gives two votes. Both look like the member that
//! they were. So each start with a directory is an *incarnation*: it has a number, which the directory counts,
//! and a random nonce. Every message says which incarnation sends it.
//!
//! A member remembers the last incarnation of each other one, on disk. A later incarnation must show the nonces of the
//! earlier ones, and the remembered one must be among them: the directory of a copy has another past. A
//! copy is refused however often it is started. Whoever is refused stops.
//!
//! A copy that was taken while the member ran has its whole past. So whoever is shown a later incarnation
//! asks the one before whether it still runs (`Core::meet`), and refuses the later one if it does.
//! Otherwise some members would take the copy for the member a moment before others do. The member
//! would go on to commit entries with these others, and the copy would help to elect a leader that
//! lacks them.
//!
//! A member that has ended does not answer. But members also tell each other, every second, how far
//! their logs reach on the disk ([`Mark`]). A later incarnation whose log is shorter, or that has
//! forgotten a vote, is an old copy, too. Nothing can tell a copy that was taken after the member
//! had said so for the last time.
//!
//! A member that has started votes only after it has shown its incarnation to so many others that they are a
//! majority together with it. A copy is found out as soon as it meets a member that knows better. Nothing can
//! tell it from the member where all others that are left were away when it fell behind.
//!
//! A copy from when the member was alone in its shard has nobody to show itself to, and leads. It
//! stops as soon as the shard's leader calls it, or another member has greeted it. Until then it
//! tells no member that knows more that it is none.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use holdfast_ids::MemberId;

use crate::disk::{self, Disk};
use crate::error::StartError;
use crate::planted::planted;
use crate::sealed;

pub const FILE: &str = "lives";
/// It is there if the directory may not take part any more, and says why.
pub const SUPERSEDED: &str = "superseded";
/// What becomes of such a directory.
pub const OLD_COPY: &str = "this directory is an old copy of a member's, or another process runs \
                            with a copy of it. It has forgotten what the member has promised, and \
                            must not take part. If another data node of the shard is well, empty \
                            it, join as a new node by CLUSTER MEET and CLUSTER REPLICATE, and \
                            CLUSTER FORGET the old one. If none is left, keep it: \
                            'holdfast-server rebuild-shard' can make the shard anew from it";
const FILE_MAX: u64 = 1 << 20;
const TITLE: &str = "holdfast-lives 1";
/// Incarnations that a directory remembers. Whoever knows only an older one believes what it is told.
const PAST_MAX: usize = 1024;
/// Members that are remembered. Those that left long ago go first: a shard never has so many.
const KNOWN_MAX: usize = 1024;

/// One start of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Incarnation {
    /// Counts the starts with this directory, from 1 on.
    pub count: u64,
    /// Drawn at the start.
    pub nonce: u64,
}

/// How far a member's log reaches on its disk. Neither part ever falls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The newest term that it has voted in.
    pub term: u64,
    /// The index behind the last entry.
    pub end: u64,
}

impl Mark {
    /// What a member shows if damage hides how far its log reached. It covers every other mark.
    pub const UNKNOWN: Mark = Mark {
        term: u64::MAX,
        end: u64::MAX,
    };

    /// Whether neither part is behind the other's.
    pub fn covers(self, other: Mark) -> bool {
        self.term >= other.term && self.end >= other.end
    }

    /// The greater of both, part by part.
    pub fn max(self, other: Mark) -> Mark {
        Mark {
            term: self.term.max(other.term),
            end: self.end.max(other.end),
        }
    }
}

/// What a member shows of itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shown<'a> {
    /// The nonces of its last incarnations, the present one's last.
    pub past: &'a [u64],
    /// What its disk held when this incarnation began; `None` from earlier builds.
    pub started: Option<Mark>,
    /// What it holds now.
    pub held: Option<Mark>,
}

/// What is remembered of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Known {
    incarnation: Incarnation,
    mark: Mark,
    /// The incarnation is on this node's disk.
    is_noted: bool,
}

impl Known {
    /// Whether a later incarnation is what became of this one.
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

/// Why what a member says is not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// It must first show its past.
    Unintroduced,
    /// A later incarnation of the same member is known, or one with another past, or an earlier one runs.
    Superseded,
}

/// The incarnations of this node and of the others.
pub struct Incarnations {
    pub own: Incarnation,
    /// The nonces of the last incarnations, this one's last.
    past: Vec<u64>,
    /// What this node's disk held when it started.
    pub started: Mark,
    known: Mutex<BTreeMap<MemberId, Known>>,
    /// Marks have changed since the file was written.
    unsaved: AtomicBool,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Held while a file is being replaced. True once the directory may be another group's.
    saving: tokio::sync::Mutex<bool>,
}

/// Why the directory may not take part any more, if that is so: see [`Incarnations::end`].
///
/// # Errors
/// The disk's.
pub async fn why_ended(disk: &dyn Disk, dir: &Path) -> std::io::Result<Option<String>> {
    let path = dir.join(SUPERSEDED);
    if disk.stat(&path).await?.is_none() {
        return Ok(None);
    }
    let why = disk::read_all(disk, &path, FILE_MAX).await?;
    Ok(Some(String::from_utf8_lossy(&why).into_owned()))
}

/// Whether the directory may take part at all.
///
/// # Errors
/// The disk's, and a directory that may not: see [`Incarnations::end`].
pub async fn check_directory(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    match why_ended(disk, dir).await? {
        None => Ok(()),
        Some(what) => Err(StartError::Identity {
            dir: dir.to_owned(),
            what,
        }),
    }
}

/// Whether the member with this directory has met another one since it was last alone.
///
/// # Errors
/// The disk's.
pub async fn has_met_others(disk: &dyn Disk, dir: &Path) -> std::io::Result<bool> {
    let path = dir.join(FILE);
    if !sealed::exists(disk, &path).await? {
        return Ok(false);
    }
    let text = sealed::read(disk, &path, FILE_MAX).await?;
    Ok(parse(&text).is_ok_and(|(.., known)| !known.is_empty()))
}

impl Incarnations {
    /// Begins a new incarnation with the directory: durable when it returns.
    ///
    /// # Errors
    /// The disk's, and a damaged file.
    pub async fn begin(
        disk: Arc<dyn Disk>,
        dir: &Path,
        nonce: u64,
        started: Mark,
    ) -> Result<Incarnations, StartError> {
        let path = dir.join(FILE);
        let (before, mut past, known) = match disk.stat(&path).await? {
            None => (0, Vec::new(), BTreeMap::new()),
            Some(_) => {
                let text = sealed::read(&*disk, &path, FILE_MAX).await?;
                parse(&text).map_err(|what| StartError::Corrupt {
                    file: path.clone(),
                    offset: 0,
                    what: what.into(),
                })?
            }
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
            disk,
            path,
            saving: tokio::sync::Mutex::default(),
        };
        let text = to_text(
            incarnations.own.count,
            &incarnations.past,
            &incarnations.lock(),
        );
        sealed::replace_when_room(&*incarnations.disk, &incarnations.path, Bytes::from(text))
            .await?;
        Ok(incarnations)
    }

    /// This directory never takes part again, also if those that know `why` are away when it is started
    /// the next time.
    pub async fn end(&self, why: &str) {
        // The answer may be about the start behind this one, if the group has stopped.
        if let Err(error) = self.replace(SUPERSEDED, || why.to_owned()).await {
            let path = self.path.with_file_name(SUPERSEDED);
            tracing::warn!("{}: {error}", path.display());
        }
    }

    /// Replaces a file of the directory, unless the group has stopped. `text` is asked for when no
    /// other one is being replaced.
    ///
    /// # Errors
    /// The disk's.
    pub async fn replace(&self, file: &str, text: impl FnOnce() -> String) -> std::io::Result<()> {
        let closed = self.saving.lock().await;
        if *closed {
            return Ok(());
        }
        let (path, text) = (self.path.with_file_name(file), Bytes::from(text()));
        match file {
            // Only its presence matters, so it has no checksum.
            SUPERSEDED => disk::replace(&*self.disk, &path, text).await,
            _ => sealed::replace(&*self.disk, &path, text).await,
        }
    }

    /// Runs `change` on the directory's small files, unless the group has stopped. Excludes
    /// [`Incarnations::replace`].
    pub async fn unless_closed<T>(&self, change: impl Future<Output = T>) -> Option<T> {
        let closed = self.saving.lock().await;
        match *closed {
            true => None,
            false => Some(change.await),
        }
    }

    /// What this node shows of its past: the nonces of its last incarnations, this one's last.
    pub fn past(&self) -> &[u64] {
        &self.past
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Known>> {
        self.known
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    async fn save(&self) -> std::io::Result<()> {
        let text = || {
            self.unsaved.store(false, Ordering::Relaxed);
            to_text(self.own.count, &self.past, &self.lock())
        };
        self.replace(FILE, text).await
    }

    /// Whether a message of that incarnation may be believed. The first incarnation that is heard of is.
    ///
    /// # Errors
    /// See [`Rejection`].
    pub async fn check(&self, member: MemberId, incarnation: Incarnation) -> Result<(), Rejection> {
        if planted("copies_believed") {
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

    /// The incarnation of a member that is known here, if `incarnation` is a later one.
    pub fn before(&self, member: &MemberId, incarnation: Incarnation) -> Option<Incarnation> {
        let known = self.lock().get(member).map(|known| known.incarnation);
        known.filter(|known| known.count < incarnation.count && !planted("copies_believed"))
    }

    /// Whether no later incarnation of a member has shown itself.
    pub fn is_present(&self, member: &MemberId, incarnation: Incarnation) -> bool {
        let known = self.lock().get(member).map(|known| known.incarnation);
        planted("copies_believed") || known.is_none_or(|known| known == incarnation)
    }

    /// A member shows itself, and no earlier incarnation of it runs. Its incarnation is remembered, durably,
    /// before this returns; what it holds is written with the next [`Incarnations::settle`].
    ///
    /// # Errors
    /// [`Rejection::Superseded`].
    pub async fn meet(
        &self,
        member: MemberId,
        incarnation: Incarnation,
        shown: Shown<'_>,
    ) -> Result<(), Rejection> {
        if planted("copies_believed") {
            return Ok(());
        }
        let held = shown.held.unwrap_or_default();
        let mut mark = held;
        if let Some(known) = self.lock().get_mut(&member) {
            mark = known.mark.max(held);
            if known.incarnation != incarnation && !known.becomes(incarnation, shown) {
                return Err(Rejection::Superseded);
            }
            // Or else the member did not wait for that when it first showed this incarnation.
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

    /// Forgets all other members, since this one is alone. [`has_met_others`] is then false.
    pub async fn forget_others(&self) {
        if !std::mem::take(&mut *self.lock()).is_empty() {
            self.unsaved.store(true, Ordering::Relaxed);
            self.settle().await;
        }
    }

    /// Writes what members hold, if that is news.
    pub async fn settle(&self) {
        if self.unsaved.load(Ordering::Relaxed)
            && let Err(error) = self.save().await
        {
            self.unsaved.store(true, Ordering::Relaxed);
            tracing::warn!("how far the other members' logs reach is not noted on disk: {error}");
        }
    }

    /// Writes what members hold, for the last time: nothing in the directory changes any more, once
    /// this has returned.
    pub async fn close(&self) {
        self.settle().await;
        *self.saving.lock().await = true;
    }

    async fn note(&self, member: MemberId, incarnation: Incarnation, mark: Mark) {
        {
            let mut known = self.lock();
            if known.len() >= KNOWN_MAX && !known.contains_key(&member) {
                // Logs grow, and members tell how far theirs reach. Ids say nothing of age.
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
            // It is remembered until this node restarts. A full disk must not end elections.
            tracing::warn!("the last start of member {member} is not noted on disk: {error}");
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
    sealed::seal(TITLE, &lines)
}

fn parse(text: &[u8]) -> Result<Content, &'static str> {
    let mut lines = sealed::open(TITLE, text)?.peekable();
    let own = lines
        .next()
        .and_then(|line| line.strip_prefix("own ")?.parse().ok())
        .ok_or("this node's own count is missing")?;
    let mut past = Vec::new();
    while let Some(nonce) = lines.peek().and_then(|line| line.strip_prefix("past ")) {
        past.push(nonce.parse().map_err(|_| "a nonce that is no number")?);
        lines.next();
    }
    let member = |line: &str| {
        let mut words = line.split(' ');
        let id = words.next()?.parse().ok()?;
        let count = words.next()?.parse().ok()?;
        let nonce = words.next()?.parse().ok()?;
        // Earlier builds did not write the rest.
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
    Ok((own, past, known.ok_or("a line that names no member")?))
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
    fn a_copy_that_was_taken_while_the_member_ran_is_told_by_its_log() {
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
            // What was heard last is still known after a restart.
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

    /// Where each restart is a new node, a year has hundreds. An old copy of a member that is there
    /// would be believed.
    #[test]
    fn members_that_are_gone_are_forgotten_first() {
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
                // The first one is still there.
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

    /// Messages are under way when a group stops. The next one may have its directory by then.
    #[test]
    fn who_has_stopped_writes_nothing() {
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

    /// The disk was slow, and the member has asked again.
    #[test]
    fn an_incarnation_is_on_the_disk_before_the_member_hears_that_it_is_known() {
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
    fn copies_of_a_member_are_told_from_it() {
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
            // A copy that has been started more often than the member has another past.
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
            // It is still known after a restart, and the restart is another incarnation.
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
            // Too long ago to tell.
            assert_eq!(
                incarnations
                    .meet(other, incarnation(9, 90), past(&[80, 90]))
                    .await,
                Ok(())
            );
        });
    }

    /// Those that know better may be away the next time.
    #[test]
    fn a_copy_that_was_found_out_never_takes_part_again() {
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
