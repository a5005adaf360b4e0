//! Limits on waiting for a replica's full synchronization.
//!
//! The time needed depends on the dataset's size, so there is no overall deadline. Instead, the
//! wait fails if the replica cannot load the RDB file, restarts the synchronization repeatedly, or
//! makes no progress.

use super::facts::{Facts, Link, Role};
use holdfast_client::Info;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Default timeout for a wait without progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Total time for which a replica may fail to connect.
const LINK_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a replica may fail to connect if it reports a specific connection error. The replica
/// retries once per second, so an error that lasts this long has occurred many times, and there is
/// no need to wait for the longer [`LINK_TIMEOUT`].
const LINK_ERROR_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of full synchronization attempts. Each makes the primary save its whole dataset.
const COPIES_MAX: u64 = 3;

/// The `INFO` fields that show the progress of a synchronization.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Number of full synchronizations that the server has served.
    pub copies_served: u64,
    pub replicas: u64,
    /// Keys written so far by the current save.
    pub keys_saved: u64,
    /// RDB bytes received plus RDB bytes loaded.
    pub bytes_read: u64,
    /// The reason why the replication link is down. Only Holdfast reports this.
    pub link_error: Option<String>,
    /// Whether loading the primary's RDB file failed. Only Holdfast reports this.
    pub load_has_failed: bool,
    /// The number of writes that could not be applied. Only Holdfast reports this.
    pub unapplied: u64,
    /// The first of those writes and its error, if known.
    pub unapplied_error: Option<String>,
}

impl Progress {
    pub fn read(info: &Info) -> Progress {
        let number = |name| info.number(name).unwrap_or(0);
        Progress {
            copies_served: number("sync_full"),
            replicas: number("connected_slaves"),
            keys_saved: number("current_save_keys_processed"),
            bytes_read: number("master_sync_read_bytes") + number("loading_loaded_bytes"),
            link_error: info.get("master_link_last_error").map(str::to_owned),
            load_has_failed: number("master_sync_failed_loads") > 0,
            unapplied: number("unapplied_writes"),
            unapplied_error: info.get("unapplied_first_error").map(str::to_owned),
        }
    }
}

/// Measures how long an observed state has stayed the same.
#[derive(Debug)]
pub struct Stall<T>(Option<(T, Instant)>);

impl<T: PartialEq> Stall<T> {
    pub fn new() -> Stall<T> {
        Stall(None)
    }

    /// Records the current state and returns how long it has been unchanged.
    pub fn observe(&mut self, state: T, now: Instant) -> Duration {
        match &self.0 {
            Some((before, since)) if *before == state => now.duration_since(*since),
            _ => {
                self.0 = Some((state, now));
                Duration::ZERO
            }
        }
    }
}

/// Follows the full synchronizations of servers, by their addresses and those of their primaries.
/// Only the first attempts count as progress, so a copy that keeps starting over still times out.
#[derive(Debug, Default)]
pub struct CopyProgress(BTreeMap<(String, Option<String>), [Counter; 3]>);

#[derive(Debug, Default)]
struct Counter {
    last: u64,
    resets: u64,
}

impl Counter {
    /// Returns whether `count` is progress.
    fn observe(&mut self, count: u64) -> bool {
        let last = std::mem::replace(&mut self.last, count);
        self.resets += u64::from(count < last);
        // An attempt resets a counter up to twice: before the RDB file is loaded, and at its end.
        count != last && self.resets < 2 * COPIES_MAX
    }
}

impl CopyProgress {
    /// Returns whether any of the servers has advanced.
    pub fn observe<'a>(&mut self, servers: impl IntoIterator<Item = &'a Facts>) -> bool {
        let mut has_advanced = false;
        for facts in servers {
            let primary = match &facts.role {
                Role::Replica { primary, .. } => Some(primary.to_string()),
                Role::Primary => None,
            };
            let counts = [
                facts.progress.bytes_read * u64::from(facts.is_copying()),
                facts.keys_total() * u64::from(facts.is_copying()),
                facts.progress.keys_saved * u64::from(facts.keeps_waiting),
            ];
            let counters = self.0.entry((facts.place.to_string(), primary));
            for (counter, count) in counters.or_default().iter_mut().zip(counts) {
                has_advanced |= counter.observe(count);
            }
        }
        has_advanced
    }
}

/// The reason for giving up on a synchronization.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    /// Further attempts would fail in the same way, and each is expensive for the primary.
    #[error("{0}")]
    Futile(String),
    /// The synchronization may still complete.
    #[error("{0}")]
    Stalled(String),
}

/// Monitors a replica's full synchronization.
#[derive(Debug)]
pub struct CopyWatch {
    timeout: Duration,
    stall: Stall<[u64; 5]>,
    /// The highest acceptable value of the primary's `sync_full` counter.
    copies_limit: Option<u64>,
    /// Time spent disconnected since the last transfer began, and when the link was last seen down.
    down_for: Duration,
    seen_down: Option<Instant>,
}

impl CopyWatch {
    /// Creates a monitor that fails after `timeout` without progress.
    pub fn new(timeout: Duration) -> CopyWatch {
        CopyWatch {
            timeout,
            stall: Stall::new(),
            copies_limit: None,
            down_for: Duration::ZERO,
            seen_down: None,
        }
    }

    /// Checks the current state of both servers. Call repeatedly until the replica's link is up.
    ///
    /// # Errors
    /// Fails if waiting longer is pointless.
    pub fn check(
        &mut self,
        primary: &Facts,
        replica: &Facts,
        now: Instant,
    ) -> Result<(), CopyError> {
        let (from, to) = (&primary.place, &replica.place);
        let (served, copied) = (&primary.progress, &replica.progress);
        let reason = copied.link_error.as_deref();
        let is_down = replica.link() == Some(Link::Down);
        if is_down && copied.load_has_failed {
            let reason = reason.unwrap_or_default();
            return Err(CopyError::Futile(format!(
                "{to} cannot copy {from}. {reason}"
            )));
        }
        // The primary's `sync_full` counter also includes syncs of its other replicas, so allow one
        // extra sync for each of them.
        let allowed = served.copies_served + served.replicas + COPIES_MAX;
        if served.copies_served > *self.copies_limit.get_or_insert(allowed) {
            return Err(CopyError::Futile(format!(
                "{to} has started a full sync from {from} more than {COPIES_MAX} times ({}). \
                 Either it cannot read the data, or client-output-buffer-limit or repl-timeout is \
                 too small",
                reason.unwrap_or("see the logs of both servers")
            )));
        }

        let is_connecting = is_down && !primary.keeps_waiting && !primary.is_loading;
        let before = std::mem::replace(&mut self.seen_down, is_connecting.then_some(now));
        if replica.is_copying() {
            self.down_for = Duration::ZERO;
        } else if let Some(before) = before.filter(|_| is_connecting) {
            self.down_for += now.duration_since(before);
        }
        let limit = reason.map_or(LINK_TIMEOUT, |_| LINK_ERROR_TIMEOUT);
        if self.down_for > limit.min(self.timeout) {
            return Err(CopyError::Stalled(format!(
                "{to} does not reach {from}: {}",
                reason.unwrap_or(
                    "see its log for the cause, such as a password, protected-mode, or an unknown \
                     address"
                )
            )));
        }

        // Count save progress only while a replica is waiting for it. The primary also saves for
        // other reasons.
        let keys_saved = served.keys_saved * u64::from(primary.keeps_waiting);
        let state = [
            u64::from(replica.is_copying()),
            keys_saved,
            served.bytes_read,
            copied.bytes_read,
            replica.keys_total(),
        ];
        if self.stall.observe(state, now) <= self.timeout {
            return Ok(());
        }
        let activity = match () {
            () if primary.is_loading => format!("{from} is loading its data file"),
            () if replica.is_loading => format!("{to} is loading a data file"),
            () if primary.keeps_waiting => format!("{from} is writing the RDB file for {to}"),
            () => format!("{to} is receiving the data of {from}"),
        };
        Err(CopyError::Stalled(format!(
            "no progress for {} s while {activity}",
            self.timeout.as_secs()
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::command_line::parse_place;

    #[test]
    fn only_the_first_attempts_at_a_copy_are_progress() {
        let mut progress = CopyProgress::default();
        let mut observe = |primary: u16, field: &str, bytes: u64| {
            let info = format!(
                "redis_version:7.2.4\r\nrole:slave\r\nmaster_host:a\r\nmaster_port:{primary}\r\n\
                 master_sync_in_progress:1\r\n{field}:{bytes}\r\n"
            );
            let place = parse_place("b:1").unwrap();
            progress.observe([&Facts::read(place, &info.into(), None).unwrap()])
        };
        for attempt in 1..=COPIES_MAX + 1 {
            for field in ["master_sync_read_bytes", "loading_loaded_bytes"] {
                let advanced = [1, 9, 9].map(|bytes| observe(1, field, bytes));
                let counts = attempt <= COPIES_MAX;
                assert_eq!(advanced, [counts, counts, false], "{attempt} {field}");
            }
        }
        assert!(observe(2, "master_sync_read_bytes", 1), "another primary");
    }
}
