//! Finds and validates positions in this node's log.

use super::admission::{READING_BYTES, admit};
use super::{Feed, Result, WAIT, try_again, unreadable};
use holdfast_executor::journal::MIB;
use holdfast_feed::{FeedError, Position, Tag};
use holdfast_raft_log::{Committed, EntryId, Leadership, ReadError};
use tokio::time::timeout;

/// How much of the log is processed before the thread's other tasks get to run.
pub const STEP_BYTES: u64 = MIB as u64 / 4;

pub fn too_old(first: u64) -> FeedError {
    FeedError::TooOld(format!(
        "The position is no longer kept: this node's log continues after entry {first}"
    ))
}

pub fn rebuilt(index: u64) -> FeedError {
    FeedError::OtherHistory(format!(
        "The shard was rebuilt or copied after this position, at entry {index}"
    ))
}

impl Feed {
    /// Returns the index of the last entry that readers may see.
    pub fn applied(&self) -> Result<u64> {
        self.group
            .applied()
            .get()
            .ok_or_else(|| try_again("This node has no entries yet"))
    }

    /// Reads at least one of the applied entries `from..=to`.
    pub async fn entries(&self, from: u64, to: u64, bytes: u64) -> Result<Vec<Committed>> {
        match self.group.read_committed(from, to + 1, bytes).await {
            Ok(entries) if entries.first().is_some_and(|it| it.index == from) => Ok(entries),
            Ok(_) => Err(try_again(format!("This node lacks entry {from}"))),
            Err(ReadError::Purged { upto }) => Err(too_old(upto)),
            Err(error @ ReadError::Stopped) => Err(try_again(error)),
            Err(ReadError::Disk(error)) => Err(unreadable(error)),
        }
    }

    pub fn position(&self, id: EntryId) -> Position {
        let shard = self.shard.shard;
        Position::after(shard, id.index, Tag::of(shard, id.term, id.leader))
    }

    /// Returns the end of an applied entry, which may be the last one that compaction has removed.
    pub async fn end_of(&self, index: u64) -> Result<Position> {
        let _permit = admit(&self.pools.lookups).await;
        let _charge = self.pools.lookups.charge(READING_BYTES);
        let id = match self.entries(index, index, 1).await {
            Ok(entries) => entries[0].id(),
            Err(error) => self
                .group
                .purged()
                .filter(|id| id.index == index)
                .ok_or(error)?,
        };
        Ok(self.position(id))
    }

    /// Returns the earliest position from which this node can continue.
    pub async fn first(&self) -> Result<Position> {
        let known = self
            .with_replica(self.applied()?, |it| it.history().first_index())
            .await?;
        self.reach(known).await?;
        let known = self.end_of(known).await;
        match (known, self.group.purged()) {
            (Err(FeedError::TooOld(_)), Some(purged)) => Ok(self.position(purged)),
            (known, _) => known,
        }
    }

    /// Waits briefly until the entry at `index` is applied.
    pub async fn reach(&self, index: u64) -> Result<()> {
        let mut applied = self.group.applied();
        match timeout(WAIT, applied.wait_for(|it| *it >= Some(index))).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(try_again(format!(
                "This node has not reached entry {index} yet"
            ))),
        }
    }

    /// Checks that this node's log has the entry of `position`.
    pub async fn validate(&self, position: Position) -> Result<()> {
        let Position {
            shard, index, tag, ..
        } = position;
        let why = if shard != self.shard.shard {
            format!("This node belongs to shard {}", self.shard.shard)
        } else if index > self.applied()? && self.was_never_committed(index).await {
            format!("The shard's log has no entry {index}")
        } else {
            self.reach(index).await?;
            if self.end_of(index).await?.tag == tag {
                return Ok(());
            }
            format!("The shard's log has a different entry {index}")
        };
        Err(FeedError::OtherHistory(why))
    }

    /// Returns `true` if the log ends before `index`, and a quorum then confirms that this node
    /// leads. The applied index would not do, because a follower can apply an entry first.
    async fn was_never_committed(&self, index: u64) -> bool {
        let status = self.group.status();
        let Leadership::Leader(leadership) = status.leadership else {
            return false;
        };
        if status.appended >= Some(index) {
            return false;
        }
        let (asked, mut rounds) = (self.group.clock().now(), self.group.confirmed());
        self.group.confirm(asked);
        let is_confirmed = || self.group.followed_since(leadership) > Some(asked);
        let _ = timeout(WAIT, rounds.wait_for(|_| is_confirmed())).await;
        is_confirmed()
    }
}
