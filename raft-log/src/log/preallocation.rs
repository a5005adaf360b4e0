//! Decides whether to fill a segment with zeros ahead of its records.
//!
//! That writes the log twice, but spares each sync an update of the file's metadata. Whether it pays
//! depends on the file system, the disk's bandwidth and the size of the batches. The writer
//! therefore tries the other method on an occasional stretch of the log, and keeps the faster one.
//!
//! Reusing old segments would avoid both costs. But [recovery](super::recover) recognizes a torn
//! write by its zeros, and could not tell old content from damage.

use std::time::Duration;

use crate::batch_sizes::varied;

/// The amount that is filled at once. The sync that follows takes longer.
const STRETCH_BYTES: usize = 512 << 10;
/// Smaller batches always get zeros, since each sync rewrites a page anyway. Larger ones never do.
const BATCH_BYTES_MIN: usize = 4 << 10;
const BATCH_BYTES_MAX: usize = 128 << 10;
/// The number of stretches between trials doubles up to this.
const INTERVAL_MAX: u32 = 128;
/// The other method must win this many trials in a row.
const WINS_MIN: u32 = 3;
/// Zeros must save a batch's time divided by this.
const GAIN_DIVISOR: u32 = 16;

#[derive(Default)]
pub struct Preallocation {
    /// The preferred method.
    omits_zeros: bool,
    /// During a trial, the time per batch in the stretch before it.
    trial: Option<Duration>,
    wins: u32,
    interval: u32,
    since_trial: u32,
    stretch: Stretch,
}

#[derive(Default)]
struct Stretch {
    left_bytes: usize,
    batches: u32,
    time: Duration,
}

impl Preallocation {
    /// Returns how many bytes of zeros should follow the next batch, which has `len` bytes.
    pub fn plan(&mut self, len: usize) -> Option<u64> {
        match self.stretch.left_bytes.checked_sub(len) {
            Some(left) => self.stretch.left_bytes = left,
            None => self.begin_stretch(),
        }
        let fills = self.omits_zeros == self.trial.is_some() && len <= BATCH_BYTES_MAX;
        fills.then_some(self.stretch.left_bytes as u64)
    }

    /// Records how long it took to write and sync that batch and its zeros.
    pub fn on_synced(&mut self, took: Duration) {
        self.stretch.batches += 1;
        self.stretch.time += took;
    }

    fn begin_stretch(&mut self) {
        let Stretch { batches, time, .. } = std::mem::take(&mut self.stretch);
        if batches == 0 || batches as usize > STRETCH_BYTES / BATCH_BYTES_MIN {
            *self = Preallocation::default();
        } else if let Some(usual) = self.trial.take() {
            self.end_trial(usual, time / batches);
        } else {
            self.since_trial += 1;
            self.trial = (self.since_trial >= self.interval).then_some(time / batches);
        }
        self.stretch.left_bytes = varied(STRETCH_BYTES, 1024);
    }

    fn end_trial(&mut self, usual: Duration, tried: Duration) {
        let zeros_pay = |with, without: Duration| with < without - without / GAIN_DIVISOR;
        let has_won = match self.omits_zeros {
            true => zeros_pay(tried, usual),
            false => !zeros_pay(usual, tried),
        };
        self.wins += 1;
        if !has_won {
            (self.wins, self.since_trial) = (0, 0);
            self.interval = (self.interval * 2).clamp(2, INTERVAL_MAX);
        } else if self.wins == WINS_MIN {
            (self.omits_zeros, self.wins, self.interval) = (!self.omits_zeros, 0, 0);
        }
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[test]
    fn zeros_are_written_only_where_they_pay() {
        let mut preallocation = Preallocation::default();
        // A batch without zeros takes 100 µs.
        for (len, with_zeros_us, percent) in [
            (32 << 10, 60, 97..=99),
            (32 << 10, 100, 0..=2),
            (32 << 10, 60, 97..=99),
            (256 << 10, 60, 0..=0),
            (1 << 10, 100, 99..=100),
        ] {
            let filled = (0..200_000).filter(|_| {
                let fills = preallocation.plan(len).is_some();
                let took = if fills { with_zeros_us } else { 100 };
                preallocation.on_synced(Duration::from_micros(took));
                fills
            });
            let filled = filled.count() / 2000;
            assert!(percent.contains(&filled), "{len}: {filled} %");
        }
    }
}
