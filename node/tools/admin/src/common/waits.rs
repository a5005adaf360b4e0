//! Limits for waiting until a replica has copied its primary.
//!
//! A copy takes as long as there is data, so there is no limit on its total duration. Instead it
//! fails when the replica cannot load the file, starts over repeatedly, or makes no progress.

use super::facts::{Facts, Link, Role};
use holdfast_client::Info;
use std::time::{Duration, Instant};

/// Default for how long a wait may last without progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a replica may be unable to connect, in total.
const LINK_TIMEOUT: Duration = Duration::from_secs(120);

/// The same when the replica names the error. It retries once per second.
const LINK_ERROR_TIMEOUT: Duration = Duration::from_secs(15);

/// Full synchronizations that one copy may need. Each makes the primary save all of its data.
const COPIES_MAX: u64 = 3;

/// The figures of `INFO` that show how a copy proceeds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Full synchronizations that it has served.
    pub copies_served: u64,
    pub replicas: u64,
    /// Keys in the file that it is writing.
    pub keys_saved: u64,
    /// Bytes of a file that it has received, plus those that it has loaded.
    pub bytes_read: u64,
    /// Why its link is down. Only Holdfast reports this.
    pub link_error: Option<String>,
    /// Whether it could not load the primary's file. Only Holdfast reports this.
    pub load_has_failed: bool,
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

    /// Records the current state, and returns for how long it has not changed.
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

/// Why a copy is given up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    /// Further attempts would fail in the same way, and each is expensive for the primary.
    #[error("{0}")]
    Futile(String),
    /// The copy may still complete.
    #[error("{0}")]
    Stalled(String),
}

/// Watches one replica copy its primary.
#[derive(Debug)]
pub struct CopyWatch {
    timeout: Duration,
    stall: Stall<[u64; 5]>,
    /// The count of full synchronizations at which the primary has served too many.
    copies_limit: Option<u64>,
    /// Time spent without a connection since the last copy began, and the last such observation.
    down_for: Duration,
    seen_down: Option<Instant>,
}

impl CopyWatch {
    /// `timeout`: how long the copy may make no progress.
    pub fn new(timeout: Duration) -> CopyWatch {
        CopyWatch {
            timeout,
            stall: Stall::new(),
            copies_limit: None,
            down_for: Duration::ZERO,
            seen_down: None,
        }
    }

    /// Takes the current state of both servers, while the replica's link is not up.
    ///
    /// # Errors
    /// There is no point in waiting longer.
    pub fn check(
        &mut self,
        primary: &Facts,
        replica: &Facts,
        now: Instant,
    ) -> Result<(), CopyError> {
        let (from, to) = (&primary.place, &replica.place);
        let (served, copied) = (&primary.progress, &replica.progress);
        let reason = copied.link_error.as_deref();
        let is_down = matches!(&replica.role, Role::Replica { link, .. } if *link == Link::Down);
        if is_down && copied.load_has_failed {
            let reason = reason.unwrap_or_default();
            return Err(CopyError::Futile(format!(
                "{to} cannot copy {from}. {reason}"
            )));
        }
        // The counter includes copies for the primary's other replicas.
        let allowed = served.copies_served + served.replicas + COPIES_MAX;
        if served.copies_served > *self.copies_limit.get_or_insert(allowed) {
            return Err(CopyError::Futile(format!(
                "{to} has started to copy {from} more than {COPIES_MAX} times ({}). Either it \
                 cannot read the data, or client-output-buffer-limit or repl-timeout is too small",
                reason.unwrap_or("the logs of both servers say why")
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
                    "its log says why, such as a password, protected-mode, or an unknown address"
                )
            )));
        }

        // The primary also saves for its own purposes, which is no progress of this copy.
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
            () if primary.is_loading => format!("{from} is loading its file"),
            () if replica.is_loading => format!("{to} is loading a file"),
            () if primary.keeps_waiting => format!("{from} is writing the file for {to}"),
            () => format!("{to} is receiving the data of {from}"),
        };
        Err(CopyError::Stalled(format!(
            "no progress for {} s while {activity}",
            self.timeout.as_secs()
        )))
    }
}
