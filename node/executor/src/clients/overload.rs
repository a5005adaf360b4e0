//! Keeps connections that their clients have closed from crowding out live ones during a stall.
//!
//! A client that has given up looks like one that sends, half-closes and reads its replies. Its
//! connection therefore loses only what others need, oldest first:
//!
//! 1. It stops counting towards `maxclients` at once.
//! 2. If there are many, it loses its socket. Its commands still execute, up to a blocking write.
//! 3. If the [budget](crate::core::budget) runs short, it loses its unexecuted commands too.
//!
//! The end of a connection can also be hidden behind input that is not being read. The number of
//! such connections is limited, except for those that are older than the overload.

use crate::connection::load::Admission;
use crate::connection::replies::Replies;
use crate::connection::{Close, ConnId, Connection, State, Wait};
use crate::core::Core;
use crate::core::budget::STALL_MS;
use crate::executor::Executor;
use crate::forwarding;
use crate::table::Entry;
use crate::texts::POP_UNREAD;
use holdfast_engine::Flags;
use std::ops::ControlFlow;

/// Interval between reviews of the closed connections.
const REVIEW_MS: u64 = 20;
/// Interval between scans of all connections while the budget is exhausted.
const SCAN_MS: u64 = 100;
/// A connection that waits this long is stalled even if others progress, as with another shard.
const WAIT_MS_MAX: u64 = 2000;
/// The closed connections that keep their sockets during a stall.
const CLOSED_SOCKETS_MAX: usize = 64;
/// The same among those that wait for a query, because each may take seconds.
const CLOSED_QUERIES_MAX: usize = 4;
/// The new connections that may remain unread during a stall.
const UNREAD_MAX: usize = 256;

const OVERLOADED: &str = "too many commands are waiting";
const REFUSED: &[u8] = b"-TRYAGAIN Too many commands are waiting. The command was not executed\r\n";

/// The state of the reviews. Times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct Overload {
    next_review_ms: u64,
    next_scan_ms: u64,
    /// Until then, clients are assumed to be giving up, because abandoned commands were dropped.
    impatient_until_ms: u64,
    /// The count of rejected connections at the last review.
    rejected: u64,
    /// The connections whose sockets the driver should close.
    detaching: Vec<ConnId>,
    /// Number of connections that have lost their sockets.
    detached: usize,
}

impl Overload {
    pub fn detached(&self) -> usize {
        self.detached
    }

    /// Called before a connection is removed.
    pub fn forget(&mut self, core: &mut Core, id: ConnId) {
        if let Some(c) = core.conns.get(id) {
            self.detached -= usize::from(c.load.is_detached);
            core.budget.sharing.remove(&id);
        }
    }

    /// Returns when the next turn is needed.
    pub fn deadline_ms(&self, core: &Core) -> u64 {
        match &core.budget {
            it if it.needs_turn => core.now.mono_ms(),
            it if it.is_exhausted() || !it.closed.is_empty() => self.next_review_ms,
            _ => u64::MAX,
        }
    }
}

impl Executor {
    /// Records that the peer has closed its side, which may be long before its input is read.
    pub fn on_hang_up(&mut self, id: ConnId) {
        if let Some(c) = self.core.conns.get_mut(id) {
            c.load.has_hung_up = true;
            self.core.dirty.note_change(c);
        }
        forwarding::claim_keys(self, id);
        self.forwarding.on_peer_closed(&mut self.core, id);
    }

    /// Handles a socket that the driver has closed. Writing a reply fails if the client has sent its
    /// commands and left. A primary has executed them all by then, so a forwarder continues too.
    pub fn on_socket_closed(&mut self, id: ConnId) {
        let Some(c) = self.core.conns.get(id).filter(|c| c.close == Close::Open) else {
            return self.on_closed(id);
        };
        let lanes = c.forward_queue().map_or(&[][..], |it| &it.lanes);
        // A primary that hands over returns the writes that it has not executed.
        let has_pending = (lanes.iter())
            .any(|it| it.sent < it.commands.len() || it.commands.iter().any(|it| it.writes()));
        let wait = match &c.state {
            State::Parked(it) if !c.role.is_import_link() => Some(it.wait),
            _ => None,
        };
        let waits_briefly = matches!(
            wait,
            Some(
                Wait::Route
                    | Wait::EarlierWrites
                    | Wait::Script
                    | Wait::Load
                    | Wait::AppendOnlyFile
                    | Wait::HeldReplies
            )
        );
        // A wait for an index starts this timer too.
        let has_blocked = c.waits_since_ms.is_some()
            && !matches!(&c.state, State::Parked(it) if !self.core.may_block(it));
        let has_input = !has_blocked && (waits_briefly || forwarding::has_backlog(&self.core, c));
        // Only the end of its session stops a blocking command that has been sent.
        let mut sent = lanes.iter().flat_map(|it| it.commands.range(..it.sent));
        let continues = !sent.any(|it| it.blocks) && (has_pending || has_input);
        if !continues && wait.is_some() {
            self.core
                .note_dropped(id, "a socket was reset while its command waited");
        }
        if !continues || self.on_input_over(id) {
            return self.on_closed(id);
        }
        self.detach(id);
    }

    /// Ends a connection whose client has left at a blocking write, whose element would be lost.
    /// Skips its queries, whose results cannot be delivered.
    #[cold]
    pub(crate) fn check_detached(
        &mut self,
        id: ConnId,
        entry: &Entry,
        argv: &[&[u8]],
    ) -> ControlFlow<()> {
        let c = &self.core.conns[id];
        let pops = entry.spec.flags.has(Flags::WRITE) && entry.spec.may_block(argv);
        if pops && (c.load.is_detached || c.load.ends_at_pop) && !c.transaction.is_open() {
            self.core.note_dropped(id, POP_UNREAD);
            self.core.close_client(id, Close::AfterReplies);
            return ControlFlow::Break(());
        }
        if is_query(entry) && c.load.is_detached && !c.transaction.is_open() {
            self.queries.forget(&mut self.core, id);
            self.reject(id, entry, "ERR The client has closed its connection");
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    /// Lets a connection continue without its socket. Returns whether it had one.
    fn detach(&mut self, id: ConnId) -> bool {
        let Some(c) = self.core.conns.get_mut(id).filter(|c| has_socket(c)) else {
            return false;
        };
        (c.load.is_detached, c.info.fd) = (true, -1);
        c.out.write_here(Replies::default());
        self.core.dirty.add(c);
        self.overload.detached += 1;
        true
    }

    /// Returns a connection whose socket the driver must close, without calling
    /// [`Executor::on_closed`].
    pub fn next_detached(&mut self) -> Option<ConnId> {
        loop {
            let id = self.overload.detaching.pop()?;
            if self.detach(id) {
                return Some(id);
            }
        }
    }

    /// Returns how much the driver should read from a connection at once, given its usual amount.
    #[inline]
    pub fn read_bytes(&self, usual: usize) -> usize {
        usual.min(self.core.budget.read_bytes_max())
    }
}

fn sockets(ex: &Executor) -> usize {
    ex.core.conns.len() - ex.forwarding.forwarded_clients() - ex.overload.detached
}

fn has_socket(c: &Connection) -> bool {
    !c.load.is_detached && !c.is_forwarded_client()
}

fn closed(core: &Core) -> impl Iterator<Item = &Connection> {
    (core.budget.closed.iter()).filter_map(|(id, _)| core.conns.get(*id))
}

/// Returns whether live clients have reached `maxclients`.
pub(crate) fn is_at_maxclients(ex: &mut Executor) -> bool {
    let Some(excess) = sockets(ex).checked_sub(ex.core.settings.maxclients) else {
        return false;
    };
    ex.core.settle_accounts();
    let mut closed = closed(&ex.core).filter(|c| has_socket(c));
    closed.nth(excess).is_none()
}

/// Applies the budget at the end of a turn.
pub(crate) fn relieve_overload(ex: &mut Executor) {
    let now_ms = ex.core.now.mono_ms();
    let is_file_behind = ex.aof.exceeds_budget(&ex.core);
    if std::mem::replace(&mut ex.core.budget.is_file_behind, is_file_behind) && !is_file_behind {
        ex.core.wake(Wait::AppendOnlyFile);
    }
    // Delayed clients go first, and no input is read until they are served. A suspended script
    // prevents that, so `SCRIPT KILL` would never arrive.
    let awaits_script = ex.scripts.is_paused() && ex.blocked.has_delayed();
    if !awaits_script && ex.core.review_held_replies() {
        ex.blocked.resume_delayed();
    }
    if now_ms >= ex.overload.next_review_ms {
        ex.overload.next_review_ms = now_ms + REVIEW_MS;
        ex.core.settle_accounts();
        let scans = ex.core.budget.is_exhausted() && now_ms >= ex.overload.next_scan_ms;
        if scans {
            excuse_uploads(&mut ex.core);
        }
        review_closed(ex);
        if scans {
            ex.overload.next_scan_ms = now_ms + SCAN_MS;
            review_unread(ex);
        }
    }
    if ex.core.budget.is_exhausted() {
        ex.core.settle_accounts();
    }
}

/// Does the driver's work for the connections without sockets.
pub(crate) fn serve_detached(ex: &mut Executor) {
    if ex.overload.detached == 0 {
        return;
    }
    for id in (ex.core.dirty).take_some(&mut ex.core.conns, |c| c.load.is_detached) {
        let c = &mut ex.core.conns[id];
        let bytes = c.out.ready().map(<[u8]>::len).sum();
        c.out.on_written(bytes);
        if c.close == Close::Now || ex.is_over(id) {
            ex.on_closed(id);
        }
    }
}

/// Returns how long a connection that waits since `since_ms` has seen no progress.
fn stalled_ms(core: &Core, since_ms: u64) -> u64 {
    let now_ms = core.now.mono_ms();
    match now_ms.saturating_sub(since_ms) {
        waited_ms @ WAIT_MS_MAX.. => waited_ms,
        waited_ms => waited_ms.min(now_ms.saturating_sub(core.budget.progress_ms)),
    }
}

/// Restarts the stall timers if the budget is only reserved for commands that are still arriving.
/// Slow senders are not an overload, and must not cost other clients their commands.
fn excuse_uploads(core: &mut Core) {
    let (now_ms, budget) = (core.now.mono_ms(), &mut core.budget);
    let waiting: usize = core.conns.iter().map(Connection::waiting_bytes).sum();
    if waiting == 0 {
        budget.progress_ms = now_ms;
    }
    if now_ms >= budget.progress_ms + STALL_MS || waiting as u64 > budget.waiting_bytes_max() / 8 {
        return;
    }
    for (id, since_ms) in &mut budget.closed {
        if core.conns.get(*id).is_some_and(|c| c.waiting_bytes() == 0) {
            *since_ms = now_ms;
        }
    }
}

/// Returns whether a command is a read that may run for seconds.
fn is_query(entry: &Entry) -> bool {
    entry.spec.flags.has(Flags::READONLY) && crate::search::schedule::may_pause(entry.spec)
}

/// Returns whether a client waits for the result of a query, here or at other nodes.
fn awaits_query(core: &Core, c: &Connection) -> bool {
    let waits = match &c.state {
        State::Parked(it) => matches!(it.wait, Wait::Index | Wait::Query),
        State::Deferred(_) => true,
        State::Ready => c.awaits_primary(),
        _ => false,
    };
    let last = c.activity.last_command();
    waits && last != u16::MAX && is_query(core.table.entry(last))
}

fn review_closed(ex: &mut Executor) {
    let free = ex.core.settings.maxclients.saturating_sub(sockets(ex));
    let (core, overload) = (&mut ex.core, &mut ex.overload);
    overload.detaching.clear();
    core.budget.closed.retain_mut(|(id, since_ms)| {
        core.conns.get_mut(*id).is_some_and(|c| {
            if c.load.commands != c.activity.commands() {
                (c.load.commands, *since_ms) = (c.activity.commands(), core.now.mono_ms());
            }
            c.load.is_listed = c.load.waiting.bytes() > 0 || c.load.admission == Admission::Queued;
            c.load.is_listed
        })
    });
    let mut sockets = closed(core).filter(|c| has_socket(c)).count();
    let mut queries = closed(core)
        .filter(|c| has_socket(c) && awaits_query(core, c))
        .count();
    // Rejections below `maxclients` mean that file descriptors have run out.
    let rejected = core.stats.rejected_connections;
    let (sockets_max, grace_ms) = match std::mem::replace(&mut overload.rejected, rejected) {
        before if before < rejected => (0, REVIEW_MS),
        _ if sockets > free => (free.max(1), REVIEW_MS),
        _ => (CLOSED_SOCKETS_MAX, STALL_MS),
    };
    // Closed connections get half of the share, unless live ones need it.
    let max = core.budget.waiting_bytes_max();
    let cost = |c: &Connection| c.load.waiting.bytes() as u64;
    let mut excess = (closed(core).map(cost).sum::<u64>().saturating_sub(max / 2))
        .max(core.budget.waiting_bytes().saturating_sub(max / 4 * 3));
    for at in 0..core.budget.closed.len() {
        let (id, since_ms) = core.budget.closed[at];
        let (c, stalled_ms) = (&core.conns[id], stalled_ms(core, since_ms));
        let awaits_query = has_socket(c) && awaits_query(core, c);
        let is_surplus = sockets > sockets_max || awaits_query && queries > CLOSED_QUERIES_MAX;
        queries = queries.saturating_sub(awaits_query.into());
        let loses_socket = has_socket(c) && is_surplus && stalled_ms >= grace_ms;
        let loses_commands = stalled_ms >= STALL_MS
            && (excess > 0 || loses_socket && c.close == Close::Open && !c.input.is_over());
        let is_drained = c.input.is_empty() && c.input.is_over();
        let lanes = c.forward_queue().map_or(&[][..], |it| &it.lanes);
        // Closing the connection cancels a query on every route.
        let only_queries = awaits_query
            && is_drained
            && c.in_turn.is_none()
            && !lanes
                .iter()
                .flat_map(|it| &it.commands)
                .any(|it| it.is_once());
        let has_commands = !only_queries
            && (c.awaits_primary()
                || c.close == Close::Open && !(matches!(c.state, State::Ready) && is_drained));
        if loses_commands || loses_socket && !has_commands {
            sockets -= usize::from(has_socket(c));
            excess = excess.saturating_sub(cost(c));
            if has_commands {
                overload.impatient_until_ms = core.now.mono_ms() + WAIT_MS_MAX;
                core.note_dropped(id, OVERLOADED);
            }
            ex.forwarding.disconnect(core, id, Close::Now);
        } else if loses_socket && c.input.is_over() {
            sockets -= 1;
            overload.detaching.push(id);
        }
    }
}

fn review_unread(ex: &mut Executor) {
    let free = ex.core.settings.maxclients.saturating_sub(sockets(ex));
    let (now_ms, core) = (ex.core.now.mono_ms(), &mut ex.core);
    let first = core.budget.exhausted_from.unwrap_or(u64::MAX);
    let mut unread = Vec::new();
    for c in core.conns.iter_mut() {
        // The end of a reservation causes no event.
        if c.load.waiting.bytes() > 0 || c.load.admission == Admission::Queued {
            core.dirty.note_change(c);
        }
        if c.id >= first
            && c.exceeds(core.budget.allowance())
            && has_socket(c)
            && c.close == Close::Open
        {
            unread.push((c.id, c.conn));
        }
    }
    unread.sort_unstable();
    let mut kept = UNREAD_MAX.min(usize::midpoint(unread.len(), free));
    let is_impatient = now_ms < ex.overload.impatient_until_ms;
    if is_impatient {
        // Most of these commands are abandoned too, and would delay live ones after the stall.
        let mut room = core.budget.waiting_bytes_max() as usize;
        let fitting = unread.iter().rev().take_while(|(_, id)| {
            room = room.saturating_sub(core.conns[*id].arriving_bytes());
            room > 0
        });
        kept = kept.min(fitting.count() + 1);
    }
    unread.truncate(unread.len().saturating_sub(kept));
    for (_, id) in unread {
        let c = &core.conns[id];
        // Patient clients may queue for as long as the server makes progress.
        let since_ms = match is_impatient {
            true => c.activity.last_seen_ms(),
            false => c.activity.last_seen_ms().max(core.budget.progress_ms),
        };
        if stalled_ms(core, since_ms) < STALL_MS {
            continue;
        }
        core.note_dropped(id, OVERLOADED);
        if core.conns[id].waiting_bytes() == 0 {
            core.append_free(id, REFUSED);
            core.stats.count_error("TRYAGAIN");
            core.close_client(id, Close::AfterReplies);
        } else {
            ex.forwarding.disconnect(core, id, Close::Now);
        }
    }
}
