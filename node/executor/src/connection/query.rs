//! When a query buffer gives memory back.

use holdfast_engine::Engine;

/// A larger query buffer is not kept for the next command.
pub const QUERY_KEEP_BYTES: usize = 512 * 1024;

/// An argument from this length on is gathered apart,
pub(crate) const LARGE_ARGUMENT: usize = Engine::OFFER_BYTES_MIN;

/// The least that a query buffer has room for.
pub const QUERY_BYTES_MIN: usize = 16 * 1024;

/// A query buffer that wastes less than this is left alone.
const QUERY_WASTE_BYTES: usize = 4 * 1024;

/// A larger one is made smaller even while it is in use.
const QUERY_LARGE_BYTES: usize = 32 * 1024;

/// How long a client has been silent when its query buffer is given back.
pub(crate) const QUERY_IDLE_MS: u64 = 3000;

/// Whether a query buffer with so many bytes has so much room that some of it may have to be given back.
pub(crate) fn wants_less(len: usize, capacity: usize, idle_ms: u64) -> bool {
    capacity - len.min(capacity) > QUERY_WASTE_BYTES
        && (idle_ms >= QUERY_IDLE_MS || capacity > QUERY_LARGE_BYTES)
}

/// Gives back what a query buffer has not needed lately: since the last look there were `peak` bytes at most. `awaited`: where an argument
/// begins that is on its way, and its length.
pub fn shrink_query(
    query: &mut Vec<u8>,
    peak: &mut usize,
    awaited: Option<(usize, usize)>,
    idle_ms: u64,
) {
    // Large ones lie elsewhere.
    let awaited = awaited.filter(|(_, len)| *len < LARGE_ARGUMENT);
    let awaited = awaited.map_or(0, |(_, len)| len + 2);
    let capacity = query.capacity();
    if wants_less(query.len(), capacity, idle_ms) {
        if idle_ms >= QUERY_IDLE_MS {
            query.shrink_to_fit();
        } else if capacity / 2 > *peak {
            query.shrink_to((*peak).max(awaited));
        }
    }
    *peak = query.len().max(awaited);
}
