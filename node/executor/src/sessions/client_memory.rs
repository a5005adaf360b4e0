//! `maxmemory-clients`: while the clients' buffers together take more than that, the largest client is closed.
//!
//! What each takes is noted at the end of a turn in which it was looked at, and once more before it
//! is sent something. Only when the sum of the notes is too large are all clients looked at, and
//! closed as far as it is.

use crate::connection::large_argument::LargeArguments;
use crate::connection::query::{QUERY_IDLE_MS, shrink_query};
use crate::connection::{Close, ConnId, Connection};
use crate::executor::Executor;

/// About what a watched key or a subscription takes beside the key or channel itself.
const NODE_BYTES: usize = 64;
/// About what a prefix of `CLIENT TRACKING` takes beside itself.
const PREFIX_BYTES: usize = 24;

/// Gives back what is kept for large arguments and was not needed lately.
pub fn shrink_large(large: &mut Option<Box<LargeArguments>>, idle_ms: u64) {
    if let Some(some) = large {
        some.shrink(idle_ms >= QUERY_IDLE_MS);
        large.take_if(|large| large.capacity() == 0);
    }
}

impl Connection {
    /// Keeps bytes that cannot be executed yet.
    pub(crate) fn keep_query(&mut self, data: &[u8]) {
        self.intake().keep(data);
        self.query_peak = self.query_peak.max(self.query.len());
    }

    /// Gives back what the query buffer has not needed lately.
    pub(crate) fn shrink_query(&mut self, idle_ms: u64) {
        let awaited = self.parser.awaited_bulk();
        shrink_query(&mut self.query, &mut self.query_peak, awaited, idle_ms);
        shrink_large(&mut self.large, idle_ms);
    }

    /// Bytes that this client takes: its buffers, what it has queued, watches and listens to.
    pub(crate) fn memory(&self) -> usize {
        let subscriptions = self.subs.as_ref().map_or(0, |s| {
            s.channels.len() + s.patterns.len() + s.shard_channels.len()
        });
        let multi = self.multi.as_ref().map_or(0, |m| {
            m.bytes + m.queue.len() * size_of::<crate::connection::OwnedArgv>()
        });
        let tracking = self.tracking.as_ref().map_or(0, |t| {
            let prefixes = t.prefixes.as_ref().map_or(0, |p| p.len());
            size_of::<crate::connection::tracking::ClientTracking>() + prefixes * PREFIX_BYTES
        });
        let in_turn = self.in_turn.as_ref().map_or(0, |it| it.bytes());
        size_of::<Connection>()
            + tracking
            + in_turn
            + self.argv_bytes()
            + self.query_capacity()
            + self.out.room()
            + self.out.blobs.bytes()
            + self.out.in_flight()
            + multi
            + (self.watched_keys() + subscriptions) * NODE_BYTES
    }

    /// Whether it is closed when clients take too much.
    fn is_evictable(&self) -> bool {
        !self.no_evict && !self.follows && !self.internal && self.close != Close::Now
    }
}

impl Executor {
    /// Notes what the clients take that were looked at in this turn, and closes the largest ones if it is too much.
    pub(crate) fn evict_clients(&mut self) {
        let max = self.core.settings.client_bytes_max;
        if max == 0 {
            return;
        }
        for at in 0..self.core.dirty.len() {
            let Some(id) = self.core.dirty.get(at) else {
                break;
            };
            // What is above its output limit goes first, and makes room.
            self.check_output_limit(id);
            self.note_memory(id);
        }
        if self.clients_bytes > max {
            self.close_largest(max);
        }
    }

    /// Notes what a client takes that is about to execute a command, and closes the largest clients if it is too much. Whether this
    /// is one of them.
    pub(crate) fn is_evicted(&mut self, id: ConnId) -> bool {
        self.note_memory(id);
        let max = self.core.settings.client_bytes_max;
        if self.clients_bytes > max {
            self.close_largest(max);
        }
        let state = self.core.conns.get(id).map(|c| c.close);
        state.is_none_or(|close| close == Close::Now)
    }

    /// Notes what all clients take: the limit is another one.
    pub(crate) fn note_memory_of_all(&mut self) {
        let ids: Vec<ConnId> = self.core.conns.iter().map(|c| c.conn).collect();
        ids.into_iter().for_each(|id| self.note_memory(id));
    }

    /// How many clients take how much, by powers of two; `DEBUG CLIENT-EVICTION`.
    pub(crate) fn describe_client_memory(&self) -> String {
        /// The first line tells of those with less than so many bits, the last one of those with as many or more.
        const BITS: [u32; 2] = [15, 33];
        let mut lines = [(0, 0); (BITS[1] - BITS[0] + 1) as usize];
        for c in self.core.conns.iter().filter(|c| c.is_evictable()) {
            let bytes = c.memory();
            let bits = usize::BITS - bytes.leading_zeros();
            let line = &mut lines[(bits.clamp(BITS[0], BITS[1]) - BITS[0]) as usize];
            *line = (line.0 + bytes, line.1 + 1);
        }
        let mut out = String::new();
        for (bits, (bytes, clients)) in (BITS[0]..).zip(lines) {
            let from = if bits == BITS[0] {
                0
            } else {
                1_u64 << (bits - 1)
            };
            let range = match bits == BITS[1] {
                true => format!("{from:>10}+            "),
                false => format!("{from:>10} - {:>10}", (1_u64 << bits) - 1),
            };
            out += &format!("bucket {range}: tot-mem: {bytes:>10}, clients: {clients}\n");
        }
        out
    }

    /// Bytes that the buffers of followers take, or those of all other clients. The replies of the
    /// client under way do not count. Otherwise two commands of one transaction would not agree.
    pub(crate) fn buffers_of(&self, followers: bool) -> u64 {
        let some = self.core.conns.iter().filter(|c| c.follows == followers);
        let bytes = some.map(|c| match self.core.current.client() == Some(c.conn) {
            true => c.memory() - c.out.room(),
            false => c.memory(),
        });
        bytes.sum::<usize>() as u64
    }

    /// Notes what a client takes.
    pub(crate) fn note_memory(&mut self, id: ConnId) {
        if let Some(c) = self.core.conns.get_mut(id) {
            let bytes = if c.is_evictable() { c.memory() } else { 0 };
            let before = std::mem::replace(&mut c.noted_bytes, bytes);
            self.clients_bytes = self.clients_bytes + bytes - before;
        }
    }

    #[cold]
    fn close_largest(&mut self, max: usize) {
        // What has been written since it was noted does not count.
        self.note_memory_of_all();
        if self.clients_bytes <= max {
            return;
        }
        let all = self.core.conns.iter().filter(|c| c.is_evictable());
        let mut clients: Vec<(usize, ConnId)> = all.map(|c| (c.noted_bytes, c.conn)).collect();
        clients.sort_unstable_by_key(|(bytes, id)| (std::cmp::Reverse(*bytes), id.index));
        for (bytes, id) in clients {
            if self.clients_bytes <= max {
                break;
            }
            if let Some(c) = self.core.conns.get(id) {
                let (id, addr) = (c.id, c.info.peer);
                tracing::info!("Evicting client: id={id} addr={addr:?} tot-mem={bytes}");
            }
            self.core.stats.evicted_clients += 1;
            self.core.close_client(id, Close::Now);
            if let Some(c) = self.core.conns.get_mut(id) {
                // It is room that is wanted now, not at the end of the turn.
                c.out.abandon();
                (c.query, c.large) = (Vec::new(), None);
            }
            self.note_memory(id);
        }
    }
}
