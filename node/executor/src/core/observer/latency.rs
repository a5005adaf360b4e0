//! The latency monitor. For each kind of event, it keeps the worst latency of every second in which
//! the threshold was exceeded.

use std::collections::{BTreeMap, VecDeque};

/// Maximum number of samples kept per event.
const SAMPLES_MAX: usize = 160;

/// The worst latency within one second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    /// Timestamp, in Unix seconds.
    pub at_s: u64,
    pub ms: u64,
}

/// The latency history of one kind of event.
#[derive(Debug, Clone, Default)]
pub struct Series {
    /// Oldest first.
    pub samples: VecDeque<Sample>,
    /// The all-time maximum latency.
    pub max_ms: u64,
    /// Sum of all recorded latencies.
    pub sum_ms: u64,
    /// Number of recorded latencies.
    pub count: u64,
}

/// Summary statistics of an event's samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Analysis {
    /// Number of samples.
    pub samples: u64,
    pub mean_ms: u64,
    /// Mean absolute deviation.
    pub deviation_ms: u64,
    /// Seconds since the oldest sample.
    pub period_s: u64,
}

impl Series {
    fn add(&mut self, at_s: u64, ms: u64) {
        self.max_ms = self.max_ms.max(ms);
        self.sum_ms += ms;
        self.count += 1;
        match self.samples.back_mut() {
            Some(last) if last.at_s == at_s => last.ms = last.ms.max(ms),
            _ => self.samples.push_back(Sample { at_s, ms }),
        }
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    pub fn analysis(&self, now_s: u64) -> Analysis {
        let samples = self.samples.len() as u64;
        let mean = |sum: u64| sum.checked_div(samples).unwrap_or(0);
        let mean_ms = mean(self.samples.iter().map(|s| s.ms).sum());
        let oldest_s = self.samples.iter().map(|s| s.at_s).min().unwrap_or(now_s);
        Analysis {
            samples,
            mean_ms,
            deviation_ms: mean(self.samples.iter().map(|s| s.ms.abs_diff(mean_ms)).sum()),
            period_s: now_s.saturating_sub(oldest_s).max(1),
        }
    }
}

/// The latency histories of all events.
#[derive(Debug, Default)]
pub struct LatencyMonitor {
    events: BTreeMap<&'static str, Series>,
}

impl LatencyMonitor {
    pub fn add(&mut self, event: &'static str, at_s: u64, ms: u64) {
        self.events.entry(event).or_default().add(at_s, ms);
    }

    /// Returns the events, sorted by name.
    pub fn events(&self) -> impl ExactSizeIterator<Item = (&'static str, &Series)> {
        self.events.iter().map(|(name, s)| (*name, s))
    }

    pub fn event(&self, name: &[u8]) -> Option<(&'static str, &Series)> {
        self.events().find(|(n, _)| n.as_bytes() == name)
    }

    /// Removes the named events, or all events if `names` is empty. Returns the number removed.
    pub fn reset(&mut self, names: &[&[u8]]) -> usize {
        let before = self.events.len();
        self.events.retain(|name, _| {
            let named = |n: &&[u8]| n.eq_ignore_ascii_case(name.as_bytes());
            !names.is_empty() && !names.iter().any(named)
        });
        before - self.events.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_sample_per_second_is_kept() {
        let mut m = LatencyMonitor::default();
        for (at_s, ms) in [(10, 5), (10, 9), (10, 7), (12, 3)] {
            m.add("command", at_s, ms);
        }
        let (_, s) = m.event(b"command").unwrap();
        let samples: Vec<(u64, u64)> = s.samples.iter().map(|s| (s.at_s, s.ms)).collect();
        assert_eq!(samples, [(10, 9), (12, 3)]);
        assert_eq!((s.max_ms, s.sum_ms, s.count), (9, 24, 4));
        let expect = Analysis {
            samples: 2,
            mean_ms: 6,
            deviation_ms: 3,
            period_s: 10,
        };
        assert_eq!(s.analysis(20), expect);
        for at_s in 100..500 {
            m.add("command", at_s, 1);
        }
        let (_, s) = m.event(b"command").unwrap();
        assert_eq!(s.samples.len(), SAMPLES_MAX);
        assert_eq!(s.samples[0].at_s, 340);
    }

    #[test]
    fn events_are_reset_by_name() {
        let mut m = LatencyMonitor::default();
        for event in ["command", "expire-cycle"] {
            m.add(event, 1, 1);
        }
        assert_eq!(m.reset(&[b"nothing"]), 0);
        assert_eq!(m.reset(&[b"COMMAND", b"nothing"]), 1);
        assert_eq!(m.events().len(), 1);
        assert_eq!(m.reset(&[]), 1);
    }
}
