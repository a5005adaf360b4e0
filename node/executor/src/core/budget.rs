//! The node's budget for work that waits: for a commit, a disk, a primary or the end of a pause.
//!
//! Clients that time out and reconnect evade every limit per connection, so the budget covers all
//! of them together. It has two shares, because waiting commands need room in the log to finish.
//!
//! | share | holds | when it is used up |
//! |---|---|---|
//! | a third | writes that are not durable yet | Writes wait before execution. |
//! | the rest | commands and replies in connections | Large commands and pipelines are not read. |
//!
//! A large command is admitted as a whole, in order of arrival, so that incomplete commands cannot
//! block each other. If many small ones add up to the whole budget, only tiny ones are read. A tiny
//! command can have a large reply, so commands about keys also wait while held replies alone use up
//! the share. `clients/overload.rs` takes the budget back from clients that have gone.
//!
//! Connections are measured lazily. A change lists the connection, and [`Core::settle_accounts`]
//! updates the listed ones before a decision depends on them.

use super::Core;
use crate::account::{Account, Charge};
use crate::connection::batch::Batch;
use crate::connection::io_meter::IoAccounts;
use crate::connection::load::{Admission, SMALL_BYTES, TINY_BYTES, parser_bytes};
use crate::connection::{ConnId, Connection, Wait};
use std::collections::{BTreeSet, VecDeque};

/// The budget is this fraction of `maxmemory`, within the range below. With its copies in links and
/// its bookkeeping, it fits into the spare memory that `docs/sizing.md` asks for.
const MEMORY_DIVISOR: u64 = 16;
const BYTES_MIN: u64 = 48 << 20;
/// With tiering, memory is always full, and the store has buffers too.
const TIERED_BYTES_MIN: u64 = 24 << 20;
/// More could not be worked off soon after a stall.
const BYTES_MAX: u64 = 192 << 20;
/// The budget is at most this fraction of the memory that the host has left, because waiting
/// commands are copied to links and to the log.
const SPARE_DIVISOR: u64 = 3;
const SHORT_BYTES_MIN: u64 = 6 << 20;
/// One connection is charged at most this fraction of the share, so that a huge command does not
/// stop all others.
const CONNECTION_DIVISOR: u64 = 4;
/// An admitted command reserves its size while its bytes keep arriving, but at most for this long,
/// so that slow senders cannot starve others.
const RESERVED_MS: u64 = 2000;
/// Input after which the accounts are settled.
const UNSETTLED_BYTES_MAX: u64 = 256 << 10;
/// Growth of a connection's held replies after which they are charged at once.
const HELD_STEP_BYTES: usize = 4096;
/// From this number of arguments, their bookkeeping needs significant memory.
pub(crate) const MANY_ARGUMENTS: usize = 4096;
/// Time without progress after which waiting work counts as stalled.
pub(crate) const STALL_MS: u64 = 250;
/// Minimum interval between warnings about dropped commands.
const WARN_MS: u64 = 60_000;

/// The accounts of all connections, and the limit on their waiting work.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    bytes_max: u64,
    pub io: IoAccounts,
    /// All other memory that is not data, such as the buffers of files, replicas and migrations.
    pub buffers: Account,
    /// The messages that are queued on the cluster bus.
    pub bus: Account,
    waiting: Account,
    /// The part of `waiting` that is held replies.
    held: Account,
    /// Whether commands wait for [`Wait::HeldReplies`]. It ends only when they are woken.
    pub holds_too_much: bool,
    /// Whether the connections alone have used up the whole budget.
    is_overdrawn: bool,
    /// While the connections' share is used up, the ID of the first client that has connected since.
    pub exhausted_from: Option<u64>,
    /// Whether the append-only file has used up the share for writes.
    pub is_file_behind: bool,
    /// The connections that await admission. Some may no longer do so.
    queue: VecDeque<ConnId>,
    /// The waiting connections that their clients have closed, oldest first, with the time of their
    /// last progress.
    pub closed: Vec<(ConnId, u64)>,
    /// The connections whose output refers to shared strings.
    pub sharing: BTreeSet<ConnId>,
    /// When a commit or a reply of another node last arrived.
    pub progress_ms: u64,
    /// Whether a client was resumed after this turn's replies were released.
    pub needs_turn: bool,
    /// Whether admitted commands may have to wait, and so reserve their size.
    reserves: bool,
    settled_at_bytes: u64,
    /// When dropped commands may next be logged.
    next_warning_ms: u64,
}

impl Budget {
    /// Returns the share for writes that are not durable yet.
    #[inline]
    pub fn log_bytes_max(&self) -> u64 {
        self.bytes_max / 3
    }

    /// Returns the share for connections.
    pub fn waiting_bytes_max(&self) -> u64 {
        self.bytes_max - self.log_bytes_max()
    }

    pub fn waiting_bytes(&self) -> u64 {
        self.waiting.get()
    }

    #[inline]
    pub fn is_exhausted(&self) -> bool {
        self.exhausted_from.is_some()
    }

    /// Returns whether the connection must not be read for now.
    #[inline]
    pub fn suspends(&self, c: &Connection) -> bool {
        self.is_exhausted() && c.exceeds(self.allowance())
    }

    /// Returns the size from which input needs admission.
    #[inline]
    pub fn allowance(&self) -> usize {
        match self.is_overdrawn {
            true => TINY_BYTES,
            false => SMALL_BYTES,
        }
    }

    /// Returns the most that may be read from a connection at once.
    #[inline]
    pub fn read_bytes_max(&self) -> usize {
        match self.is_exhausted() {
            true => self.allowance(),
            false => usize::MAX,
        }
    }

    /// Accounts for a reply that has just been held.
    #[inline]
    pub fn on_held(&mut self, c: &mut Connection) {
        if c.out.held_bytes() >= c.load.held.bytes() + HELD_STEP_BYTES {
            self.charge_held(c, c.waiting_bytes());
        }
    }

    fn charge_held(&mut self, c: &mut Connection, waiting: usize) {
        let bytes = c
            .out
            .held_bytes()
            .min(waiting)
            .min(self.connection_bytes_max());
        c.load.held.set(&self.held, bytes);
        self.holds_too_much |= self.held.get() > self.waiting_bytes_max();
    }

    fn connection_bytes_max(&self) -> usize {
        (self.waiting_bytes_max() / CONNECTION_DIVISOR) as usize
    }

    /// Charges the lists of arguments that the parser and the pipeline hold during a long command.
    #[inline]
    pub fn charge_arguments(&self, argc: usize) -> Option<Charge> {
        (argc >= MANY_ARGUMENTS).then(|| self.io.buffers.charge(2 * parser_bytes(argc)))
    }

    fn room(&self) -> u64 {
        (self.waiting_bytes_max()).saturating_sub(self.waiting.get())
    }

    /// Updates a connection's charges, and queues it if its command needs admission.
    fn measure(&mut self, c: &mut Connection, now_ms: u64) {
        let (mut waiting, arriving) = (c.waiting_bytes(), c.arriving_bytes());
        self.charge_held(c, waiting);
        match c.load.admission {
            _ if arriving < self.allowance() => c.load.admission = Admission::Unneeded,
            Admission::Granted { offset, at_ms } if offset == command_offset(c) => {
                let active_ms = at_ms.max(c.activity.last_seen_ms());
                if self.reserves && now_ms < (at_ms + RESERVED_MS).min(active_ms + STALL_MS) {
                    waiting = waiting.saturating_sub(c.unexecuted_bytes()) + arriving;
                }
            }
            Admission::Queued => {}
            Admission::Unneeded | Admission::Granted { .. } => {
                c.load.admission = Admission::Queued;
                self.queue.push_back(c.conn);
            }
        }
        let most = self.connection_bytes_max();
        c.load.waiting.set(&self.waiting, waiting.min(most));
        if waiting > 0 || c.load.admission == Admission::Queued {
            let is_closed = c.is_peer_closed();
            if is_closed && !std::mem::replace(&mut c.load.is_listed, true) {
                c.load.commands = c.activity.commands();
                self.closed.push((c.conn, now_ms));
            }
            let is_reading = matches!(c.load.admission, Admission::Granted { .. });
            if !is_reading && (is_closed || self.is_exhausted()) {
                c.input.release_spare();
            }
        }
        let (account, bytes) = match &c.role {
            role if role.is_replica() => (&self.buffers, c.out.room()),
            role if role.is_import_link() => (&self.buffers, c.buffer_bytes()),
            _ => (&self.io.buffers, c.buffer_bytes()),
        };
        c.load.buffers.set(account, bytes);
        if c.load.has_blobs == c.out.blobs.is_empty() {
            c.load.has_blobs ^= true;
            match c.load.has_blobs {
                true => self.sharing.insert(c.conn),
                false => self.sharing.remove(&c.conn),
            };
        }
    }
}

/// Returns where the first unexecuted command starts in all of the client's input.
fn command_offset(c: &Connection) -> u64 {
    (c.activity.bytes_in()).wrapping_sub(c.unexecuted_bytes() as u64)
}

impl Core {
    /// Counts and logs that a connection loses commands, which its client may never notice.
    #[cold]
    pub(crate) fn note_dropped(&mut self, id: ConnId, reason: &str) {
        let Some(c) = self.conns.get_mut(id).filter(|c| !c.load.has_dropped) else {
            return;
        };
        c.load.has_dropped = true;
        self.stats.dropped_pipelines += 1;
        if self.now.mono_ms() >= self.budget.next_warning_ms {
            self.budget.next_warning_ms = self.now.mono_ms() + WARN_MS;
            tracing::warn!(
                "Dropping commands of closed or unread connections, because {reason} ({} so far)",
                self.stats.dropped_pipelines
            );
        }
    }

    /// Sizes the budget. `process_limit` is the memory that the process may use, or 0 if unknown.
    pub(crate) fn size_budget(&mut self, process_limit: u64) {
        let memory = match self.settings.memory_bytes_max {
            _ if self.settings.is_proxy || self.config.yes("witness") => 0,
            0 if process_limit == 0 => u64::MAX,
            0 => process_limit / 4 * 3,
            max => max,
        };
        let least = match self.tier.is_active() {
            true => TIERED_BYTES_MIN,
            false => BYTES_MIN,
        };
        let wanted = (memory / MEMORY_DIVISOR).clamp(least, BYTES_MAX);
        let spare = (self.host.memory_room()).saturating_add(self.budget.waiting.get());
        self.budget.bytes_max = (spare / SPARE_DIVISOR).clamp(SHORT_BYTES_MIN, wanted);
        self.settle_accounts();
    }

    /// Measures the connections that have changed, and admits the large commands that fit.
    pub(crate) fn settle_accounts(&mut self) {
        self.budget.reserves = self.shard.gated
            || self.settings.is_proxy
            || self.settings.syncs_always
            || self.pause.is_some();
        let (budget, now_ms) = (&mut self.budget, self.now.mono_ms());
        for id in self.dirty.drain_changed() {
            if let Some(c) = self.conns.get_mut(id) {
                c.load.has_changed = false;
                budget.measure(c, now_ms);
            }
        }
        while budget.room() > 0
            && let Some(id) = budget.queue.pop_front()
        {
            if let Some(c) = self.conns.get_mut(id)
                && c.load.admission == Admission::Queued
            {
                let (offset, at_ms) = (command_offset(c), now_ms);
                c.load.admission = Admission::Granted { offset, at_ms };
                budget.measure(c, now_ms);
            }
        }
        if budget.queue.len() > 2 * self.conns.len() {
            budget.queue.retain(|id| self.conns.get(*id).is_some());
        }
        let (room, first) = (budget.room(), budget.exhausted_from);
        budget.exhausted_from = (room == 0).then(|| first.unwrap_or(self.next_client_id));
        budget.is_overdrawn = budget.waiting.get() > budget.bytes_max;
        budget.io.set_limits(room / 2, budget.read_bytes_max());
        budget.settled_at_bytes = self.stats.bytes_in;
    }

    /// Wakes the commands that wait for held replies, if enough of those have been released.
    /// Returns whether it did.
    pub(crate) fn review_held_replies(&mut self) -> bool {
        if !self.budget.holds_too_much {
            return false;
        }
        self.settle_accounts();
        if self.budget.held.get() <= self.budget.waiting_bytes_max() {
            self.budget.holds_too_much = false;
            self.wake(Wait::HeldReplies);
        }
        !self.budget.holds_too_much
    }

    /// Settles the accounts if the input that a connection has just received may matter to them.
    #[inline]
    pub(crate) fn account_for_input(&mut self, id: ConnId) {
        let unsettled = (self.stats.bytes_in).wrapping_sub(self.budget.settled_at_bytes);
        let is_large = |c: &Connection| c.arriving_bytes() + c.out.held_bytes() >= SMALL_BYTES;
        if unsettled >= UNSETTLED_BYTES_MAX
            || self.budget.is_exhausted()
            || self.conns.get(id).is_some_and(is_large)
        {
            self.settle_accounts();
        }
    }

    /// Returns whether writes that other nodes forward must be refused. Their links are always
    /// read, and the budgets of several nodes add up to more than this node's.
    #[inline]
    pub(crate) fn refuses_forwarded_writes(&self) -> bool {
        let budget = &self.budget;
        let is_stalled = || {
            self.shard.journal.in_flight() > 0
                && self.now.mono_ms() >= budget.progress_ms + STALL_MS
        };
        budget.is_overdrawn && (self.pause().is_some() || is_stalled())
    }

    /// Charges the replies in a batch until an I/O thread has taken them.
    #[inline]
    pub fn charge_replies(&self, batch: &mut Batch) {
        batch.reply_charge = self.budget.io.in_transit(batch.replies.memory_bytes());
    }

    /// Returns the accounts to which I/O threads charge their buffers.
    pub fn io_accounts(&self) -> IoAccounts {
        self.budget.io.clone()
    }
}
