//! Parked clients, by what they wait for, and the clients that can resume.
//!
//! Features park and wake clients. Waking only queues a client, because a transaction or script
//! may be running. The pipeline retries the commands (`pipeline/parking.rs`).

use super::Core;
use crate::connection::argv::keep_argv;
use crate::connection::{ConnId, Connections, OwnedArgv, Parked, State, Wait};
use std::collections::{BTreeMap, VecDeque};

/// Clients by [`Parked::order`].
type Queue = BTreeMap<u64, ConnId>;

/// The queues of waiting and resumable clients.
#[derive(Debug, Default)]
pub(crate) struct Postponed {
    /// The clients of each [shared](Wait::is_shared) reason.
    parked: BTreeMap<Wait, Queue>,
    /// Clients whose commands are due for a retry, with those commands' orders.
    woken: VecDeque<(u64, ConnId)>,
    /// How many of the first entries of `woken` must be retried before a new write executes.
    ahead: usize,
    /// Whether woken clients are executing, including the rest of their input.
    pub is_retrying: bool,
    /// The client whose command is being retried, and that command's order.
    retried: Option<(ConnId, u64)>,
    last_order: u64,
    /// The last order of the commands that are taking their turns between long scripts.
    script_round: u64,
    /// Clients that have received their reply and can continue with their buffered input.
    unblocked: Vec<ConnId>,
}

impl Postponed {
    /// Returns whether a client waits for a shared reason.
    pub fn has_parked(&self, wait: Wait) -> bool {
        self.parked.get(&wait).is_some_and(|it| !it.is_empty())
    }

    pub fn parked_len(&self, wait: Wait) -> usize {
        self.parked.get(&wait).map_or(0, Queue::len)
    }

    /// Queues a parked client until its reason is woken.
    pub fn enqueue(&mut self, id: ConnId, parked: &Parked) {
        if parked.wait.is_shared() {
            let queue = self.parked.entry(parked.wait).or_default();
            queue.insert(parked.order, id);
        }
    }

    /// Removes a client that has closed or is being retried.
    pub fn remove(&mut self, parked: &Parked) {
        if let Some(queue) = self.parked.get_mut(&parked.wait) {
            queue.remove(&parked.order);
        }
    }

    /// Takes the next client whose command is due for a retry.
    pub fn next_retry(&mut self, conns: &Connections) -> Option<ConnId> {
        let is_current = |(order, id): &(u64, ConnId)| {
            let state = conns.get(*id).map(|c| &c.state);
            matches!(state, Some(State::Parked(parked)) if parked.order == *order)
        };
        let mut woken = std::iter::from_fn(|| {
            self.ahead = self.ahead.saturating_sub(1);
            self.woken.pop_front()
        });
        woken.find(is_current).map(|(_, id)| id)
    }

    /// Returns whether a write would overtake woken ones. Their clients may have given up on them,
    /// and sent newer values.
    #[inline]
    pub fn has_earlier_writes(&self) -> bool {
        self.ahead > 0 && !self.is_retrying
    }

    /// Closed connections go first, up to order `last`. A retry also executes the rest of its
    /// client's input, which an open connection may have received after those were given up.
    fn wake_ahead(&mut self, conns: &Connections, queue: Queue, last: u64) {
        if !queue.is_empty() {
            self.woken.extend(queue);
            // Commands that were parked again are older than some that are still queued.
            let is_open = |id| conns.get(id).is_some_and(|c| !c.is_peer_closed());
            // I/O threads can change the keys during the sort.
            (self.woken.make_contiguous())
                .sort_by_cached_key(|&(order, id)| (order > last || is_open(id), order));
            self.ahead = self.woken.len();
        }
    }

    pub fn woken_len(&self) -> usize {
        self.woken.len()
    }

    pub fn has_retries(&self) -> bool {
        !self.woken.is_empty()
    }

    /// Lets a command that is being retried keep its order if it is parked again.
    pub fn keep_order(&mut self, id: ConnId, order: u64) {
        self.retried = Some((id, order));
    }

    /// Reverts [`Self::keep_order`].
    pub fn forget_order(&mut self) {
        self.retried = None;
    }

    fn order_of(&mut self, id: ConnId) -> u64 {
        self.last_order += 1;
        let kept = self.retried.take_if(|(retried, _)| *retried == id);
        kept.map_or(self.last_order, |(_, order)| order)
    }

    /// Queues a client to resume.
    pub fn unblock(&mut self, id: ConnId) {
        self.unblocked.push(id);
    }

    pub fn unblock_all(&mut self, ids: Vec<ConnId>) {
        self.unblocked.extend(ids);
    }

    /// Takes the next client to resume.
    pub fn next_unblocked(&mut self) -> Option<ConnId> {
        self.unblocked.pop()
    }

    pub fn has_unblocked(&self) -> bool {
        !self.unblocked.is_empty()
    }

    pub fn is_unblocked(&self, id: ConnId) -> bool {
        self.unblocked.contains(&id)
    }
}

impl Core {
    /// Parks a client's current command until it is woken for `wait`.
    pub(crate) fn park(&mut self, id: ConnId, wait: Wait, argv: &[&[u8]]) {
        self.park_owned(id, wait, keep_argv(&self.engine, argv));
    }

    pub(crate) fn park_owned(&mut self, id: ConnId, wait: Wait, argv: OwnedArgv) {
        if let Some(c) = self.conns.get_mut(id) {
            let order = self.postponed.order_of(id);
            let parked = Parked { wait, order, argv };
            self.postponed.enqueue(id, &parked);
            c.state = State::Parked(parked);
        }
    }

    /// Returns whether a parked command may block once it executes.
    pub(crate) fn may_block(&self, parked: &Parked) -> bool {
        let argv: Vec<&[u8]> = parked.argv.iter().map(|it| &it[..]).collect();
        (self.table.find(&argv)).is_some_and(|it| it.spec.may_block(&argv))
    }

    /// Wakes the clients that wait for a [shared](Wait::is_shared) reason.
    pub(crate) fn wake(&mut self, wait: Wait) {
        debug_assert!(wait.is_shared());
        let Some(queue) = self.postponed.parked.remove(&wait) else {
            return;
        };
        match wait {
            // These can be woken in every turn, and concern only some keys.
            Wait::Index | Wait::Import | Wait::Repair => self.postponed.woken.extend(queue),
            // Clients that send long scripts and close must not starve the others.
            Wait::Script => {
                let it = &mut self.postponed;
                let woken = it.woken.iter().map(|it| &it.0);
                if woken
                    .chain(queue.keys())
                    .all(|order| *order > it.script_round)
                {
                    it.script_round = it.last_order;
                }
                it.wake_ahead(&self.conns, queue, it.script_round);
            }
            _ => self.postponed.wake_ahead(&self.conns, queue, u64::MAX),
        }
    }

    /// Wakes the clients of all shared reasons, after the node's role, slots or quorum have
    /// changed. Their commands may now be redirected or rejected.
    pub(crate) fn reroute_parked(&mut self) {
        let queues = std::mem::take(&mut self.postponed.parked);
        self.postponed.wake_ahead(
            &self.conns,
            Queue::from_iter(queues.into_values().flatten()),
            u64::MAX,
        );
    }

    /// Wakes a client if it is parked for `wait`.
    pub(crate) fn wake_client(&mut self, id: ConnId, wait: Wait) {
        debug_assert!(!wait.is_shared());
        if let Some(State::Parked(parked)) = self.conns.get(id).map(|c| &c.state)
            && parked.wait == wait
        {
            self.postponed.woken.push_back((parked.order, id));
        }
    }

    /// Schedules a client to resume at the end of the turn.
    pub(crate) fn resume_later(&mut self, id: ConnId) {
        self.postponed.unblock(id);
    }
}
