//! Checks the control thread's large buffers against the memory that the host has left.

/// The least that a full sync may buffer of its primary's stream.
const STREAM_BYTES_MIN: u64 = 8 << 20;

/// Returns how many bytes a short-lived buffer may take. Simulated hosts have no limit.
pub(crate) fn room() -> u64 {
    #[cfg(not(madsim))]
    {
        use holdfast_os::memory;
        // A full node still serves moderate reads from its reserve. Larger ones must leave room for
        // clients' writes.
        const RESERVE_BYTES_MAX: u64 = 16 << 20;
        memory::room().max(memory::snapshot_room().min(RESERVE_BYTES_MAX))
    }
    #[cfg(madsim)]
    u64::MAX
}

/// Lowers the `limit` on the stream of which a full sync has `buffered` some, so that most memory
/// remains for the data that it loads. A limit of 0 means none.
pub(crate) fn stream_bytes_max(limit: u64, buffered: u64) -> u64 {
    let fitting = (room().saturating_add(buffered) / 4).max(STREAM_BYTES_MIN);
    match limit {
        0 => fitting,
        limit => limit.min(fitting),
    }
}
