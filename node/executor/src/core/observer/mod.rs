//! Command timing, and the statistics, logs and monitors that consume it.
//!
//! The clock is read before a batch and after each command, so one reading ends a command and
//! starts the next. A reading costs about a tenth of a small constant-time command, so such
//! commands are timed in groups and each is charged an equal share. Grouping is disabled if a
//! threshold below one millisecond is configured.
//!
//! The rare cases (a slow command, a large request or reply, an active `MONITOR`) each cost one
//! comparison on the fast path.

pub(crate) mod commandlog;
pub(crate) mod histogram;
pub(crate) mod hot_keys;
pub(crate) mod latency;
mod measuring;
mod monitor;
pub(crate) mod stats;

use crate::connection::ConnId;
use crate::core::ticks::Ticks;
use crate::table::{Entry, Special};
use commandlog::{CommandLog, LogKind};
use holdfast_config::Observed;
use holdfast_engine::key_slot;
use latency::LatencyMonitor;

/// Number of hash slots in a cluster.
const SLOTS: usize = 16384;

/// Maximum number of commands timed as one group.
const GROUP_MAX: usize = 8;
/// Small commands share one time measurement. A command whose request or reply is at least this
/// large ends the shared measurement.
const SMALL_BYTES: usize = 4096;
/// With a slow-command threshold below this, each command is timed individually.
const GROUPED_FROM_NS: u64 = 1_000_000;

/// The execution time and reply size of a command.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cost {
    pub took_ns: u64,
    pub reply_bytes: usize,
}

/// CPU time and network traffic of the commands on one slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SlotTraffic {
    /// Execution time, in nanoseconds.
    pub ns: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

/// Wire size of a `MULTI` command.
const MULTI_BYTES: u64 = b"*1\r\n$5\r\nMULTI\r\n".len() as u64;

/// The slots covered by the keys of one or more commands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum KeySlots {
    #[default]
    None,
    One(u16),
    Several,
}

impl KeySlots {
    /// Adds the keys of another command.
    pub(crate) fn and(mut self, entry: &Entry, argv: &[&[u8]]) -> KeySlots {
        // Ignore errors: the command itself has rejected arguments that match no key spec.
        let _ = entry.spec.each_key(argv, &mut |i, _| {
            let slot = argv.get(i).map(|key| key_slot(key));
            self = match (self, slot) {
                (_, None) => self,
                (KeySlots::None, Some(slot)) => KeySlots::One(slot),
                (KeySlots::One(it), Some(slot)) if it == slot => self,
                _ => KeySlots::Several,
            };
        });
        self
    }
}

/// Accumulated usage of the running transaction or script.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Parts {
    keys: KeySlots,
    /// Total request size of its commands.
    bytes_in: u64,
}

/// Timing state, logging thresholds, and the resulting logs and statistics.
#[derive(Debug)]
pub struct Observer {
    pub(crate) ticks: Ticks,
    /// Start time of the current measurement.
    at_ns: u64,
    /// Whether commands of the current batch may be timed in groups.
    in_batch: bool,
    /// Round clock readings down to microseconds, so that a slot's CPU time equals the sum reported
    /// for its commands.
    in_whole_us: bool,
    /// Table IDs of the commands executed since `at_ns`.
    group: Vec<u16>,
    /// Size of the request being executed.
    pub(crate) request_bytes: usize,
    /// The duration, request size and reply size at which a command takes the slow logging path.
    slow_ns: u64,
    request_bytes_noted: usize,
    reply_bytes_noted: usize,
    /// Every command takes the slow logging path, for `MONITOR`, `HOTKEYS` or slot statistics.
    all_noted: bool,
    settings: Observed,
    monitors: Vec<ConnId>,
    /// Buffered lines for `MONITOR` clients on other nodes of a durable server, or `None` if there
    /// are no such clients.
    monitor_lines: Option<monitor::Lines>,
    turn_ns: u64,
    /// Value of the command counter at the start of the turn.
    commands_at_turn: u64,
    /// The data for `SLOWLOG` and `COMMANDLOG`.
    pub log: CommandLog,
    /// The data for `LATENCY`.
    pub latency: LatencyMonitor,
    slots: Option<Box<[SlotTraffic]>>,
    /// The current or last `HOTKEYS` session.
    pub(crate) hot_keys: Option<Box<hot_keys::Session>>,
    parts: Parts,
    /// Length of the effects and their selected database at the start of the current command.
    effects: (usize, Option<u16>),
}

impl Observer {
    /// Reads the measurement clock, in nanoseconds.
    pub fn now_ns(&self) -> u64 {
        self.ticks.now()
    }

    pub(crate) fn new(ticks: Ticks, settings: &Observed) -> Observer {
        let mut observer = Observer {
            ticks,
            at_ns: 0,
            in_batch: false,
            in_whole_us: false,
            group: Vec::with_capacity(GROUP_MAX),
            request_bytes: 0,
            slow_ns: 0,
            request_bytes_noted: 0,
            reply_bytes_noted: 0,
            all_noted: false,
            settings: Observed::default(),
            monitors: Vec::new(),
            monitor_lines: None,
            turn_ns: 0,
            commands_at_turn: 0,
            log: CommandLog::default(),
            latency: LatencyMonitor::default(),
            slots: None,
            hot_keys: None,
            parts: Parts::default(),
            effects: (0, None),
        };
        observer.configure(settings);
        observer
    }

    /// Applies changed settings.
    pub(crate) fn configure(&mut self, settings: &Observed) {
        self.settings = *settings;
        let from = |kind: LogKind| settings.logs[kind as usize].from;
        let slow_us = [
            from(LogKind::Slow),
            Some(settings.latency_ms.saturating_mul(1000)).filter(|us| *us > 0),
        ];
        let slow_us = slow_us.into_iter().flatten().min();
        self.slow_ns = slow_us.map_or(u64::MAX, |us| us.saturating_mul(1000));
        let bytes = |kind| from(kind).map_or(usize::MAX, |n| n as usize);
        self.request_bytes_noted = bytes(LogKind::LargeRequest);
        self.reply_bytes_noted = bytes(LogKind::LargeReply);
        match (settings.slots, &self.slots) {
            (true, None) => self.slots = Some(vec![SlotTraffic::default(); SLOTS].into()),
            (false, _) => self.slots = None,
            (true, Some(_)) => {}
        }
        self.update();
    }

    pub(crate) fn update(&mut self) {
        self.in_whole_us = self.slots.is_some();
        self.all_noted = self.is_monitored() || self.in_whole_us || self.tracks_hot_keys();
        // The rest of the current batch must be noted too.
        self.in_batch &= !self.all_noted;
    }

    pub(crate) fn tracks_hot_keys(&self) -> bool {
        self.hot_keys.as_ref().is_some_and(|it| it.end.is_none())
    }

    /// Returns the name of the measurement clock.
    pub fn clock(&self) -> &'static str {
        self.ticks.name()
    }

    /// Returns the per-slot statistics, if they are enabled.
    pub fn slots(&self) -> Option<&[SlotTraffic]> {
        self.slots.as_deref()
    }

    /// Resets the per-slot statistics (`CONFIG RESETSTAT`).
    pub fn reset_slots(&mut self) {
        if let Some(slots) = &mut self.slots {
            slots.fill(SlotTraffic::default());
        }
    }

    /// Resets the statistics of slots that have changed owner.
    pub(crate) fn reset_moved_slots(&mut self, has_moved: impl Fn(u16) -> bool) {
        let slots = self.slots.as_deref_mut().unwrap_or_default();
        for (traffic, slot) in slots.iter_mut().zip(0..) {
            if has_moved(slot) {
                *traffic = SlotTraffic::default();
            }
        }
    }

    /// Charges a command to its slot. For `EXEC` or a script, this includes the nested commands.
    pub(crate) fn count_traffic(&mut self, entry: &Entry, argv: &[&[u8]], mut used: SlotTraffic) {
        let ends_transaction = entry.special == Special::Exec;
        let parts = match ends_transaction || entry.runs_scripts {
            true => std::mem::take(&mut self.parts),
            false => Parts::default(),
        };
        used.bytes_in += parts.bytes_in;
        used.bytes_in += if ends_transaction { MULTI_BYTES } else { 0 };
        self.charge(parts.keys.and(entry, argv), used);
    }

    /// Charges `used` to the slot of `keys`, if they are all in one slot.
    pub(crate) fn charge(&mut self, keys: KeySlots, used: SlotTraffic) {
        if let KeySlots::One(slot) = keys
            && let Some(slots) = &mut self.slots
            && let Some(traffic) = slots.get_mut(usize::from(slot))
        {
            traffic.ns += used.ns;
            traffic.bytes_in += used.bytes_in;
            traffic.bytes_out += used.bytes_out;
        }
    }

    /// Charges the total `bytes` delivered to a shard channel's subscribers to the channel's slot.
    pub(crate) fn count_message(&mut self, channel: &[u8], bytes: usize) {
        if let Some(slots) = &mut self.slots
            && let Some(traffic) = slots.get_mut(usize::from(key_slot(channel)))
        {
            traffic.bytes_out += bytes as u64;
        }
    }

    #[inline]
    fn look(&self) -> u64 {
        let now_ns = self.ticks.now();
        match self.in_whole_us {
            true => now_ns - now_ns % 1000,
            false => now_ns,
        }
    }

    /// Starts a measurement.
    #[inline]
    pub(crate) fn start(&mut self) {
        self.at_ns = self.look();
    }

    /// Starts measuring a batch of commands.
    #[inline]
    pub(crate) fn start_batch(&mut self) {
        self.in_batch = self.slow_ns >= GROUPED_FROM_NS && !self.all_noted;
        self.start();
    }

    /// Returns the start time of the current measurement.
    #[inline]
    pub(crate) fn at_ns(&self) -> u64 {
        self.at_ns
    }

    /// Returns the nanoseconds since `begin_ns` and starts the next measurement.
    #[inline]
    pub(crate) fn lap(&mut self, begin_ns: u64) -> u64 {
        self.at_ns = self.look();
        self.at_ns.saturating_sub(begin_ns)
    }

    /// Returns whether the current request or its reply is large enough for the command log.
    #[inline]
    fn is_large(&self, reply_bytes: usize) -> bool {
        self.request_bytes >= self.request_bytes_noted || reply_bytes >= self.reply_bytes_noted
    }

    /// Returns whether a client of this or another node is in `MONITOR` mode.
    #[inline]
    pub(crate) fn is_monitored(&self) -> bool {
        self.has_own_monitors() || self.monitor_lines.is_some()
    }
}

/// Returns the RESP-encoded size of a command.
pub(crate) fn bytes_on_wire(argv: &[&[u8]]) -> usize {
    let digits = |n: usize| n.checked_ilog10().unwrap_or(0) as usize + 1;
    let header = |n: usize| digits(n) + 3;
    header(argv.len())
        + argv
            .iter()
            .map(|a| header(a.len()) + a.len() + 2)
            .sum::<usize>()
}

/// Returns the indices of a command's sensitive arguments.
pub(crate) fn secret_arguments(entry: &Entry, argv: &[&[u8]]) -> Vec<usize> {
    entry.spec.secrets.map_or(Vec::new(), |find| find(argv))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::batch::Batch;
    use crate::persistence::command_stream::FileStream;
    use crate::persistence::rdb::aux_fields::StreamStart;
    use crate::replication::primary::Stage;
    use crate::replication::replica as upstream;
    use crate::tests::Test;
    use holdfast_resp::{Limits, Parse, RequestParser};
    use std::sync::atomic::{AtomicU64, Ordering};

    /// Returns an executor whose clock advances on each reading, and the clock's counter.
    fn with_counting_clock() -> (Test, &'static AtomicU64) {
        let looks: &'static AtomicU64 = Box::leak(Box::default());
        let mut t = Test::new(false);
        t.ex.core.observer.ticks = Ticks::Fake(looks);
        (t, looks)
    }

    fn wire(lines: &[&str]) -> Vec<u8> {
        let mut out = String::new();
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            out += &format!("*{}\r\n", words.len());
            words
                .iter()
                .for_each(|w| out += &format!("${}\r\n{w}\r\n", w.len()));
        }
        out.into_bytes()
    }

    fn figures(t: &Test, name: &str) -> (u64, u64) {
        let entry = t.ex.core.table.by_name(name.as_bytes()).unwrap();
        let s = t.ex.core.stats.of(entry.id).unwrap();
        assert_eq!(s.latency.as_ref().map_or(0, |l| l.total()), s.calls);
        (s.calls, s.ns)
    }

    #[test]
    fn small_commands_of_a_pipeline_are_measured_together() {
        let (mut t, looks) = with_counting_clock();
        let id = t.connect();
        let begin = looks.load(Ordering::Relaxed);
        t.ex.on_bytes(id, &wire(&["GET k"; 16]));
        assert_eq!((looks.load(Ordering::Relaxed) - begin) / 100, 3);
        // Fractions of a nanosecond are rounded down.
        assert_eq!(figures(&t, "get"), (16, 2 * 8 * 12));
        assert_eq!(
            (t.ex.core.stats.commands, t.ex.core.stats.command_ns),
            (16, 200)
        );

        // Other commands are timed individually, after the preceding group is closed.
        t.ex.on_bytes(
            id,
            &wire(&["GET k", "GET k", "CONFIG RESETSTAT", "GET k", "KEYS x"]),
        );
        assert_eq!(figures(&t, "get"), (1, 100));
        assert_eq!(figures(&t, "keys"), (1, 100));
        assert_eq!(figures(&t, "config|resetstat"), (1, 100));

        // Commands are also timed individually inside a transaction, or if the threshold is below
        // one millisecond.
        t.ex.on_bytes(id, &wire(&["MULTI", "SET a b", "SET a b", "EXEC"]));
        assert_eq!(figures(&t, "set"), (2, 200));
        assert_eq!(figures(&t, "exec"), (1, 300));
        t.send(
            id,
            "CONFIG SET slowlog-log-slower-than 0\nCONFIG RESETSTAT\n",
        );
        t.ex.on_bytes(id, &wire(&["GET k"; 3]));
        assert_eq!(figures(&t, "get"), (3, 300));
    }

    /// Builds the batch that an I/O thread would send for these commands.
    fn batch(t: &Test, lines: &[&str]) -> Batch {
        let (data, mut batch, mut at) = (wire(lines), Batch::default(), 0);
        let mut parser = RequestParser::new();
        while at < data.len() {
            let rest = &data[at..];
            let Ok(Parse::Command { consumed }) = parser.parse(rest, &Limits::default()) else {
                panic!("no command at {at}");
            };
            let argv: Vec<&[u8]> = parser.args(rest).collect();
            at += consumed;
            batch.push(&data, &argv, t.ex.core.table.find(&argv), at);
        }
        batch.bytes = data;
        batch
    }

    #[test]
    fn commands_from_io_threads_are_timed_the_same_way() {
        let (mut t, looks) = with_counting_clock();
        let id = t.connect();
        let send = |t: &mut Test, lines: &[&str]| {
            // Idle time, which must not be charged to any command.
            looks.fetch_add(5000, Ordering::Relaxed);
            let mut batch = batch(t, lines);
            t.ex.on_requests(id, &mut batch);
        };
        send(&mut t, &["GET k"; 16]);
        assert_eq!(figures(&t, "get"), (16, 2 * 8 * 12));
        send(&mut t, &["GET k"]);
        assert_eq!(figures(&t, "get"), (17, 2 * 8 * 12 + 100));
        send(&mut t, &["KEYS x"]);
        assert_eq!(figures(&t, "keys"), (1, 100));

        send(&mut t, &["CONFIG SET commandlog-request-larger-than 100"]);
        let long = format!("SET k {}", "v".repeat(100));
        send(&mut t, &["GET k", &long, "GET k"]);
        send(&mut t, &["GET k"]);
        let log = t.ex.core.observer.log.entries(LogKind::LargeRequest);
        let log: Vec<u64> = log.map(|e| e.value).collect();
        assert_eq!(log, [wire(&[&long]).len() as u64]);
    }

    #[test]
    fn blocked_command_is_counted_and_logged_on_completion() {
        let (mut t, _) = with_counting_clock();
        let (a, b) = (t.connect(), t.connect());
        t.send(a, "CONFIG SET slowlog-log-slower-than 0\n");
        t.ex.on_bytes(b, &wire(&["BLPOP l 0"]));
        assert_eq!(figures(&t, "blpop"), (0, 0));
        assert_eq!(t.ex.core.conns[b].activity.commands(), 0);
        t.send(a, "LPUSH l x\n");
        assert_eq!(figures(&t, "blpop"), (1, 200));
        assert_eq!(t.ex.core.conns[b].activity.commands(), 1);
        let log: Vec<&[u8]> =
            t.ex.core
                .observer
                .log
                .entries(LogKind::Slow)
                .map(|e| &*e.argv[0])
                .collect();
        assert_eq!(log[..2], [&b"BLPOP"[..], b"LPUSH"]);
    }

    #[test]
    fn monitors_see_every_command_once_and_no_password() {
        let (mut t, _) = with_counting_clock();
        let (a, m) = (t.connect(), t.connect());
        t.send(m, "MONITOR\n");
        t.send(
            a,
            "SET k v\nAUTH secret\nMULTI\nGET k\nEXEC\nCONFIG GET port\nnone\n",
        );
        t.send(a, "BLPOP l 0\n");
        let seen = t.read(m);
        let seen: Vec<&str> = seen
            .lines()
            .map(|l| l.split_once("] ").map_or(l, |(_, command)| command))
            .collect();
        let expect = [
            "+OK",
            "\"SET\" \"k\" \"v\"",
            "\"AUTH\" \"(redacted)\"",
            "\"MULTI\"",
            "\"GET\" \"k\"",
            "\"EXEC\"",
            "\"BLPOP\" \"l\" \"0\"",
        ];
        assert_eq!(seen, expect);
        t.send(m, "RESET\n");
        assert_eq!(t.read(m).lines().last(), Some("+RESET"));
        t.send(a, "LPUSH l 1\nGET k\n");
        assert_eq!(t.read(m), "");
    }

    /// A slot is charged once for a transaction or script, whose cost already includes its nested
    /// commands.
    #[test]
    fn slots_are_charged_once() {
        let (mut t, _) = with_counting_clock();
        t.ex.core.observer.slots = Some(vec![SlotTraffic::default(); SLOTS].into());
        t.ex.core.observer.update();
        let id = t.connect();
        let charge = |t: &mut Test, lines: &[&str]| -> Vec<(usize, SlotTraffic)> {
            t.ex.core.observer.reset_slots();
            t.ex.on_bytes(id, &wire(lines));
            let all = t.ex.core.observer.slots().into_iter().flatten().copied();
            let used = |(_, traffic): &(usize, SlotTraffic)| *traffic != SlotTraffic::default();
            all.enumerate().filter(used).collect()
        };
        let slot = usize::from(key_slot(b"k"));
        let traffic = |ns, lines: &[&str], bytes_out| SlotTraffic {
            ns,
            bytes_in: wire(lines).len() as u64,
            bytes_out,
        };

        let script = "for\ti=1,100000\tdo\tend\tredis.call('set','k',1)redis.call('get','k')";
        let eval = format!("EVAL {script} 0");
        let eval = [&eval[..]];
        let charged = charge(&mut t, &eval);
        let (_, ns) = figures(&t, "eval");
        assert!(ns > 0 && ns % 1000 == 0, "{ns}");
        assert_eq!(charged, [(slot, traffic(ns, &eval, 5))]);
        let both = "EVAL redis.call('set','k',1)redis.call('set','other',1) 0";
        assert_eq!(charge(&mut t, &[both]), []);

        let transaction = ["MULTI", "SET k v", "GET k", "EXEC"];
        let charged = charge(&mut t, &transaction);
        let (_, ns) = figures(&t, "exec");
        let reply = b"*2\r\n+OK\r\n$1\r\nv\r\n".len() as u64;
        assert_eq!(charged, [(slot, traffic(ns, &transaction, reply))]);

        // Bytes sent to subscribers and replicas are charged too.
        let listener = t.connect();
        t.ex.on_bytes(listener, &wire(&["SSUBSCRIBE k"]));
        let publish = ["SPUBLISH k hello"];
        let charged = charge(&mut t, &publish);
        let (_, ns) = figures(&t, "spublish");
        let sent = 4 + wire(&["smessage k hello"]).len() as u64;
        assert_eq!(charged, [(slot, traffic(ns, &publish, sent))]);

        let follower = t.connect();
        t.ex.replicas.handshake(follower).stage = Stage::Online;
        t.ex.core.fx.set_enabled(true);
        t.ex.core.fx.reset_stream();
        let set = ["SET k v"];
        let [(_, charged)] = charge(&mut t, &set)[..] else {
            panic!("one slot");
        };
        assert_eq!(charged.bytes_out, 5 + wire(&set).len() as u64);

        // An argument that arrives in parts has its own buffer, which replicas get by reference.
        let set = wire(&[&format!("SET k {}", "v".repeat(2 << 20))]);
        t.ex.core.observer.reset_slots();
        set.chunks(1 << 16).for_each(|it| t.ex.on_bytes(id, it));
        let charged = t.ex.core.observer.slots().expect("statistics")[slot];
        let len = set.len() as u64;
        assert_eq!((charged.bytes_in, charged.bytes_out), (len, 5 + len));
    }

    /// A replica charges slots for the replication stream, so that it reports the same request
    /// bytes as its primary.
    #[test]
    fn a_replica_charges_slots_for_its_primarys_stream() {
        let (mut t, _) = with_counting_clock();
        t.ex.core.observer.slots = Some(vec![SlotTraffic::default(); SLOTS].into());
        let charged = |t: &mut Test| -> Vec<(usize, SlotTraffic)> {
            let all = t.ex.core.observer.slots().into_iter().flatten().copied();
            let used = |(_, traffic): &(usize, SlotTraffic)| *traffic != SlotTraffic::default();
            let charged = all.enumerate().filter(used).collect();
            t.ex.core.observer.reset_slots();
            charged
        };
        let set = wire(&["SET k v"]);
        let transaction = wire(&["MULTI", "SET k v", "INCR {k}n", "EXEC"]);
        let several = wire(&["MULTI", "SET k v", "SET other v", "EXEC"]);

        // Commands loaded from a file are not charged.
        let mut file = FileStream::default();
        assert!(crate::replication::execute_file(&mut t.ex, &mut file, &set).is_ok());
        assert_eq!(charged(&mut t), []);

        crate::replication::replica_of(&mut t.ex, "primary".into(), 6379);
        t.ex.replicas.adopt_stream(
            &mut t.ex.core,
            StreamStart {
                id: "s".repeat(40),
                offset: 100,
            },
        );
        let link = t.ex.upstream.last_link();
        t.ex.upstream
            .note_link(&t.ex.core, link, upstream::Stage::Connected);
        for (stream, ns) in [(&set, 100), (&transaction, 200)] {
            // The stream may arrive in chunks.
            let (begin, end) = stream.split_at(stream.len() / 2);
            assert!(crate::replication::apply_stream(&mut t.ex, link, begin).is_some());
            assert!(crate::replication::apply_stream(&mut t.ex, link, end).is_some());
            let traffic = SlotTraffic {
                ns,
                bytes_in: stream.len() as u64,
                bytes_out: 0,
            };
            assert_eq!(charged(&mut t), [(usize::from(key_slot(b"k")), traffic)]);
        }
        assert!(crate::replication::apply_stream(&mut t.ex, link, &several).is_some());
        assert_eq!(charged(&mut t), []);
    }

    #[test]
    fn wire_size_of_a_command() {
        let wire = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$10\r\n0123456789\r\n";
        assert_eq!(bytes_on_wire(&[b"SET", b"k", b"0123456789"]), wire.len());
        assert_eq!(bytes_on_wire(&[b""]), b"*1\r\n$0\r\n\r\n".len());
    }
}
