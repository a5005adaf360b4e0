//! Counters for `INFO`. They are cheap to update, being plain additions on the executor thread.

use super::histogram::Histogram;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Limit on distinct error codes. Further custom codes from scripts are counted under
/// `ERROR_OVERFLOW`.
const ERROR_KINDS_MAX: usize = 128;
const ERROR_CODE_BYTES_MAX: usize = 64;
const ERROR_OVERFLOW: &str = "ERRORSTATS_OVERFLOW";

/// Statistics for one command.
#[derive(Debug, Clone, Default)]
pub struct CommandStats {
    pub calls: u64,
    pub rejected: u64,
    /// Calls that returned an error.
    pub failed: u64,
    /// Total execution time, in nanoseconds.
    pub ns: u64,
    /// Latency histogram, allocated on the first call with latency tracking enabled.
    pub latency: Option<Box<Histogram>>,
}

/// Counts of ACL denials, by reason.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeniedStats {
    pub password: u64,
    /// Denied commands.
    pub command: u64,
    /// Denied key accesses.
    pub key: u64,
    /// Denied channel accesses.
    pub channel: u64,
    /// Failed certificate authentications.
    pub certificate: u64,
    /// Denied database accesses.
    pub database: u64,
}

/// Counters of the process, since its start or `CONFIG RESETSTAT`.
///
/// This struct is large on purpose: it is a flat list of independent counters, with no invariants
/// between them that smaller structs could protect.
#[derive(Debug, Default)]
pub struct Stats {
    /// Times that this node rolled back uncommitted writes by fetching the affected keys.
    pub keyspace_repairs: u64,
    /// Times that it reloaded its snapshot and log instead.
    pub keyspace_reloads: u64,
    /// Reads that this node executed as a replica, with and without the primary's confirmation.
    pub confirmed_reads: u64,
    pub stale_reads: u64,
    pub commands: u64,
    /// Commands from the primary or a replica that failed on this node.
    pub unexpected_errors: u64,
    pub connections: u64,
    pub rejected_connections: u64,
    /// Bytes received from clients.
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Bytes of replication stream received from the primary.
    pub streamed_in: u64,
    /// Bytes of RDB files received from primaries. Updated by the replication links as data
    /// arrives.
    pub files_in: Arc<AtomicU64>,
    /// Bytes sent to replicas. Included in `bytes_out`.
    pub streamed_out: u64,
    /// Bytes received for slot imports. Included in `bytes_in`.
    pub slots_in: u64,
    /// Bytes sent for slot exports.
    pub slots_out: u64,
    /// When memory usage exceeded `maxmemory`, in monotonic microseconds, if it still does.
    pub full_since_us: Option<u64>,
    /// Total duration of earlier periods above `maxmemory`, in microseconds.
    pub full_us: u64,
    /// Longest end-of-turn step with background work (expiry, eviction, freeing or a snapshot), in
    /// wall-clock microseconds.
    pub longest_step_us: u64,
    /// Like `longest_step_us`, in CPU time, which excludes time spent descheduled.
    pub longest_step_cpu_us: u64,
    /// Number of unknown commands received.
    pub unknown_commands: u64,
    /// Keys and hash fields that expired in the background, rather than on access.
    pub actively_expired: (u64, u64),
    /// Scripts evicted from the full script cache.
    pub evicted_scripts: u64,
    /// Clients disconnected for exceeding the query buffer limit.
    pub query_limit_disconnections: u64,
    /// Clients disconnected for exceeding the output buffer limit.
    pub output_limit_disconnections: u64,
    /// Clients evicted to enforce `maxmemory-clients`.
    pub evicted_clients: u64,
    pub dropped_pipelines: u64,
    /// Error reply counts, by error code.
    pub errors: BTreeMap<String, u64>,
    pub error_replies: u64,
    /// Number of event loop iterations.
    pub turns: u64,
    /// Total time from wakeup to the next wait, over all turns, in nanoseconds.
    pub turn_ns: u64,
    /// The longest turn, in nanoseconds.
    pub turn_ns_max: u64,
    /// Maximum number of commands executed in one turn.
    pub turn_commands_max: u64,
    /// Time spent executing commands, in nanoseconds.
    pub command_ns: u64,
    /// Time spent on periodic tasks, in nanoseconds.
    pub cron_ns: u64,
    /// Time spent on active expiry, in nanoseconds.
    pub expire_ns: u64,
    /// Number of prefetch batches, each of which prefetches the keys of several clients.
    pub prefetch_batches: u64,
    pub prefetch_entries: u64,
    /// Number of client reads that returned data.
    pub reads: u64,
    pub writes: u64,
    /// ACL denials.
    pub denied: DeniedStats,
    per_command: Vec<CommandStats>,
    sample: Sample,
}

/// The counter values at the last sample, and the resulting rates for the `instantaneous_*` fields
/// of `INFO`.
#[derive(Debug, Default, Clone, Copy)]
struct Sample {
    at_ms: u64,
    counters: [u64; 7],
    rates: Rates,
}

/// Per-second rates over the last sampling interval.
#[derive(Debug, Default, Clone, Copy)]
pub struct Rates {
    pub commands: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Bytes received from a primary. Included in `bytes_in`.
    pub streamed_in: u64,
    /// Bytes sent to replicas. Included in `bytes_out`.
    pub streamed_out: u64,
    pub turns: u64,
    /// Average turn duration, in microseconds.
    pub turn_us: u64,
}

impl Stats {
    /// Creates zeroed counters for a table of `commands` commands.
    pub fn new(commands: usize) -> Stats {
        Stats {
            per_command: vec![CommandStats::default(); commands],
            ..Stats::default()
        }
    }

    pub fn reset(&mut self) {
        self.files_in.store(0, Ordering::Relaxed);
        *self = Stats {
            files_in: self.files_in.clone(),
            sample: Sample {
                at_ms: self.sample.at_ms,
                ..Sample::default()
            },
            ..Stats::new(self.per_command.len())
        };
    }

    /// Returns the total bytes received from primaries.
    pub fn replication_in(&self) -> u64 {
        self.streamed_in + self.files_in.load(Ordering::Relaxed)
    }

    /// Records whether memory usage currently exceeds `maxmemory`.
    #[inline]
    pub fn note_full(&mut self, is_full: bool, now_us: u64) {
        match self.full_since_us {
            None if is_full => self.full_since_us = Some(now_us),
            Some(since_us) if !is_full => {
                self.full_us += now_us.saturating_sub(since_us);
                self.full_since_us = None;
            }
            _ => {}
        }
    }

    /// Records the duration of an end-of-turn step with background work.
    pub fn note_step(&mut self, took_us: u64, cpu_us: u64) {
        self.longest_step_us = self.longest_step_us.max(took_us);
        self.longest_step_cpu_us = self.longest_step_cpu_us.max(cpu_us);
    }

    /// Records `calls` executions of a command, each of which took `took_ns`.
    #[inline(always)]
    pub fn executed(&mut self, id: u16, calls: u64, took_ns: u64, tracking: bool) {
        self.commands += calls;
        if let Some(c) = self.per_command.get_mut(usize::from(id)) {
            c.calls += calls;
            c.ns += calls * took_ns;
            if tracking {
                c.latency
                    .get_or_insert_default()
                    .record_times(took_ns, calls);
            }
        }
    }

    /// Records the duration and command count of a completed turn.
    pub fn turn_over(&mut self, took_ns: u64, commands: u64) {
        self.turn_ns += took_ns;
        self.turn_ns_max = self.turn_ns_max.max(took_ns);
        self.turn_commands_max = self.turn_commands_max.max(commands);
    }

    /// Records a command that was rejected before execution.
    pub fn reject(&mut self, id: u16) {
        if let Some(c) = self.per_command.get_mut(usize::from(id)) {
            c.rejected += 1;
        }
    }

    /// Records a failed command and its RESP-encoded error.
    pub fn fail(&mut self, id: u16, encoded: &[u8]) {
        self.fail_quietly(id);
        self.note_error(encoded);
    }

    /// Counts a RESP-encoded error reply by its code.
    pub fn note_error(&mut self, encoded: &[u8]) {
        let text = String::from_utf8_lossy(encoded.get(..ERROR_CODE_BYTES_MAX).unwrap_or(encoded));
        let code = text.trim_start_matches('-');
        self.count_error(code.split([' ', '\r']).next().unwrap_or_default());
    }

    /// Records a failed command whose error has already been counted.
    pub fn fail_quietly(&mut self, id: u16) {
        if let Some(c) = self.per_command.get_mut(usize::from(id)) {
            c.failed += 1;
        }
    }

    /// Counts an error reply with the given code.
    pub fn count_error(&mut self, code: &str) {
        self.error_replies += 1;
        match self.errors.get_mut(code) {
            Some(n) => *n += 1,
            None => {
                self.errors.insert(code.to_string(), 1);
            }
        }
    }

    /// Like [`Stats::count_error`], for client-defined codes, whose number and length must be
    /// bounded.
    pub fn count_custom_error(&mut self, code: &str) {
        let code = &code[..code.floor_char_boundary(ERROR_CODE_BYTES_MAX)];
        let known = self.errors.len() < ERROR_KINDS_MAX || self.errors.contains_key(code);
        self.count_error(if known { code } else { ERROR_OVERFLOW });
    }

    /// Returns the statistics of the command with table ID `id`.
    pub fn of(&self, id: u16) -> Option<&CommandStats> {
        self.per_command.get(usize::from(id))
    }

    /// Updates the rates. Called several times per second.
    pub fn sample(&mut self, now_ms: u64) {
        let s = self.sample;
        let passed = now_ms.saturating_sub(s.at_ms);
        if passed < 100 {
            return;
        }
        let replication_in = self.replication_in();
        let counters = [
            self.commands,
            self.bytes_in + replication_in,
            self.bytes_out + self.slots_out,
            self.turns,
            self.turn_ns,
            replication_in,
            self.streamed_out,
        ];
        let since = |i: usize| counters[i].saturating_sub(s.counters[i]);
        let rate = |i: usize| since(i) * 1000 / passed;
        self.sample = Sample {
            at_ms: now_ms,
            counters,
            rates: Rates {
                commands: rate(0),
                bytes_in: rate(1),
                bytes_out: rate(2),
                turns: rate(3),
                turn_us: (since(4) / 1000).checked_div(since(3)).unwrap_or(0),
                streamed_in: rate(5),
                streamed_out: rate(6),
            },
        };
    }

    /// Returns the per-second rates over the last sampling interval.
    pub fn rates(&self) -> Rates {
        self.sample.rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_custom_error_codes_share_one_counter() {
        let mut stats = Stats::new(1);
        for code in 0..1100 {
            stats.count_custom_error(&code.to_string());
        }
        assert_eq!(stats.errors[ERROR_OVERFLOW], 972);
        stats.count_custom_error("1");
        stats.count_error("ERR");
        assert_eq!((stats.errors["1"], stats.errors["ERR"]), (2, 1));
        assert_eq!(stats.errors[ERROR_OVERFLOW], 972);
        assert_eq!(stats.error_replies, 1102);
    }

    #[test]
    fn rates_cover_the_last_sampling_interval() {
        let mut stats = Stats::new(1);
        stats.sample(1000);
        for _ in 0..50 {
            stats.executed(0, 1, 100, true);
        }
        stats.turns = 10;
        stats.turn_over(2_000_000, 50);
        stats.sample(1050);
        assert_eq!(stats.rates().commands, 0, "too soon");
        stats.sample(1500);
        let rates = stats.rates();
        assert_eq!((rates.commands, rates.turns, rates.turn_us), (100, 20, 200));
        stats.bytes_in = 1000;
        stats.streamed_in = 500;
        stats.files_in.store(2500, Ordering::Relaxed);
        stats.streamed_out = 700;
        stats.sample(2500);
        let rates = stats.rates();
        let replication = (rates.streamed_in, rates.streamed_out);
        assert_eq!((rates.bytes_in, replication), (4000, (3000, 700)));
        let c = stats.of(0).unwrap();
        assert_eq!((c.calls, c.ns), (50, 5000));
        assert_eq!(c.latency.as_ref().unwrap().total(), 50);
        let files_in = stats.files_in.clone();
        stats.reset();
        assert!(stats.of(0).unwrap().latency.is_none());
        assert_eq!(stats.replication_in(), 0);
        // A transfer in progress is still counted after the reset.
        files_in.store(5, Ordering::Relaxed);
        assert_eq!(stats.replication_in(), 5);
    }
}
