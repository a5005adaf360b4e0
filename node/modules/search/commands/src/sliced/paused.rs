//! The paused queries of all indexes, which get slices in turn.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use holdfast_engine::Engine;
use holdfast_engine::retained::{RETAINED_BYTES_MAX, Retention};
use holdfast_engine::task::{Activity, Slice, Stack, Status, Tasks, Ticket};
use holdfast_index::{Index, Scratch};

use super::{Answer, QueryTask};
use crate::indexes::Indexes;
use crate::shards::ShardResponse;
use crate::state::State;

/// With this many paused queries, further queries wait. Each needs a stack and working memory.
const PAUSED_MAX: usize = 8;
/// With less free memory than this, a further task does not get a stack of its own.
const TASK_ROOM_BYTES: usize = 32 << 20;
/// When the old values or the pending keys of a frozen index reach this share of their limit,
/// clients' writes to the index wait.
const HOLDING_SHARE: f64 = 0.5;
/// Replicated writes and expiry cannot wait. At this share, the queries finish without pausing.
const FINISHING_SHARE: f64 = 0.75;

/// The database and the name of an index.
type IndexName = (u16, Vec<u8>);

pub(super) struct Query {
    ticket: Ticket,
    pub index: IndexName,
    /// For a shard's part of a distributed query, the response without its body.
    pub part: Option<Box<ShardResponse>>,
    /// The duration of all slices except the first.
    took_ns: u64,
}

impl Query {
    fn reads(&self, db: u16, name: &[u8]) -> bool {
        self.index.0 == db && self.index.1 == name
    }
}

struct Running {
    query: Query,
    task: QueryTask,
    retention: Retention,
}

pub(super) struct Finished {
    pub query: Query,
    pub answer: Answer,
}

#[derive(Default)]
pub(crate) struct Paused {
    running: VecDeque<Running>,
    /// The replies that the executor has yet to collect, at most one per client.
    finished: BTreeMap<Ticket, Finished>,
    /// Whether a query has ended since the executor last granted a slice.
    has_ended: bool,
    spare: Vec<(Stack, Box<Scratch>)>,
    /// The estimated memory of each running merge.
    merges: Vec<Weak<usize>>,
    /// The merge that is admitted next, so that smaller ones cannot starve it.
    next_merge: Weak<usize>,
}

impl Paused {
    pub fn is_full(&self) -> bool {
        self.running.len() >= PAUSED_MAX
    }

    /// Estimates the memory of the running queries and merges, and of the uncollected replies.
    pub fn allocated_bytes(&self) -> usize {
        let merges = self.merges.iter().filter_map(|it| Some(*it.upgrade()?));
        let answers = self.finished.values().map(|it| &it.answer);
        let replies = answers
            .map(|it| it.reply.as_ref().map_or(0, Vec::capacity) + it.remains.cursor_bytes());
        let tasks = self.running.iter().map(|it| it.task.held_bytes());
        merges.chain(replies).chain(tasks).sum()
    }

    /// Admits a merge that needs about `bytes`, until that is dropped. Returns `false` if it must
    /// wait for others.
    pub(super) fn admit_merge(&mut self, bytes: &Arc<usize>, room: usize) -> bool {
        if self
            .next_merge
            .upgrade()
            .is_some_and(|it| !Arc::ptr_eq(&it, bytes))
        {
            return false;
        }
        self.next_merge = Arc::downgrade(bytes);
        self.merges.retain(|it| it.strong_count() > 0);
        let fits = self.merges.is_empty()
            || self.merges.len() < PAUSED_MAX
                && self.allocated_bytes() + **bytes + TASK_ROOM_BYTES <= room;
        if fits {
            self.merges.push(std::mem::take(&mut self.next_merge));
        }
        fits
    }

    /// Returns whether a query must wait for the stack of another, for lack of `room`.
    pub fn lacks_stack(&self, room: usize) -> bool {
        self.spare.is_empty() && !self.running.is_empty() && room < TASK_ROOM_BYTES
    }

    /// Finishes the next query if a command that could not wait needs its stack.
    pub(super) fn free_stack(&mut self, engine: &Engine, room: usize) {
        if self.lacks_stack(room) {
            self.resume(0, engine, Slice::UNLIMITED);
        }
    }

    pub(super) fn take_memory(&mut self) -> Result<(Stack, Box<Scratch>), &'static str> {
        let new = || Some((Stack::allocate()?, Box::default()));
        let memory = self.spare.pop().or_else(new);
        memory.ok_or("OOM Cannot allocate a stack for the query")
    }

    pub(super) fn put_memory(&mut self, stack: Stack, scratch: Box<Scratch>) {
        if self.spare.len() < PAUSED_MAX {
            self.spare.push((stack, scratch));
        }
    }

    /// Takes over a query after its first slice.
    pub(super) fn add(
        &mut self,
        engine: &mut Engine,
        ticket: Ticket,
        name: IndexName,
        index: Arc<Index>,
        task: QueryTask,
    ) {
        // A command that could not wait any longer may exceed the limit.
        if self.is_full() {
            self.resume(0, engine, Slice::UNLIMITED);
        }
        // A query starts on a frozen index only if no document has changed, so the queries of one
        // index all read the same state.
        let retention = match self.position(name.0, &name.1) {
            Some(at) => self.running[at].retention.clone(),
            None => engine.retain(name.0, move |key| index.find(key).is_some()),
        };
        let query = Query {
            ticket,
            index: name,
            part: None,
            took_ns: 0,
        };
        self.running.push_back(Running {
            query,
            task,
            retention,
        });
    }

    fn position(&self, db: u16, name: &[u8]) -> Option<usize> {
        self.running.iter().position(|it| it.query.reads(db, name))
    }

    fn find(&mut self, ticket: Ticket) -> Option<&mut Running> {
        self.running.iter_mut().find(|it| it.query.ticket == ticket)
    }

    pub(super) fn set_part(&mut self, ticket: Ticket, response: ShardResponse) {
        if let Some(running) = self.find(ticket) {
            running.query.part = Some(Box::new(response));
        }
    }

    pub(super) fn take_finished(&mut self, ticket: Ticket) -> Option<Finished> {
        self.finished.remove(&ticket)
    }

    /// Gives a slice to the query at position `at`, if there is one, and moves it to the back.
    fn resume(&mut self, at: usize, engine: &Engine, slice: Slice) {
        let Some(mut running) = self.running.remove(at) else {
            return;
        };
        if engine.retained_bytes(&running.retention).is_none() {
            running.task.cancel();
        }
        let began_ns = engine.finding.clock.now_ns();
        let result = running.task.resume(engine, Some(&running.retention), slice);
        running.query.took_ns += engine.finding.clock.now_ns().saturating_sub(began_ns);
        let Some(((answer, scratch), stack)) = result else {
            return self.running.push_back(running);
        };
        self.put_memory(stack, scratch);
        self.has_ended = true;
        if !running.task.is_cancelled() {
            let query = running.query;
            self.finished
                .insert(query.ticket, Finished { query, answer });
        }
    }

    /// Runs the queries of an index to completion, so that it is no longer frozen.
    pub fn finish(&mut self, engine: &Engine, db: u16, name: &[u8]) {
        while let Some(at) = self.position(db, name) {
            self.resume(at, engine, Slice::UNLIMITED);
        }
    }

    /// Drops the running queries of the indexes that `is_affected` accepts. The executor starts
    /// those commands again.
    pub fn discard(&mut self, is_affected: impl Fn(u16, &[u8]) -> bool) {
        let keeps = |query: &Query| !is_affected(query.index.0, &query.index.1);
        let before = self.running.len();
        self.running.retain(|it| keeps(&it.query));
        self.has_ended |= self.running.len() < before;
    }

    /// Applies the limits on the changes to the index of the query that runs next, for `slice`.
    fn pace_writes(&mut self, engine: &Engine, indexes: &mut Indexes, slice: Slice) -> Option<()> {
        let Running {
            query, retention, ..
        } = self.running.front()?;
        let live = indexes.get(query.index.0, &query.index.1)?;
        let retained = engine.retained_bytes(retention)? as f64 / RETAINED_BYTES_MAX as f64;
        let used = live.backlog_share().max(retained);
        live.pace
            .on_query_slice((slice.ns / 1000) as usize, used < HOLDING_SHARE);
        if used > FINISHING_SHARE {
            let (db, name) = query.index.clone();
            self.finish(engine, db, &name);
        }
        Some(())
    }
}

impl Tasks for State {
    fn run_slice(&mut self, engine: &Engine, slice: Slice) -> Activity {
        let paused = &mut self.paused;
        paused.pace_writes(engine, &mut self.indexes, slice);
        paused.resume(0, engine, slice);
        Activity {
            has_more: !paused.running.is_empty(),
            admits_waiting: std::mem::take(&mut paused.has_ended),
        }
    }

    fn finish_all(&mut self, engine: &Engine) {
        while !self.paused.running.is_empty() {
            self.paused.resume(0, engine, Slice::UNLIMITED);
        }
    }

    fn status(&self, ticket: Ticket) -> Status {
        let mut running = self.paused.running.iter();
        match self.paused.finished.get(&ticket) {
            Some(it) => Status::Finished {
                took_ns: it.query.took_ns,
            },
            None if running.any(|it| it.query.ticket == ticket && !it.task.is_cancelled()) => {
                Status::Running
            }
            None => Status::Gone,
        }
    }

    fn cancel(&mut self, ticket: Ticket) {
        self.paused.finished.remove(&ticket);
        if let Some(running) = self.paused.find(ticket) {
            running.task.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_merge_waits_for_earlier_ones_only() {
        let (mut paused, room) = (Paused::default(), TASK_ROOM_BYTES + 10);
        let [first, second, large, last] = [1, 1, 100, 1].map(Arc::new);
        let admitted = [&first, &second, &large, &last].map(|it| paused.admit_merge(it, room));
        assert_eq!(admitted, [true, true, false, false]);
        drop((first, second));
        assert!(!paused.admit_merge(&last, room) && paused.admit_merge(&large, room));
        drop(large);
        assert!(paused.admit_merge(&last, room));
    }
}
