//! The `LATENCY` and `MONITOR` commands.

use crate::connection::ConnId;
use crate::core::observer::commandlog::LogKind;
use crate::core::observer::histogram::Histogram;
use crate::core::observer::latency::Series;
use crate::executor::Executor;
use crate::rows::*;
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{Proto, write};
use std::fmt::Write;

/// Width of a latency graph, in columns.
const COLUMNS: usize = 80;
/// Height of a latency graph, in rows. Each row has one level per character in `STEPS`.
const ROWS: usize = 4;
const STEPS: [char; 3] = ['_', 'o', '#'];
/// The first histogram bucket ends at 2^10 ns, about one microsecond.
const FIRST_POWER: u32 = 10;

fn monitor(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    if ex.core.is_executing_transaction() {
        return ex
            .core
            .reply_error(id, "ERR MONITOR isn't allowed for DENY BLOCKING client");
    }
    if (ex.forwarding.proxy()).is_some_and(|it| it.has_old_nodes()) {
        let text = "ERR 'monitor' is not available through a proxy until all nodes are upgraded";
        return ex.core.reply_error(id, text);
    }
    if !ex.core.conns[id].role.is_monitor() {
        ex.core.start_monitoring(id);
        ex.forwarding.confirm_after_sync(id);
        write::ok(ex.core.out(id));
    }
}

fn latency_history(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let out = &mut ex.core.conns[id].out.buf;
    let Some((_, series)) = ex.core.observer.latency.event(argv[2]) else {
        return write::array(out, 0);
    };
    write::array(out, series.samples.len());
    for sample in &series.samples {
        write::array(out, 2);
        write::int(out, sample.at_s as i64);
        write::int(out, sample.ms as i64);
    }
}

fn latency_latest(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let out = &mut ex.core.conns[id].out.buf;
    let events = ex.core.observer.latency.events();
    write::array(out, events.len());
    for (name, series) in events {
        let (at_s, ms) = series.samples.back().map_or((0, 0), |s| (s.at_s, s.ms));
        write::array(out, 6);
        write::bulk(out, name.as_bytes());
        for n in [at_s, ms, series.max_ms, series.sum_ms, series.count] {
            write::int(out, n as i64);
        }
    }
}

fn latency_graph(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let now_s = ex.core.now.unix_us / 1_000_000;
    let Some((name, series)) = ex.core.observer.latency.event(argv[2]) else {
        let name = excerpt(argv[2]).into_owned();
        return ex
            .core
            .reply_error(id, &format!("ERR No samples available for event '{name}'"));
    };
    let text = graph(name, series, now_s);
    reply_text(ex, id, text.as_bytes());
}

/// Draws the samples of an event as an ASCII bar chart, with the age of each sample below its bar.
fn graph(name: &str, series: &Series, now_s: u64) -> String {
    let values = || series.samples.iter().map(|s| s.ms);
    let (low, high) = (values().min().unwrap_or(0), values().max().unwrap_or(0));
    let mut out = format!(
        "{name} - high {high} ms, low {low} ms (all time high {} ms)\n{}\n",
        series.max_ms,
        "-".repeat(COLUMNS)
    );
    let columns: Vec<(usize, String)> = series
        .samples
        .iter()
        .map(|s| {
            let steps = (ROWS * STEPS.len()) as u64;
            let step = (s.ms - low) * steps / (high - low).max(1);
            (
                step.min(steps - 1) as usize,
                age(now_s.saturating_sub(s.at_s)),
            )
        })
        .collect();
    for (n, part) in columns.chunks(COLUMNS).enumerate() {
        if n > 0 {
            out.push('\n');
        }
        for row in (0..ROWS).rev() {
            let below = row * STEPS.len();
            out.extend(part.iter().map(|(step, _)| match step.checked_sub(below) {
                None => ' ',
                Some(above) => STEPS.get(above).copied().unwrap_or('|'),
            }));
            out.push('\n');
        }
        out.push_str(&" ".repeat(part.len()));
        out.push('\n');
        let longest = part.iter().map(|(_, label)| label.len()).max().unwrap_or(0);
        for i in 0..longest {
            out.extend(part.iter().map(|(_, l)| l.chars().nth(i).unwrap_or(' ')));
            out.push('\n');
        }
    }
    out
}

fn age(s: u64) -> String {
    match s {
        0..60 => format!("{s}s"),
        60..3600 => format!("{}m", s / 60),
        3600..86400 => format!("{}h", s / 3600),
        _ => format!("{}d", s / 86400),
    }
}

fn latency_reset(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let n = ex.core.observer.latency.reset(&argv[2..]);
    write::int(ex.core.out(id), n as i64);
}

fn latency_histogram(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let table = ex.core.table;
    let mut ids: Vec<u16> = Vec::new();
    if argv.len() == 2 {
        ids.extend(table.entries().iter().map(|e| e.id));
    }
    for name in &argv[2..] {
        if let Some(e) = table.by_name(name) {
            ids.push(e.id);
            ids.extend(&e.subs);
        }
    }
    let found: Vec<(&str, &Histogram)> = ids
        .into_iter()
        .filter_map(|id| {
            let latency = ex.core.stats.of(id)?.latency.as_deref()?;
            Some((table.entry(id).full_name.as_str(), latency))
        })
        .collect();
    let c = &mut ex.core.conns[id];
    let (out, proto) = (&mut c.out.buf, c.proto);
    write::map(out, proto, found.len());
    for (name, latency) in found {
        write::bulk(out, name.as_bytes());
        write_histogram(out, proto, latency);
    }
}

/// Writes a cumulative histogram with power-of-two bounds in microseconds. Buckets that add no
/// calls are omitted.
fn write_histogram(out: &mut Vec<u8>, proto: Proto, latency: &Histogram) {
    let mut before = 0;
    let rows: Vec<(u64, u64)> = latency
        .by_powers(FIRST_POWER)
        .filter(|(_, upto)| std::mem::replace(&mut before, *upto) < *upto)
        .collect();
    write::map(out, proto, 2);
    write::bulk(out, b"calls");
    write::int(out, latency.total() as i64);
    write::bulk(out, b"histogram_usec");
    write::map(out, proto, rows.len());
    for (ns, upto) in rows {
        write::int(out, (ns / 1000) as i64);
        write::int(out, upto as i64);
    }
}

fn latency_doctor(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let text = report(ex);
    reply_text(ex, id, text.as_bytes());
}

/// Builds the `LATENCY DOCTOR` report: an analysis of the samples, followed by advice.
fn report(ex: &Executor) -> String {
    let threshold_ms = ex.core.settings.observed.latency_ms;
    let events = ex.core.observer.latency.events();
    if events.len() == 0 {
        return match threshold_ms {
            0 => "Latency monitoring is off. \"CONFIG SET latency-monitor-threshold <milliseconds>\" turns it on.\n",
            _ => "No event has exceeded the threshold since startup or the last LATENCY RESET.\n",
        }
        .into();
    }
    let now_s = ex.core.now.unix_us / 1_000_000;
    let mut out = String::from("Events that exceeded the threshold:\n\n");
    let mut advice: Vec<String> = Vec::new();
    for (n, (name, series)) in events.enumerate() {
        let a = series.analysis(now_s);
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            out,
            "{}. {name}: {} latency spikes (average {}ms, mean deviation {}ms, period {:.2} sec). Worst all time event {}ms.",
            n + 1,
            a.samples,
            a.mean_ms,
            a.deviation_ms,
            a.period_s as f64 / a.samples.max(1) as f64,
            series.max_ms
        );
        advise(ex, name, threshold_ms, &mut advice);
    }
    out.push_str("\nWhat may help:\n\n");
    advice.dedup();
    for line in advice {
        let _ = writeln!(out, "- {line}");
    }
    out
}

fn advise(ex: &Executor, event: &str, threshold_ms: u64, advice: &mut Vec<String>) {
    match event {
        "command" => {
            let slow_us = ex.core.settings.observed.logs[LogKind::Slow as usize].from;
            if slow_us.is_none_or(|us| us / 1000 > threshold_ms) {
                advice.push(format!(
                    "The slow log is not configured to record these commands. Use CONFIG SET \
                     slowlog-log-slower-than {}.",
                    threshold_ms * 1000
                ));
            }
            advice.push(
                "Use SLOWLOG GET to find the slow commands. Commands that process a whole \
                 keyspace or a large value have incremental alternatives (SCAN, HSCAN, SSCAN, \
                 ZSCAN, UNLINK)."
                    .into(),
            );
        }
        "fast-command" => advice.push(
            "Constant-time commands were slow: the process was starved \
             of CPU time. Compare used_cpu_user and used_cpu_sys with the elapsed time, and check \
             for other processes on this machine; `valkey-cli --intrinsic-latency 100` measures \
             the machine's own latency."
                .into(),
        ),
        "expire-cycle" => advice.push(
            "Expired keys are deleted incrementally, and large values \
             are freed in the background. A slow cycle indicates CPU starvation: check for other \
             processes on this machine."
                .into(),
        ),
        "eviction-cycle" => advice.push(
            "Keys are evicted before commands are executed. Lower \
             maxmemory-eviction-tenacity to shorten eviction cycles, and avoid sudden changes of \
             maxmemory, which cause many evictions."
                .into(),
        ),
        "active-defrag-cycle" => advice
            .push("Lower active-defrag-cycle-max to run defragmentation cycles less often.".into()),
        _ => advice.push(format!("{event}: check the server log around that time.")),
    }
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("monitor", 1, monitor)
        .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
        .flags("admin noscript loading stale")
        .docs("1.0.0", "")
        .summary("Streams all commands as they are executed."),
    Row::command("latency", -2, CONTAINER)
        .policy(Runs::Local, AtProxy::Forward, Repeat::Safe)
        .docs("2.8.13", "")
        .summary("Provides latency diagnostics.")
        .subcommands(LATENCY_SUBCOMMANDS),
]);

const LATENCY_SUBCOMMANDS: &[ServerCommand] = &Group::Server.commands([
    Row::command("doctor", 2, latency_doctor)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Safe)
        .flags("admin noscript loading stale")
        .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
        .docs("2.8.13", "O(1)")
        .summary("Returns a human-readable latency report."),
    Row::command("graph", 3, latency_graph)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Safe)
        .flags("admin noscript loading stale")
        .args("event")
        .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
        .docs("2.8.13", "O(1)")
        .summary("Returns a latency graph for an event."),
    Row::help("2.8.13", help).policy(Runs::Local, AtProxy::Forward, Repeat::Safe),
    Row::command("histogram", -2, latency_histogram)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Safe)
        .flags("admin noscript loading stale")
        .args("[command...]")
        .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
        .docs("7.0.0", "O(N)")
        .summary("Returns latency histograms of commands."),
    Row::command("history", 3, latency_history)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Safe)
        .flags("admin noscript loading stale")
        .args("event")
        .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
        .docs("2.8.13", "O(1)")
        .summary("Lists the latency samples of an event."),
    Row::command("latest", 2, latency_latest)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Safe)
        .flags("admin noscript loading stale")
        .tips("nondeterministic_output request_policy:all_nodes response_policy:special")
        .docs("2.8.13", "O(1)")
        .summary("Lists the latest latency sample of each event."),
    Row::command("reset", -2, latency_reset)
        .policy(Runs::Local, AtProxy::SingleShard, Repeat::Never)
        .flags("admin noscript loading stale")
        .args("[event...]")
        .tips("request_policy:all_nodes response_policy:agg_sum")
        .docs("2.8.13", "O(1)")
        .summary("Clears the recorded latency samples."),
]);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::observer::latency::LatencyMonitor;

    #[test]
    fn a_graph_has_a_column_for_each_sample() {
        let mut m = LatencyMonitor::default();
        for (at_s, ms) in [(1000, 10), (1030, 21), (1060, 15)] {
            m.add("command", at_s, ms);
        }
        let (name, series) = m.event(b"command").unwrap();
        let lines: Vec<String> = graph(name, series, 1065)
            .lines()
            .map(String::from)
            .collect();
        assert_eq!(
            lines[0],
            "command - high 21 ms, low 10 ms (all time high 21 ms)"
        );
        assert_eq!(
            lines[2..],
            [" # ", " | ", " |#", "_||", "   ", "135", "m5s", " s "]
        );
    }
}
