//! Timeouts and size limits for migration jobs.

/// The time of an event on both clocks. A wall-clock jump affects only displayed timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Now {
    /// Monotonic time in milliseconds. All deadlines use this clock.
    pub mono_ms: u64,
    /// Seconds since the Unix epoch, for `CLUSTER GETSLOTMIGRATIONS`.
    pub unix_s: u64,
}

/// The limits of one job. [`Limits::default`] matches the server's default configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Timeout for each of connecting, authenticating and establishing.
    pub handshake_timeout_ms: u64,
    /// The job fails after this long without a message from the peer (`repl-timeout`).
    pub silence_timeout_ms: u64,
    /// Interval at which an otherwise idle side sends `ACK`.
    pub ack_interval_ms: u64,
    /// Maximum time that writes are paused before the handoff is proposed; the job is aborted when
    /// it expires (`cluster-manual-failover-timeout`).
    pub pause_timeout_ms: u64,
    /// Writes are paused once at most this many bytes are in flight to the target
    /// (`slot-migration-max-failover-repl-bytes`).
    pub pause_lag_bytes: u64,
    /// How long the source waits for the bytes in flight to fall to [`Limits::pause_lag_bytes`].
    /// After that, the threshold doubles every second, so that a constant write load cannot
    /// postpone the pause forever.
    pub pause_escalation_delay_ms: u64,
    /// Upper bound on the pause threshold, which starts at [`Limits::pause_lag_bytes`] and doubles
    /// while the source waits.
    pub pause_lag_bytes_max: u64,
    /// Flow control window: the snapshot does not advance while this many bytes are in flight to
    /// the target.
    pub window_bytes: u64,
    /// The job fails if more than this many bytes are in flight, because writes are outpacing the
    /// link.
    pub backlog_bytes_max: u64,
    /// Initial delay before retrying a request to the other shard; doubles up to
    /// [`Limits::retry_max_ms`].
    pub retry_min_ms: u64,
    /// Maximum delay before retrying a request to the other shard.
    pub retry_max_ms: u64,
    /// After committing a handoff, how long the source waits for the target's `ADOPTED`
    /// confirmation on the migration link. It then notifies the target shard over a separate
    /// connection.
    pub adopt_wait_ms: u64,
}

impl Default for Limits {
    fn default() -> Self {
        let limits = Self {
            handshake_timeout_ms: 5_000,
            silence_timeout_ms: 60_000,
            ack_interval_ms: 1_000,
            pause_timeout_ms: 5_000,
            pause_lag_bytes: 256 << 10,
            pause_escalation_delay_ms: 5_000,
            pause_lag_bytes_max: 64 << 20,
            window_bytes: 8 << 20,
            backlog_bytes_max: 256 << 20,
            retry_min_ms: 50,
            retry_max_ms: 2_000,
            adopt_wait_ms: 1_000,
        };
        assert!(limits.pause_lag_bytes <= limits.pause_lag_bytes_max);
        assert!(limits.pause_lag_bytes_max < limits.backlog_bytes_max);
        assert!(limits.window_bytes < limits.backlog_bytes_max);
        limits
    }
}

/// Exponential backoff between retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    next_ms: u64,
    max_ms: u64,
}

impl Backoff {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            next_ms: limits.retry_min_ms.max(1),
            max_ms: limits.retry_max_ms.max(1),
        }
    }

    /// Returns the delay before the next attempt, in milliseconds, and doubles it.
    pub(crate) fn step(&mut self) -> u64 {
        let wait = self.next_ms.min(self.max_ms);
        self.next_ms = wait.saturating_mul(2);
        wait
    }
}
