//! Size limits and the shrinking policy for query buffers.

use holdfast_engine::Engine;

/// Maximum capacity of a query buffer that is kept for the next command.
pub const QUERY_KEEP_BYTES: usize = 512 * 1024;

/// Minimum length of an argument that is read into its own buffer.
pub(crate) const LARGE_ARGUMENT: usize = Engine::OFFER_BYTES_MIN;

/// Initial capacity of a query buffer.
pub const QUERY_BYTES_MIN: usize = 16 * 1024;

/// A query buffer is only shrunk if its unused capacity exceeds this.
const QUERY_WASTE_BYTES: usize = 4 * 1024;

/// Capacity above which a query buffer may be shrunk even while the client is active.
const QUERY_LARGE_BYTES: usize = 32 * 1024;

/// Idle time after which a client's query buffer is shrunk to fit.
pub(crate) const QUERY_IDLE_MS: u64 = 3000;

/// Returns whether a query buffer has enough unused capacity to be considered for shrinking.
pub(crate) fn is_oversized(len: usize, capacity: usize, idle_ms: u64) -> bool {
    capacity - len.min(capacity) > QUERY_WASTE_BYTES
        && (idle_ms >= QUERY_IDLE_MS || capacity > QUERY_LARGE_BYTES)
}

/// Releases query buffer capacity that has not been used recently. `peak` is the maximum length
/// since the last call. `awaited` is the offset and length of a partially received argument.
pub fn shrink_query(
    query: &mut Vec<u8>,
    peak: &mut usize,
    awaited: Option<(usize, usize)>,
    idle_ms: u64,
) {
    // Large arguments have their own buffers.
    let awaited = awaited.filter(|(_, len)| *len < LARGE_ARGUMENT);
    let awaited = awaited.map_or(0, |(_, len)| len + 2);
    let capacity = query.capacity();
    if is_oversized(query.len(), capacity, idle_ms) {
        if idle_ms >= QUERY_IDLE_MS {
            query.shrink_to_fit();
        } else if capacity / 2 > *peak {
            query.shrink_to((*peak).max(awaited));
        }
    }
    *peak = query.len().max(awaited);
}
