//! Keeps the process within the memory that its host allows, whatever `maxmemory` is.
//!
//! Large allocations ask [`Host::memory_room`](crate::core::host::Host::memory_room) first. This
//! module handles the sum of many small ones. When memory runs short, it closes the clients with
//! the largest buffers. If the data is the cause, commands that add data are refused.

use crate::connection::{ConnId, Connection};
use crate::core::Core;

/// Commands that add data are refused below this much room, so that a transaction or script that
/// has started can finish.
const ROOM_BYTES_MIN: u64 = 2 << 20;
/// Clients are closed below this much room, before other clients' writes are refused.
const SHORT_BYTES: u64 = 2 * ROOM_BYTES_MIN;
/// Closing a client with smaller buffers is not worthwhile.
const CLIENT_BYTES_MIN: usize = 64 * 1024;
/// The same, once half of the reserve is used up.
const CLIENT_BYTES_LAST_MIN: usize = 8 * 1024;
/// This many connections are accepted however short memory is.
const CONNECTIONS_MIN: usize = 128;
/// Total size of the larger clients' buffers that is tolerated while memory is short.
const CLIENTS_BYTES_MAX: usize = 8 << 20;
/// While memory is short, the clients are scanned each time that usage has grown by this much.
const SCAN_STEP_BYTES: u64 = 2 << 20;
/// Budget for freeing deleted data while memory is short. It is large, because a page becomes free
/// only with the last of its keys.
const FREE_STEPS: usize = 256;
const FREE_STEP_KEYS: usize = 256;
/// Minimum interval between measurements of the process.
const MEASURE_MS: u64 = 20;

#[derive(Debug, Default)]
pub(crate) struct Headroom {
    next_measure_ms: u64,
    /// The used memory at which the clients are scanned again, or 0 unless memory is short.
    next_scan_bytes: u64,
    is_exhausted: bool,
}

impl Headroom {
    /// Returns whether commands that add data must be refused.
    #[inline]
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Reacts to a shortage of memory. Called before each batch of commands, and periodically.
    #[inline]
    pub(crate) fn check(&mut self, core: &mut Core) {
        if core.now.mono_ms() >= self.next_measure_ms {
            self.next_measure_ms = core.now.mono_ms() + MEASURE_MS;
            core.host.measure_memory(core.used_memory());
        }
        match core.host.memory_room() < SHORT_BYTES {
            true => self.relieve(core),
            false => (self.next_scan_bytes, self.is_exhausted) = (0, false),
        }
    }

    /// Called before a transaction or script writes. Earlier commands of its batch may have used up
    /// the room, and it must be refused as a whole rather than fail midway.
    #[inline]
    pub(crate) fn check_before_unit(&mut self, core: &Core) {
        // As in `Call::check_room`, the pending effects are still to be copied.
        let needed = ROOM_BYTES_MIN + 2 * core.fx.bytes().len() as u64;
        self.is_exhausted = core.host.memory_room() < needed;
    }

    #[cold]
    fn relieve(&mut self, core: &mut Core) {
        // Deleted data is otherwise freed in the background, which new writes can outpace.
        for _ in 0..FREE_STEPS {
            if core.host.memory_room() >= SHORT_BYTES || !core.engine.free_step(FREE_STEP_KEYS) {
                break;
            }
        }
        if core.used_memory() >= self.next_scan_bytes {
            close_largest_clients(core);
            self.next_scan_bytes = u64::MAX;
        }
        self.next_scan_bytes = (self.next_scan_bytes).min(core.used_memory() + SCAN_STEP_BYTES);
        self.is_exhausted = core.host.memory_room() < ROOM_BYTES_MIN;
    }
}

/// Returns whether `bytes` of imported keys can be decoded, stored and logged. An import fails before
/// it affects this node's clients.
pub(crate) fn admits_import(core: &Core, bytes: usize) -> bool {
    core.host.memory_room() >= SHORT_BYTES + (3 * bytes + 2 * core.fx.bytes().len()) as u64
}

/// Returns whether new connections are refused, because half of the reserve is used up.
pub(crate) fn refuses_clients(core: &Core) -> bool {
    core.conns.len() >= CONNECTIONS_MIN
        && core
            .host
            .snapshot_reserve()
            .is_some_and(|it| it.room() == 0)
}

fn close_largest_clients(core: &mut Core) {
    // `CLIENT NO-EVICT` does not apply, because the alternative is the end of the process.
    let is_client = |c: &&Connection| !c.role.is_replica() && !c.role.is_import_link();
    // Clients that do not read are ranked separately, because many of them can fill the memory
    // while each is smaller than the pipeline of the client that publishes to them.
    let mut groups: [(usize, Vec<(usize, ConnId)>); 2] = Default::default();
    let bytes_min = match refuses_clients(core) {
        true => CLIENT_BYTES_LAST_MIN,
        false => CLIENT_BYTES_MIN,
    };
    for c in core.conns.iter().filter(is_client) {
        let bytes = c.footprint();
        if bytes >= bytes_min && !core.is_scripting(c.conn) {
            let (total, clients) = &mut groups[usize::from(c.out.pending_bytes() >= bytes / 8)];
            *total += bytes;
            clients.push((bytes, c.conn));
        }
    }
    for (_, clients) in &mut groups {
        clients.sort_unstable();
    }
    while groups[0].0 + groups[1].0 > CLIENTS_BYTES_MAX
        && let Some((total, clients)) = groups.iter_mut().max_by_key(|it| it.0)
        && let Some((bytes, id)) = clients.pop()
    {
        *total -= bytes;
        core.evict_client(id, "the node is short of memory");
        let c = &mut core.conns[id];
        c.out.abandon();
        c.input.discard();
    }
}
