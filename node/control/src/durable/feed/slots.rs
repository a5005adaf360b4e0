//! The slot state at earlier indexes, and the outcomes of slot records.

use super::positions::{rebuilt, too_old};
use super::{Feed, POLL, Result, WAIT, try_again, unreadable};
use crate::blocking::run_blocking;
use holdfast_executor::executor::Executor;
use holdfast_feed::SlotChange;
use holdfast_shard::apply::emptied;
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::{Applied, ShardSlots, SlotRecord};
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// The slot state after each of the entries `from..=to`.
#[derive(Clone)]
pub struct Span {
    pub from: u64,
    pub to: u64,
    pub slots: Arc<ShardSlots>,
}

impl Feed {
    /// Calls `f` once the executor has applied the entry at `index`.
    pub async fn with_replica<T: Send + 'static>(
        &self,
        index: u64,
        f: impl Fn(&Replica) -> T + Copy + Send + 'static,
    ) -> Result<T> {
        let began = Instant::now();
        while began.elapsed() < WAIT {
            let group = self.shard.group.clone();
            let read = move |ex: &Executor| {
                let replica = ex.quorum().filter(|_| ex.is_of_group(&group))?.replica();
                (replica.last_applied()?.index >= index).then(|| f(replica))
            };
            if let Some(found) = self
                .shard
                .executor
                .read_now(read)
                .await
                .map_err(try_again)?
            {
                return Ok(found);
            }
            sleep(POLL).await;
        }
        Err(try_again(format!(
            "This node has not applied entry {index} yet"
        )))
    }

    /// Returns the slot state after the applied entry at `index`. A reader that continues where an
    /// earlier read has been finds it in a cache.
    pub async fn span_at(&self, index: u64) -> Result<Span> {
        if let Some(span) = self.shard.readers.span_at(index) {
            return Ok(span);
        }
        let both = |it: &Replica| (it.history().into_owned(), it.slots().clone());
        let (history, current) = self.with_replica(index, both).await?;
        let (from, slots) = if index < history.rebuilt {
            return Err(rebuilt(history.rebuilt));
        } else if index < history.first_index() {
            return Err(too_old(history.first_index()));
        } else if index >= history.last_change() {
            (history.last_change(), current)
        } else {
            let replayed = run_blocking(move || Ok(history.into_slots_at(index)));
            (index, replayed.await.map_err(unreadable)?)
        };
        Ok(Span {
            from,
            to: index,
            slots: Arc::new(slots),
        })
    }
}

/// Returns the outcome of `record`, or `None` if every member rejects it.
pub fn outcome(before: &ShardSlots, record: &SlotRecord) -> Option<SlotChange> {
    let mut after = before.clone();
    let applied = after.apply(record).ok()?;
    let peer = match &applied {
        Applied::HandedOff(_, job) => Some(job.target),
        Applied::PutAside(_, aside) => Some(aside.owner),
        Applied::Adopted(job, _) => {
            let staged = before.stagings().get(job).map(|it| it.source);
            staged.or(before.claims().get(job).map(|it| it.source))
        }
        _ => None,
    };
    let only_in = |one: &ShardSlots, other: &ShardSlots| {
        let mut slots = one.owned().clone();
        slots.subtract(other.owned());
        slots.to_ranges()
    };
    Some(SlotChange {
        gained: only_in(&after, before),
        lost: only_in(before, &after),
        emptied: emptied(&applied).cloned().unwrap_or_default(),
        state: Arc::new(after),
        peer,
        job: record.job(),
    })
}
