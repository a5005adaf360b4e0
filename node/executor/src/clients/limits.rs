//! Closes clients that are idle or use too much memory.

use crate::connection::{Close, ConnId, Connection, State};
use crate::core::replies::limit_of;
use crate::executor::Executor;

impl Executor {
    /// Closes a connection immediately if its output exceeds the hard limit. Returns whether it is
    /// being closed.
    pub fn check_output_limit(&mut self, id: ConnId) -> bool {
        let Some(c) = self.core.conns.get(id) else {
            return false;
        };
        if c.close == Close::Now {
            return true;
        }
        let limit = limit_of(&self.core.settings, c);
        let pending = c.out.pending_bytes();
        if c.role.is_replica() && self.core.lacks_room_for_replica(c) {
            self.core
                .evict_client(id, "this replica lags by more than fits into memory");
            return true;
        }
        // Unauthenticated clients get a much lower limit.
        let unauthenticated = !c.auth.was_authenticated()
            && (pending > UNAUTHENTICATED_OUTPUT_BYTES_MAX
                || self.core.switches.unauthenticated_get_nothing && pending > 0);
        let over = limit.hard_bytes > 0
            && counted_bytes(c) > limit.hard_bytes
            && !(c.role.is_replica() && self.replicas.is_fed(id));
        if !over && !unauthenticated {
            return false;
        }
        self.core.stats.output_limit_disconnections += 1;
        self.core.warn_output_limit(id);
        self.core.close_client(id, Close::Now);
        true
    }
}

/// Updates the memory usage of the clients active in this turn, and closes the largest clients
/// if the total exceeds the limit.
pub(crate) fn evict_clients(ex: &mut Executor) {
    if ex.core.settings.client_bytes_max == 0 {
        return;
    }
    for at in 0..ex.core.dirty.len() {
        let Some(id) = ex.core.dirty.get(at) else {
            break;
        };
        // Close clients over their output limit first, which frees memory.
        ex.check_output_limit(id);
        ex.client_memory.note(&mut ex.core, id);
    }
    ex.client_memory.bound(&mut ex.core);
}

/// Runs the periodic checks on a batch of clients. Each client is checked once per second, or
/// more often if there are few.
pub(crate) fn check_clients(ex: &mut Executor) {
    let now = ex.core.now.mono_ms();
    let timeout_ms = ex.core.settings.timeout_s * 1000;
    let mut doomed: Vec<(ConnId, bool)> = Vec::new();
    let (normal, pubsub) = (
        ex.core.settings.output_normal,
        ex.core.settings.output_pubsub,
    );
    let replica = ex.core.settings.output_replica;
    let at_once = ex.core.conns.len() / ex.core.settings.hz as usize;
    let from = ex.cron.next_client();
    let (some, next) = ex
        .core
        .conns
        .some_mut(from, at_once.max(CLIENTS_AT_ONCE_MIN));
    ex.cron.set_next_client(next);
    for c in some {
        // Count a change in buffered input or output as activity. A large command or reply can
        // take minutes on a slow network, and an I/O thread notifies the executor only when it
        // is complete.
        let unsent = if c.role.is_replica() {
            0
        } else {
            c.out.pending_bytes()
        };
        let in_transit = c.query_len() + unsent;
        c.activity.sample(in_transit, now);
        let idle_ms = c.activity.idle_ms(now);
        c.input.shrink(idle_ms);
        ex.core.dirty.note_change(c);
        let is_silent = idle_ms >= SILENT_MS;
        if is_silent {
            c.input.parser().give_back();
        }
        let told = c
            .out
            .shrink_elsewhere(idle_ms, is_silent, ex.core.switches.resizes_replies);
        if told {
            ex.core.dirty.add(c);
        }
        if ex.core.switches.resizes_replies {
            c.out.shrink(now, ex.core.switches.reply_peak_ms, is_silent);
        }
        let limit = if c.role.is_replica() {
            replica
        } else if c.is_subscriber() {
            pubsub
        } else {
            normal
        };
        let bytes = match c.role.is_replica() && ex.replicas.is_fed(c.conn) {
            true => 0,
            false => counted_bytes(c),
        };
        if c.activity.is_over_soft_limit(bytes, limit, now) {
            doomed.push((c.conn, true));
        } else if timeout_ms > 0
            && !c.is_subscriber()
            && !c.role.is_replica()
            // A slot import link is exempt. It comes from another node, which sends a message
            // every second.
            && !c.role.is_import_link()
            && matches!(c.state, State::Ready)
            // A client that waits for a commit is not idle.
            && c.out.held_len() == 0
            && !c.awaits_primary()
&& !ex.core.budget.suspends(c)
            // If another node forwards this client's commands, that node applies the timeout.
            && !c.is_forwarded_client()
            // As in Valkey, a reply counts as activity too. It may have been sent long after
            // the command.
            && c.activity.inactive_ms(now) > timeout_ms
        {
            doomed.push((c.conn, false));
        }
    }
    for (id, by_output) in doomed {
        if by_output {
            ex.core.stats.output_limit_disconnections += 1;
            ex.core.warn_output_limit(id);
        } else {
            tracing::trace!("Closing idle client");
        }
        ex.core.close_client(id, Close::Now);
    }
}

/// Minimum number of clients checked per batch.
pub(crate) const CLIENTS_AT_ONCE_MIN: usize = 64;

/// Idle time after which a client's buffers are freed entirely.
const SILENT_MS: u64 = 5000;

/// Limit on the unsent replies of an unauthenticated client.
const UNAUTHENTICATED_OUTPUT_BYTES_MAX: usize = 1024;

/// Returns the bytes that count towards a client's output limit.
fn counted_bytes(c: &Connection) -> usize {
    match c.role.is_replica() {
        true => c.out.pending_bytes(),
        false => c.out.listed_bytes(),
    }
}
