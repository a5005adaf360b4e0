//! Renders the collected metrics in the Prometheus text format, version 0.0.4.

use super::collect::{CommandNote, Durations, Notes, SlotNote};
use std::collections::BTreeMap;
use std::fmt::Write;

/// `INFO` fields exported as counters, in addition to those that start with `total_`. Other fields
/// are gauges.
const COUNTERS: &[&str] = &[
    "acl_access_denied_auth",
    "acl_access_denied_channel",
    "acl_access_denied_cmd",
    "acl_access_denied_db",
    "acl_access_denied_key",
    "acl_access_denied_tls_cert",
    "active_defrag_hits",
    "active_defrag_key_hits",
    "active_defrag_key_misses",
    "active_defrag_misses",
    "aof_delayed_fsync",
    "aof_rewrites",
    "client_output_buffer_limit_disconnections",
    "client_query_buffer_limit_disconnections",
    "dump_payload_sanitizations",
    "durability_compared_keys",
    "durability_comparison_passes",
    "durability_confirmed_reads",
    "durability_stale_reads",
    "durability_damaged_files",
    "durability_failed_replies",
    "durability_keyspace_reloads",
    "durability_keyspace_repairs",
    "durability_recovered_replies",
    "durability_recoveries",
    "durability_recoveries_uncertain",
    "durability_log_appended",
    "durability_log_applied",
    "durability_log_committed",
    "durability_log_flushed",
    "durability_position",
    "durability_durable",
    "durability_scrub_passes",
    "durability_scrubbed_bytes",
    "eventloop_cycles",
    "eventloop_duration_cmd_sum",
    "eventloop_duration_sum",
    "dropped_log_lines",
    "dropped_pipelines",
    "evicted_clients",
    "evicted_keys",
    "evicted_scripts",
    "expire_cycle_cpu_milliseconds",
    "expired_fields",
    "expired_keys",
    "expired_keys_active",
    "expired_subkeys",
    "expired_subkeys_active",
    "expired_time_cap_reached_count",
    "ext_storage_cleaned_bytes",
    "ext_storage_read_bytes",
    "ext_storage_read_errors",
    "ext_storage_reads",
    "ext_storage_repaired_values",
    "ext_storage_spilled_values",
    "ext_storage_sync_reads",
    "ext_storage_write_errors",
    "ext_storage_written_bytes",
    "io_threaded_accept_processed",
    "io_threaded_freed_objects",
    "io_threaded_poll_processed",
    "io_threaded_reads_processed",
    "io_threaded_total_prefetch_batches",
    "io_threaded_total_prefetch_entries",
    "io_threaded_writes_processed",
    "keyspace_hits",
    "keyspace_misses",
    "lazyfreed_objects",
    "master_repl_offset",
    "rdb_saves",
    "rejected_connections",
    "reply_buffer_expands",
    "reply_buffer_shrinks",
    "sync_full",
    "sync_partial_err",
    "sync_partial_ok",
    "unexpected_error_replies",
    "used_active_time_main_thread",
    "used_cpu_sys",
    "used_cpu_sys_children",
    "used_cpu_sys_main_thread",
    "used_cpu_user",
    "used_cpu_user_children",
    "used_cpu_user_main_thread",
];

/// `INFO` fields that are gauges even though their names start with `total_`.
const TOTAL_GAUGES: &[&str] = &[
    "total_blocking_keys",
    "total_blocking_keys_on_nokey",
    "total_system_memory",
    "total_watched_keys",
];

/// Returns whether an `INFO` field is a counter, reset only by a restart or `CONFIG RESETSTAT`.
fn is_counter(name: &str) -> bool {
    let total = name.starts_with("total_") && !TOTAL_GAUGES.contains(&name);
    total || COUNTERS.contains(&name) || name.starts_with("used_active_time_io_thread_")
}

/// Textual `INFO` fields exported as boolean gauges, as `(field, value, metric)`. The metric is 1
/// if the field has that value, and 0 otherwise.
const BOOLEAN_FIELDS: &[(&str, &str, &str)] = &[
    ("durability_office", "leader", "durability_leading"),
    ("durability_leader", "-", "durability_without_leader"),
    ("durability_lease", "valid", "durability_lease_valid"),
    ("durability_log_state", "ok", "durability_log_ok"),
    ("rdb_last_bgsave_status", "ok", "rdb_last_bgsave_status_ok"),
    ("standby_problem", "none", "standby_link_ok"),
];

struct Text(String);

impl Text {
    fn kind(&mut self, name: &str, kind: &str) {
        self.line(format_args!("# TYPE holdfast_{name} {kind}"));
    }

    fn line(&mut self, line: std::fmt::Arguments<'_>) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.0, "{line}");
    }

    fn one(&mut self, name: &str, kind: &str, value: impl std::fmt::Display) {
        self.kind(name, kind);
        self.line(format_args!("holdfast_{name} {value}"));
    }

    /// Writes a metric with one labelled sample per item in `of`.
    fn each<T>(
        &mut self,
        (name, kind): (&str, &str),
        label: &str,
        of: &[T],
        value: impl Fn(&T) -> (String, f64),
    ) {
        if of.is_empty() {
            return;
        }
        self.kind(name, kind);
        for item in of {
            let (which, value) = value(item);
            let which = escaped(&which);
            self.line(format_args!(
                "holdfast_{name}{{{label}=\"{which}\"}} {value}"
            ));
        }
    }
}

fn escaped(label: &str) -> String {
    label
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

/// Renders only the numeric fields of an `INFO` text.
pub(super) fn render_info(text: &str) -> String {
    let mut out = Text(String::new());
    info(&mut out, text);
    out.0
}

pub(super) fn render(notes: &Notes) -> String {
    let mut out = Text(String::with_capacity(64 * 1024));
    out.kind("info", "gauge");
    out.line(format_args!(
        "holdfast_info{{version=\"{}\",valkey_version=\"{}\",role=\"{}\",shard=\"{}\"}} 1",
        holdfast_executor::VERSION,
        holdfast_executor::COMPATIBLE_VALKEY_VERSION,
        notes.role,
        field(&notes.info, "durability_shard").unwrap_or_default()
    ));
    out.one("uptime_in_seconds", "counter", notes.uptime_s);
    if let Some((is_whole, slots)) = notes.cluster {
        out.one("cluster_whole", "gauge", u8::from(is_whole));
        out.one("cluster_slots_assigned", "gauge", slots);
    }
    if let Some(disk) = &notes.disk {
        out.one("disk_size_bytes", "gauge", disk.size_bytes);
        out.one("disk_available_bytes", "gauge", disk.available_bytes);
    }
    for (name, label) in [
        ("durability_health", "condition"),
        ("ext_storage_state", "state"),
        ("standby_role", "role"),
    ] {
        let value = field(&notes.info, name);
        out.each((name, "gauge"), label, value.as_slice(), |it| {
            (it.to_string(), 1.0)
        });
    }
    info(&mut out, &notes.info);
    members(&mut out, &notes.info);
    out.each(("errors_total", "counter"), "error", &notes.errors, |e| {
        (e.0.clone(), e.1 as f64)
    });
    let dbs = &notes.databases;
    out.each(("db_keys", "gauge"), "db", dbs, |d| {
        (d.0.to_string(), d.1 as f64)
    });
    out.each(("db_expires", "gauge"), "db", dbs, |d| {
        (d.0.to_string(), d.2 as f64)
    });
    let m = &notes.migrations;
    for (name, value) in [
        ("migration_exports", m.exports as u64),
        ("migration_imports", m.imports as u64),
        ("migration_paused_slots", m.paused_slots as u64),
        ("migration_leaving_slots", m.leaving_slots as u64),
        ("migration_bytes_underway", m.bytes_underway),
        ("migration_bytes_executed", m.bytes_executed),
    ] {
        out.one(name, "gauge", value);
    }
    if let Some(commits) = &notes.commits {
        let name = "durability_commit_duration_seconds";
        out.kind(name, "histogram");
        histogram(&mut out, name, "", commits);
    }
    commands(&mut out, &notes.commands);
    slots(&mut out, &notes.slots);
    out.0
}

fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = info.lines().filter_map(|line| line.split_once(':'));
    Some(fields.find(|(field, _)| *field == name)?.1)
}

/// Writes each member's replication lag and time since last contact. Only the shard's leader has
/// this information.
fn members(out: &mut Text, info: &str) {
    if field(info, "durability_office") != Some("leader") {
        return;
    }
    let appended = field(info, "durability_log_appended").and_then(|n| n.parse::<f64>().ok());
    let mut figures = Vec::new();
    for line in info.lines() {
        let member = line.strip_prefix("durability_member");
        let Some((number, words)) = member.and_then(|rest| rest.split_once(':')) else {
            continue;
        };
        if number.parse::<u32>().is_err() {
            continue;
        }
        let words: BTreeMap<&str, &str> =
            words.split(',').filter_map(|w| w.split_once('=')).collect();
        let figure = |name: &str| words.get(name)?.parse::<f64>().ok();
        let id = words.get("id").copied().unwrap_or_default().to_owned();
        if let (Some(appended), Some(silent)) = (appended, figure("silent_ms")) {
            let behind = appended - figure("matched").unwrap_or_default();
            figures.push((id, behind.max(0.0), silent / 1000.0));
        }
    }
    type Figure = fn(&(String, f64, f64)) -> f64;
    let all: [(&str, Figure); 2] = [
        ("durability_member_behind_entries", |m| m.1),
        ("durability_member_silent_seconds", |m| m.2),
    ];
    for (name, value) in all {
        out.each((name, "gauge"), "member", &figures, |m| {
            (m.0.clone(), value(m))
        });
    }
}

/// Exports the numeric `INFO` fields under their own names.
fn info(out: &mut Text, text: &str) {
    for line in text.lines() {
        let Some((name, value)) = line.split_once(':') else {
            continue;
        };
        // Skip the expiry of a missing certificate. `INFO` reports 0, which would look like an
        // expired one.
        let certificate = name.strip_suffix("_expires_in_seconds");
        if certificate.is_some_and(|it| field(text, &format!("{it}_serial")) == Some("none")) {
            continue;
        }
        if let Some((_, word, metric)) = BOOLEAN_FIELDS.iter().find(|(n, ..)| *n == name) {
            out.one(metric, "gauge", u8::from(value == *word));
        } else if value.parse::<f64>().is_ok_and(f64::is_finite) {
            let kind = if is_counter(name) { "counter" } else { "gauge" };
            out.one(name, kind, value);
        }
    }
}

fn commands(out: &mut Text, all: &[CommandNote]) {
    type Figure = fn(&CommandNote) -> f64;
    let figures: [(&str, Figure); 4] = [
        ("command_calls_total", |c| c.calls as f64),
        ("command_rejected_total", |c| c.rejected as f64),
        ("command_failed_total", |c| c.failed as f64),
        ("command_seconds_total", |c| c.ns as f64 / 1e9),
    ];
    for (name, figure) in figures {
        out.each((name, "counter"), "command", all, |c| {
            (c.name.to_string(), figure(c))
        });
    }
    if all.iter().all(|c| c.latency.is_none()) {
        return;
    }
    out.kind("command_duration_seconds", "histogram");
    for c in all {
        let Some(latency) = &c.latency else {
            continue;
        };
        let label = format!("command=\"{}\"", escaped(c.name));
        histogram(out, "command_duration_seconds", &label, latency);
    }
}

/// Writes one histogram series: the cumulative buckets, the sum and the count.
fn histogram(out: &mut Text, name: &str, label: &str, measured: &Durations) {
    let total = measured.count;
    let comma = if label.is_empty() { "" } else { "," };
    let bounds = measured
        .upto
        .iter()
        .map(|(ns, upto)| ((*ns as f64 / 1e9).to_string(), *upto));
    for (le, upto) in bounds.chain([("+Inf".into(), total)]) {
        out.line(format_args!(
            "holdfast_{name}_bucket{{{label}{comma}le=\"{le}\"}} {upto}"
        ));
    }
    let label = match label {
        "" => String::new(),
        label => format!("{{{label}}}"),
    };
    let seconds = measured.sum_ns as f64 / 1e9;
    out.line(format_args!("holdfast_{name}_sum{label} {seconds}"));
    out.line(format_args!("holdfast_{name}_count{label} {total}"));
}

fn slots(out: &mut Text, all: &[SlotNote]) {
    type Figure = fn(&SlotNote) -> f64;
    let figures: [(&str, &str, Figure); 4] = [
        ("slot_keys", "gauge", |s| s.keys as f64),
        ("slot_cpu_seconds_total", "counter", |s| {
            s.traffic.ns as f64 / 1e9
        }),
        ("slot_received_bytes_total", "counter", |s| {
            s.traffic.bytes_in as f64
        }),
        ("slot_sent_bytes_total", "counter", |s| {
            s.traffic.bytes_out as f64
        }),
    ];
    for (name, kind, figure) in figures {
        out.each((name, kind), "slot", all, |s| {
            (s.slot.to_string(), figure(s))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(info: &str) -> String {
        render(&Notes {
            info: info.into(),
            ..Notes::default()
        })
    }

    /// Checks that only the leader exports the members' lag. Otherwise a lag alert would fire on
    /// every healthy replica.
    #[test]
    fn only_the_leader_exports_member_lag() {
        let of = |leadership| {
            rendered(&format!(
                "durability_office:{leadership}\r\ndurability_log_appended:20000\r\n\
                 durability_member0:id=ab,role=data,matched=-,silent_ms=0\r\n"
            ))
        };
        let behind = "holdfast_durability_member_behind_entries{member=\"ab\"} 20000\n";
        let leader = of("leader");
        assert!(leader.contains(behind), "{leader}");
        let follower = of("follower");
        assert!(!follower.contains("durability_member"), "{follower}");
    }

    #[test]
    fn cluster_metrics_report_unassigned_slots() {
        let text = render(&Notes {
            cluster: Some((false, 16_000)),
            ..Notes::default()
        });
        for figure in ["whole 0", "slots_assigned 16000"] {
            assert!(
                text.contains(&format!("\nholdfast_cluster_{figure}\n")),
                "{text}"
            );
        }
        assert!(!rendered("").contains("cluster"), "it is in none");
    }

    #[test]
    fn missing_leader_is_exported() {
        for (leader, figure) in [("-", 1), ("ab", 0)] {
            let text = rendered(&format!("durability_leader:{leader}\r\n"));
            let line = format!("holdfast_durability_without_leader {figure}\n");
            assert!(text.contains(&line), "{text}");
        }
    }
}
