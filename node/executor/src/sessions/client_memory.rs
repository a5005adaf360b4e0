//! `maxmemory-clients`: while the clients' buffers together take more than that, the largest client is closed.
//!
//! What each takes is noted at the end of a turn in which it was looked at, and once more before it
//! is sent something. Only when the sum of the notes is too large are all clients looked at, and
//! closed as far as it is.

use crate::connection::{Close, ConnId, Connection};
use crate::core::Core;

/// What all clients take of memory, as noted; only with `maxmemory-clients`.
#[derive(Debug, Default)]
pub(crate) struct ClientMemory {
    bytes: usize,
}

impl ClientMemory {
    /// A client is gone.
    pub(crate) fn forget(&mut self, c: &Connection) {
        self.bytes -= c.noted_bytes;
    }

    /// Closes the largest clients while all take more than they may.
    pub(crate) fn bound(&mut self, core: &mut Core) {
        let max = core.settings.client_bytes_max;
        if self.bytes > max {
            self.close_largest(core, max);
        }
    }

    /// Notes what a client takes that is about to execute a command, and closes the largest clients if it is too much. Whether this
    /// is one of them.
    pub(crate) fn is_evicted(&mut self, core: &mut Core, id: ConnId) -> bool {
        self.note(core, id);
        self.bound(core);
        let state = core.conns.get(id).map(|c| c.close);
        state.is_none_or(|close| close == Close::Now)
    }

    /// Notes what all clients take: the limit is another one.
    pub(crate) fn note_all(&mut self, core: &mut Core) {
        let ids: Vec<ConnId> = core.conns.iter().map(|c| c.conn).collect();
        ids.into_iter().for_each(|id| self.note(core, id));
    }

    /// Notes what a client takes.
    pub(crate) fn note(&mut self, core: &mut Core, id: ConnId) {
        if let Some(c) = core.conns.get_mut(id) {
            let bytes = if c.is_evictable() { c.memory() } else { 0 };
            let before = std::mem::replace(&mut c.noted_bytes, bytes);
            self.bytes = self.bytes + bytes - before;
        }
    }

    #[cold]
    fn close_largest(&mut self, core: &mut Core, max: usize) {
        // What has been written since it was noted does not count.
        self.note_all(core);
        if self.bytes <= max {
            return;
        }
        let all = core.conns.iter().filter(|c| c.is_evictable());
        let mut clients: Vec<(usize, ConnId)> = all.map(|c| (c.noted_bytes, c.conn)).collect();
        clients.sort_unstable_by_key(|(bytes, id)| (std::cmp::Reverse(*bytes), id.index));
        for (bytes, id) in clients {
            if self.bytes <= max {
                break;
            }
            if let Some(c) = core.conns.get(id) {
                let (id, addr) = (c.id, c.info.peer);
                tracing::info!("Evicting client: id={id} addr={addr:?} tot-mem={bytes}");
            }
            core.stats.evicted_clients += 1;
            core.close_client(id, Close::Now);
            if let Some(c) = core.conns.get_mut(id) {
                // It is room that is wanted now, not at the end of the turn.
                c.out.abandon();
                c.input.discard();
            }
            self.note(core, id);
        }
    }
}

/// How many clients take how much, by powers of two; `DEBUG CLIENT-EVICTION`.
pub(crate) fn describe_client_memory(core: &Core) -> String {
    /// The first line tells of those with less than so many bits, the last one of those with as many or more.
    const BITS: [u32; 2] = [15, 33];
    let mut lines = [(0, 0); (BITS[1] - BITS[0] + 1) as usize];
    for c in core.conns.iter().filter(|c| c.is_evictable()) {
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
pub(crate) fn buffers_of(core: &Core, followers: bool) -> u64 {
    let some = core
        .conns
        .iter()
        .filter(|c| c.role.is_replica() == followers);
    let bytes = some.map(|c| match core.current.client() == Some(c.conn) {
        true => c.memory() - c.out.room(),
        false => c.memory(),
    });
    bytes.sum::<usize>() as u64
}
