//! Slows the writers to a migration's slots if they outpace the target, so that the job ends.
//!
//! While the job has a backlog, writers earn one byte for every two that the target executes. The
//! other half of the link carries the keys and then drains the backlog. Waits are short, because
//! they end with the target's next progress and not with the backlog. A large key that is sent whole
//! shows no progress until it is loaded, so it earns its credit in advance, as it is encoded.
//!
//! Short commands such as `ZUNIONSTORE` can take long to execute, so the final pause could time out
//! on a small backlog. After the snapshot, writers therefore also wait while the target lags in time.

use super::exec::{ExecEvent, ExecMigrations};
use super::exports::end_export;
use crate::connection::argv::keep_argv;
use crate::connection::{ConnId, Wait};
use crate::executor::Executor;
use crate::table::Entry;
use holdfast_engine::{Flags, key_slot};
use holdfast_raft_log::batch_sizes::varied;
use holdfast_resp::Memory;
use std::sync::atomic::Ordering;

/// The most credit that writers can save, and the backlog that is tolerated during the snapshot.
/// It is half of `Limits::window_bytes`, at which the snapshot would stop.
const BURST_BYTES: usize = 4 << 20;
/// The backlog that is tolerated afterwards, which is half of `Limits::pause_lag_bytes`.
const FINAL_BYTES: usize = 128 << 10;
/// The same as a time.
const FINAL_MS: u64 = 500;
/// Writers do not wait for a target that has made no progress for this long.
const STALL_MS: u64 = 2000;
/// A job with deferred effects fails after this many bytes of writes during a stall. Its limit on
/// the bytes in flight does not cover them.
const STALL_BYTES_MAX: u64 = 256 << 20;

/// The counters of an export, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// See [`Stream::caused_bytes`](super::stream::Stream::caused_bytes).
    caused: u64,
    executed: u64,
    /// See [`Stream::long_bytes`](super::stream::Stream::long_bytes).
    long: u64,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    last: Sample,
    /// What writers have added beyond their share.
    debt_bytes: u64,
    /// The bytes that have earned credit before their execution.
    advance_bytes: u64,
    /// When the target last made progress, or had no backlog.
    progress_ms: Option<u64>,
    /// What writers have added during the current stall.
    stall_bytes: u64,
    /// A position that the target has yet to reach, and since when.
    probe: Option<(u64, u64)>,
    is_closed: bool,
}

impl Throttle {
    /// Returns whether the target is taking more than [`FINAL_MS`] for as much as the pause may have
    /// to drain. The rest of the snapshot may take longer, because the pause begins after it.
    fn is_late(&mut self, executed: u64, in_flight: u64, now_ms: u64) -> bool {
        self.probe.take_if(|(position, _)| *position <= executed);
        let position = executed + in_flight.min(2 * FINAL_BYTES as u64);
        let (_, since_ms) = *self.probe.get_or_insert((position, now_ms));
        in_flight <= BURST_BYTES as u64 && now_ms >= since_ms + FINAL_MS
    }

    /// `is_full` means that writers must wait whatever their credit.
    fn update(&mut self, sample: Sample, has_backlog: bool, is_full: bool, now_ms: u64) {
        let last = std::mem::replace(&mut self.last, sample);
        let (caused, executed) = (sample.caused - last.caused, sample.executed - last.executed);
        let encoded = sample.long - last.long;
        self.advance_bytes = (self.advance_bytes + encoded).saturating_sub(executed);
        if executed > 0 || encoded > 0 || !has_backlog {
            (self.progress_ms, self.stall_bytes) = (None, 0);
        }
        let is_stalled =
            has_backlog && now_ms >= *self.progress_ms.get_or_insert(now_ms) + STALL_MS;
        let burst = varied(BURST_BYTES, 256) as u64;
        if is_stalled {
            self.stall_bytes += caused;
        } else if has_backlog {
            self.debt_bytes += caused;
        } else {
            self.debt_bytes = self.debt_bytes.min(burst);
        }
        self.debt_bytes = self.debt_bytes.saturating_sub(executed / 2);
        let is_in_debt = self.debt_bytes > burst + self.advance_bytes / 2;
        self.is_closed = has_backlog && !is_stalled && (is_full || is_in_debt);
    }
}

impl ExecMigrations {
    /// Returns whether the writers to some slots must wait. The targets' progress does not wake the
    /// executor, so it must poll meanwhile.
    #[inline]
    pub(crate) fn throttles(&self) -> bool {
        self.exports_slots() && self.exports.values().any(|it| it.throttle.is_closed)
    }
}

/// Decides for each export whether its writers wait during the next turn.
pub(crate) fn throttle_exports(ex: &mut Executor) {
    let mut failed = None;
    for (job, export) in &mut ex.migrate.exports {
        let (deferred, room) = (export.stream.deferred_bytes(), ex.core.host.room());
        let tolerated = match export.snapshot {
            Some(_) => varied(BURST_BYTES, 256),
            None => FINAL_BYTES,
        };
        let has_backlog = export.flow.in_flight() as usize + deferred > tolerated;
        let sample = Sample {
            caused: export.stream.caused_bytes(),
            long: export.stream.long_bytes(),
            executed: export.flow.executed.load(Ordering::Relaxed),
        };
        let (was_closed, throttle) = (export.throttle.is_closed, &mut export.throttle);
        let now_ms = ex.core.now.mono_ms();
        let is_late = export.snapshot.is_none()
            && throttle.is_late(sample.executed, export.flow.in_flight(), now_ms);
        throttle.update(
            sample,
            has_backlog || is_late,
            is_late || deferred > room / 8,
            now_ms,
        );
        if was_closed && !throttle.is_closed {
            ex.core.wake(Wait::Export);
        }
        if deferred > 0 && throttle.stall_bytes > STALL_BYTES_MAX.min(room as u64) {
            let why = "too many writes were buffered while a large key made no progress";
            failed = Some((*job, why));
        }
        if let Some(why) = export.catalog_failure(&ex.core.engine, room) {
            failed = Some((*job, why));
        }
        // Commands add keys to the stream even while its window is full.
        export.stream.set_room(room);
        let queued = export.stream.gathered() + export.flow.in_flight() as usize;
        if export.snapshot.is_some() && queued > room.max(4 * BURST_BYTES) {
            failed = Some((
                *job,
                "the source lacks the memory to buffer data for a slow target",
            ));
        }
    }
    if let Some((job, why)) = failed {
        end_export(ex, job);
        ex.migrate.report(ExecEvent::ExportEnded(job, why));
    }
}

/// Parks a command if it may write to a throttled slot. Returns whether it was parked.
#[cold]
pub(crate) fn waits_for_target(
    ex: &mut Executor,
    id: ConnId,
    entry: &'static Entry,
    argv: &[&[u8]],
) -> bool {
    // A large write whose arguments are already in the log must execute now.
    if !ex.has_flags(id, entry, argv, Flags::WRITE.and(Flags::MAY_REPLICATE))
        || ex.large_writes.executing().is_some()
    {
        return false;
    }
    let named = ex.named_keys(id, entry, argv);
    let mut closed = ex
        .migrate
        .exports
        .values()
        .filter(|it| it.throttle.is_closed);
    let waits = closed.any(|it| {
        named
            .keys
            .iter()
            .any(|(_, key)| it.slots.contains(key_slot(key)))
    });
    if waits {
        ex.park(id, Wait::Export, keep_argv(&ex.core.engine, argv));
    }
    waits
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_slot_migration::Limits;

    #[test]
    fn a_target_is_late_until_it_has_executed_a_slow_backlog() {
        let mut throttle = Throttle::default();
        let samples = [
            (0, 0, 0),
            (0, 90, 1000),
            (10, 90, 1400),
            (20, 90, 1500),
            (90, 20, 4000),
        ];
        let late = samples.map(|(executed, left, ms)| throttle.is_late(executed, left, ms));
        assert_eq!(late, [false, false, false, true, false]);
    }

    #[test]
    fn a_long_key_earns_its_credit_once_and_in_advance() {
        let mut throttle = Throttle::default();
        let samples = [
            [20, 0, 40],
            [50, 0, 100],
            [60, 0, 100],
            [60, 100, 100],
            [60, 120, 100],
        ];
        let closed = samples.map(|mib: [u64; 3]| {
            let [caused, executed, long] = mib.map(|it| it << 20);
            throttle.update(
                Sample {
                    caused,
                    executed,
                    long,
                },
                true,
                false,
                0,
            );
            throttle.is_closed
        });
        assert_eq!(closed, [false, false, true, true, false]);
    }

    #[test]
    fn a_backlog_drains_in_short_waits_under_writers_that_outpace_the_target() {
        let limits = Limits::default();
        assert!(2 * BURST_BYTES as u64 <= limits.window_bytes);
        assert!(2 * FINAL_BYTES as u64 <= limits.pause_lag_bytes);
        let (mut throttle, mut sample) = (Throttle::default(), Sample::default());
        let (mut now_ms, mut wrote_ms) = (0, 0);
        while sample.executed < (50 << 20) + sample.caused {
            if !throttle.is_closed {
                (sample.caused, wrote_ms) = (sample.caused + 50_000, now_ms);
            }
            sample.executed += 10_000;
            now_ms += 1;
            throttle.update(sample, true, false, now_ms);
            assert!(now_ms - wrote_ms <= 10 && now_ms < 12_000);
        }
    }

    #[test]
    fn a_target_that_steadily_drains_the_snapshot_is_not_late() {
        let mut throttle = Throttle::default();
        for now_ms in 0..2000 {
            let executed = now_ms * 4000;
            assert!(!throttle.is_late(executed, 8_000_000 - executed, now_ms));
        }
    }
}
