//! Counters that `INFO` shows. Cheap to keep: plain additions on the executor's thread.

use super::histogram::Histogram;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Different error codes that are counted apart; further ones that a script makes up are counted together.
const ERROR_KINDS_MAX: usize = 128;
const ERROR_OVERFLOW: &str = "ERRORSTATS_OVERFLOW";

/// Counters of one command.
#[derive(Debug, Clone, Default)]
pub struct CommandStats {
    pub calls: u64,
    pub rejected: u64,
    /// Answered with an error.
    pub failed: u64,
    /// Nanoseconds of execution.
    pub ns: u64,
    /// How long each execution took, since the first that was to be tracked.
    pub latency: Option<Box<Histogram>>,
}

/// How often users were not permitted to do something, by what it was about.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeniedStats {
    pub password: u64,
    /// To execute a command.
    pub command: u64,
    /// To use a key.
    pub key: u64,
    /// To use a channel.
    pub channel: u64,
    /// To log in by a certificate.
    pub certificate: u64,
    /// To use a database.
    pub database: u64,
}

/// Counters of the process, since its start or `CONFIG RESETSTAT`.
///
/// This struct is large on purpose: it is a flat list of independent counters, with no invariants
/// between them that smaller structs could protect.
#[derive(Debug, Default)]
pub struct Stats {
    pub commands: u64,
    /// How often this node could not execute what its primary, or a replica, has sent.
    pub unexpected_errors: u64,
    pub connections: u64,
    pub rejected_connections: u64,
    /// Bytes received from clients.
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Bytes of the primary's stream.
    pub streamed_in: u64,
    /// Bytes of primaries' files. Links count them as they come.
    pub files_in: Arc<AtomicU64>,
    /// Bytes for this node's replicas. They are part of what is sent.
    pub streamed_out: u64,
    /// Bytes of slots that have come from other shards. They are part of what was received.
    pub slots_in: u64,
    /// Bytes of slots that were sent to other shards.
    pub slots_out: u64,
    /// Since when memory has been above `maxmemory`, by the monotonic clock in microseconds.
    pub full_since_us: Option<u64>,
    /// For how long it was before that, in microseconds.
    pub full_us: u64,
    /// The longest end of a turn in which there was something to do that no client had asked for, in microseconds of
    /// wall-clock time: expiry, eviction, freeing, a snapshot.
    pub longest_step_us: u64,
    /// The same in processor time: without what others have taken of the processor meanwhile.
    pub longest_step_cpu_us: u64,
    /// Commands that do not exist.
    pub unknown_commands: u64,
    /// Scripts forgotten because there were too many.
    pub evicted_scripts: u64,
    /// Clients closed for too much input.
    pub query_limit_disconnections: u64,
    /// Clients closed for too much output.
    pub output_limit_disconnections: u64,
    /// Clients closed because all together took too much memory.
    pub evicted_clients: u64,
    /// Error replies by their code.
    pub errors: BTreeMap<String, u64>,
    pub error_replies: u64,
    /// Turns of the executor.
    pub turns: u64,
    /// Nanoseconds of turns, from waking up to waiting again.
    pub turn_ns: u64,
    /// The longest turn, in nanoseconds.
    pub turn_ns_max: u64,
    /// The most commands that one turn has executed.
    pub turn_commands_max: u64,
    /// Nanoseconds of commands.
    pub command_ns: u64,
    /// Nanoseconds of what is done some times a second.
    pub cron_ns: u64,
    /// Nanoseconds of deleting keys whose time has passed.
    pub expire_ns: u64,
    /// How often the memory of several clients' keys was fetched together.
    pub prefetch_batches: u64,
    pub prefetch_entries: u64,
    /// Reads from clients that brought something.
    pub reads: u64,
    pub writes: u64,
    /// What users were not permitted to do.
    pub denied: DeniedStats,
    per_command: Vec<CommandStats>,
    sample: Sample,
}

/// For `instantaneous_ops_per_sec` and its kind: the figures at the last sample, and the rates since.
#[derive(Debug, Default, Clone, Copy)]
struct Sample {
    at_ms: u64,
    counters: [u64; 7],
    rates: Rates,
}

/// What has come and gone a second lately.
#[derive(Debug, Default, Clone, Copy)]
pub struct Rates {
    pub commands: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Bytes of a primary. They are part of what was received.
    pub streamed_in: u64,
    /// Bytes for replicas. They are part of what was sent.
    pub streamed_out: u64,
    pub turns: u64,
    /// How long one turn has taken, in microseconds.
    pub turn_us: u64,
}

impl Stats {
    /// Counters for so many commands.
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

    /// Bytes received from primaries.
    pub fn replication_in(&self) -> u64 {
        self.streamed_in + self.files_in.load(Ordering::Relaxed)
    }

    /// Whether memory is above `maxmemory` now.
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

    /// The end of a turn with work of the server's own took so long.
    pub fn note_step(&mut self, took_us: u64, cpu_us: u64) {
        self.longest_step_us = self.longest_step_us.max(took_us);
        self.longest_step_cpu_us = self.longest_step_cpu_us.max(cpu_us);
    }

    /// A command has been executed.
    #[inline]
    pub fn executed(&mut self, id: u16, took_ns: u64, tracking: bool) {
        self.commands += 1;
        if let Some(c) = self.per_command.get_mut(usize::from(id)) {
            c.calls += 1;
            c.ns += took_ns;
            if tracking {
                c.latency.get_or_insert_default().record(took_ns);
            }
        }
    }

    /// A turn has ended that took so long, in which so many commands were executed.
    pub fn turn_over(&mut self, took_ns: u64, commands: u64) {
        self.turn_ns += took_ns;
        self.turn_ns_max = self.turn_ns_max.max(took_ns);
        self.turn_commands_max = self.turn_commands_max.max(commands);
    }

    /// A command was refused before execution.
    pub fn reject(&mut self, id: u16) {
        if let Some(c) = self.per_command.get_mut(usize::from(id)) {
            c.rejected += 1;
        }
    }

    /// A command has answered with this error.
    pub fn fail(&mut self, id: u16, encoded: &[u8]) {
        self.fail_quietly(id);
        self.note_error(encoded);
    }

    /// An error reply, as it is sent.
    pub fn note_error(&mut self, encoded: &[u8]) {
        let text = String::from_utf8_lossy(encoded.get(..64).unwrap_or(encoded));
        let code = text.trim_start_matches('-');
        self.count_error(code.split([' ', '\r']).next().unwrap_or_default());
    }

    /// A command has answered with an error that has been counted.
    pub fn fail_quietly(&mut self, id: u16) {
        if let Some(c) = self.per_command.get_mut(usize::from(id)) {
            c.failed += 1;
        }
    }

    /// An error reply with this code.
    pub fn count_error(&mut self, code: &str) {
        self.error_replies += 1;
        match self.errors.get_mut(code) {
            Some(n) => *n += 1,
            None => {
                self.errors.insert(code.to_string(), 1);
            }
        }
    }

    /// [`Stats::count_error`] for a code that a client has made up, of which there may be any number.
    pub fn count_custom_error(&mut self, code: &str) {
        let known = self.errors.len() < ERROR_KINDS_MAX || self.errors.contains_key(code);
        self.count_error(if known { code } else { ERROR_OVERFLOW });
    }

    /// Counters of a command.
    pub fn of(&self, id: u16) -> Option<&CommandStats> {
        self.per_command.get(usize::from(id))
    }

    /// Takes a sample, some times a second.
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

    /// What has come and gone a second lately.
    pub fn rates(&self) -> Rates {
        self.sample.rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_are_made_up_are_counted_together_when_there_are_many() {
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
    fn rates_are_those_since_the_last_sample() {
        let mut stats = Stats::new(1);
        stats.sample(1000);
        for _ in 0..50 {
            stats.executed(0, 100, true);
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
        // A file that is on its way is counted from here on.
        files_in.store(5, Ordering::Relaxed);
        assert_eq!(stats.replication_in(), 5);
    }
}
