//! The statistics sections of `INFO`: counters, CPU time, and per-command and per-error statistics.

use super::info::lines;
use crate::core::fields::{Decimal, append};
use crate::core::observer::histogram::Histogram;
use crate::executor::Executor;
use crate::pubsub::Kind;
use std::fmt::Write;

pub(crate) fn stats(ex: &Executor, out: &mut String) {
    let s = &ex.core.stats;
    let e = ex.core.engine.stats();
    let rates = s.rates();
    let threads = super::info::io_threads(ex);
    let defragging_ms = ex.defrag.running_ms(&ex.core);
    let is_limited = ex.core.settings.memory_bytes_max > 0;
    let full_since_us = s.full_since_us.filter(|_| is_limited);
    let full_us = full_since_us.map_or(0, |since_us| ex.core.now.mono_us.saturating_sub(since_us));
    lines!(
        out,
        "total_connections_received" = s.connections,
        "total_commands_processed" = s.commands,
        "instantaneous_ops_per_sec" = rates.commands,
        "total_net_input_bytes" = s.bytes_in + s.replication_in(),
        "total_net_output_bytes" = s.bytes_out + s.slots_out,
        "total_net_repl_input_bytes" = s.replication_in(),
        "total_net_repl_output_bytes" = s.streamed_out,
        "total_net_cluster_slot_import_bytes" = s.slots_in,
        "total_net_cluster_slot_export_bytes" = s.slots_out,
        "instantaneous_input_kbps" = Decimal(rates.bytes_in as f64 / 1024.0, 2, ""),
        "instantaneous_output_kbps" = Decimal(rates.bytes_out as f64 / 1024.0, 2, ""),
        "instantaneous_input_repl_kbps" = Decimal(rates.streamed_in as f64 / 1024.0, 2, ""),
        "instantaneous_output_repl_kbps" = Decimal(rates.streamed_out as f64 / 1024.0, 2, ""),
        "rejected_connections" = s.rejected_connections,
        "dropped_log_lines" = ex.core.host.dropped_log_lines(),
        "dropped_pipelines" = s.dropped_pipelines,
        "sync_full" = ex.replicas.syncs.full,
        "sync_partial_ok" = ex.replicas.syncs.partial,
        "sync_partial_err" = ex.replicas.syncs.refused,
        "expired_keys" = e.expired_keys,
        "expired_fields" = e.expired_fields,
        "expired_keys_active" = ex.core.stats.actively_expired.0,
        "expired_subkeys" = e.expired_fields,
        "expired_subkeys_active" = ex.core.stats.actively_expired.1,
        "expired_stale_perc" = "0.00",
        "expired_keys_with_volatile_items_stale_perc" = "0.00",
        "expired_time_cap_reached_count" = 0,
        "expire_cycle_cpu_milliseconds" = s.expire_ns / 1_000_000,
        "evicted_keys" = e.evicted_keys,
        "evicted_clients" = s.evicted_clients,
        "evicted_scripts" = s.evicted_scripts,
        "total_eviction_exceeded_time" = (s.full_us + full_us) / 1000,
        "current_eviction_exceeded_time" = full_us / 1000,
        "keyspace_hits" = e.keyspace_hits,
        "keyspace_misses" = e.keyspace_misses,
        "pubsub_channels" = ex.pubsub.of(Kind::Channel).len(),
        "pubsub_patterns" = ex.pubsub.of(Kind::Pattern).len(),
        "pubsubshard_channels" = ex.pubsub.of(Kind::Shard).len(),
        "latest_fork_usec" = 0,
        "total_forks" = ex.persist.figures().snapshots,
        "migrate_cached_sockets" = ex.migrate.sockets(),
        "slave_expires_tracked_keys" = ex.upstream.own_keys(),
        "active_defrag_hits" = e.defrag_moved,
        "active_defrag_misses" = e.defrag_left,
        "active_defrag_key_hits" = e.defrag_moved,
        "active_defrag_key_misses" = e.defrag_left,
        "total_active_defrag_time" = ex.defrag.total_ms() + defragging_ms,
        "current_active_defrag_time" = defragging_ms,
        "tracking_total_keys" = ex.caching.figures()[1],
        "tracking_total_items" = ex.caching.figures()[2],
        "tracking_total_prefixes" = ex.caching.figures()[3],
        "unexpected_error_replies" = s.unexpected_errors,
        "total_error_replies" = s.error_replies,
        "dump_payload_sanitizations" = 0,
        "total_reads_processed" = s.reads,
        "total_writes_processed" = s.writes,
        "io_threaded_reads_processed" = threads.iter().map(|t| t.reads).sum::<u64>(),
        "io_threaded_writes_processed" = threads.iter().map(|t| t.writes).sum::<u64>(),
        "io_threaded_freed_objects" = 0,
        "io_threaded_accept_processed" = 0,
        "io_threaded_poll_processed" = 0,
        "io_threaded_total_prefetch_batches" = s.prefetch_batches,
        "io_threaded_total_prefetch_entries" = s.prefetch_entries,
        "client_query_buffer_limit_disconnections" = s.query_limit_disconnections,
        "client_output_buffer_limit_disconnections" = s.output_limit_disconnections,
        "reply_buffer_shrinks" = 0,
        "reply_buffer_expands" = 0,
        "eventloop_cycles" = s.turns,
        "eventloop_duration_sum" = s.turn_ns / 1000,
        "eventloop_duration_cmd_sum" = s.command_ns / 1000,
        "instantaneous_eventloop_cycles_per_sec" = rates.turns,
        "instantaneous_eventloop_duration_usec" = rates.turn_us,
        "acl_access_denied_auth" = s.denied.password,
        "acl_access_denied_cmd" = s.denied.command,
        "acl_access_denied_key" = s.denied.key,
        "acl_access_denied_channel" = s.denied.channel,
        "acl_access_denied_tls_cert" = s.denied.certificate,
        "acl_access_denied_db" = s.denied.database,
        "longest_background_step_usec" = s.longest_step_us,
        "longest_background_step_cpu_usec" = s.longest_step_cpu_us,
    );
}

pub(crate) fn ext_storage(ex: &Executor, out: &mut String) {
    let stats = ex.tier_stats();
    lines!(
        out,
        "ext_storage_enabled" = u8::from(stats.enabled),
        "ext_storage_state" = stats.state.name(),
        "ext_storage_cold_keys" = stats.cold_keys,
        "ext_storage_cached_keys" = stats.cached_keys,
        "ext_storage_cold_bytes" = stats.cold_bytes,
        "ext_storage_live_bytes" = stats.live_bytes,
        "ext_storage_disk_bytes" = stats.disk_bytes,
        "ext_storage_capacity_bytes" = stats.capacity_bytes,
        "ext_storage_segments" = stats.segments,
        "ext_storage_resident_small_bytes" = stats.resident_small_bytes,
        "ext_storage_resident_large_bytes" = stats.resident_large_bytes,
        "ext_storage_resident_field_ttl_bytes" = stats.resident_field_ttl_bytes,
        "ext_storage_resident_indexed_bytes" = stats.resident_indexed_bytes,
        "ext_storage_resident_type_bytes" = stats.resident_type_bytes,
        "ext_storage_waiting_clients" = stats.waiting_clients,
        "ext_storage_damaged_values" = stats.damaged_values,
        "ext_storage_reads" = stats.reads,
        "ext_storage_read_bytes" = stats.read_bytes,
        "ext_storage_sync_reads" = stats.sync_reads,
        "ext_storage_spilled_values" = stats.spilled_values,
        "ext_storage_written_bytes" = stats.written_bytes,
        "ext_storage_cleaned_bytes" = stats.cleaned_bytes,
        "ext_storage_read_errors" = stats.read_errors,
        "ext_storage_write_errors" = stats.write_errors,
        "ext_storage_repaired_values" = stats.repaired_values,
    );
}

pub(crate) fn cpu(ex: &Executor, out: &mut String) {
    let (system, user) = ex.core.host.cpu_seconds();
    let (own_system, own_user) = ex.core.host.thread_cpu_seconds();
    lines!(
        out,
        "used_cpu_sys" = Decimal(system, 6, ""),
        "used_cpu_user" = Decimal(user, 6, ""),
        "used_cpu_sys_children" = "0.000000",
        "used_cpu_user_children" = "0.000000",
        "used_cpu_sys_main_thread" = Decimal(own_system, 6, ""),
        "used_cpu_user_main_thread" = Decimal(own_user, 6, ""),
        "used_active_time_main_thread" = Decimal(ex.core.stats.turn_ns as f64 / 1e9, 6, ""),
    );
    let threads = super::info::io_threads(ex);
    for (i, t) in threads.iter().enumerate().filter(|(_, t)| t.used) {
        let (s, us) = (t.cpu_us / 1_000_000, t.cpu_us % 1_000_000);
        let i = i + 1;
        let _ = write!(out, "used_active_time_io_thread_{i}:{s}.{us:06}\r\n");
    }
}

/// Replaces the characters that are delimiters in the `INFO` format.
fn safe(name: &str) -> String {
    name.replace(['#', ':', '\n', '\r'], "_")
}

pub(crate) fn commandstats(ex: &Executor, out: &mut String) {
    for e in ex.core.table.entries() {
        let Some(s) = ex.core.stats.of(e.id) else {
            continue;
        };
        if s.calls + s.rejected + s.failed > 0 {
            let each_us = Decimal(s.ns as f64 / 1000.0 / s.calls.max(1) as f64, 2, "");
            append!(out, "cmdstat_", e.full_name, ":calls=", s.calls);
            append!(out, ",usec=", s.ns / 1000, ",usec_per_call=", each_us);
            append!(out, ",rejected_calls=", s.rejected);
            append!(out, ",failed_calls=", s.failed, "\r\n");
        }
    }
}

pub(crate) fn errorstats(ex: &Executor, out: &mut String) {
    for (code, n) in &ex.core.stats.errors {
        let _ = write!(out, "errorstat_{}:count={n}\r\n", safe(code));
    }
}

/// Formats the percentiles listed in `latency-tracking-info-percentiles`, in microseconds.
pub(crate) fn percentiles(ex: &Executor, latency: &Histogram) -> String {
    let names = ex.core.config.get("latency-tracking-info-percentiles");
    let shown = names.split(' ').filter_map(|name| {
        let ns = latency.percentile(name.parse().ok()?);
        Some(format!("p{name}={:.3}", ns as f64 / 1000.0))
    });
    shown.collect::<Vec<String>>().join(",")
}

pub(crate) fn latencystats(ex: &Executor, out: &mut String) {
    if !ex.core.settings.observed.tracking {
        return;
    }
    for e in ex.core.table.entries() {
        let Some(latency) = ex.core.stats.of(e.id).and_then(|s| s.latency.as_ref()) else {
            continue;
        };
        let _ = write!(
            out,
            "latency_percentiles_usec_{}:{}\r\n",
            e.full_name,
            percentiles(ex, latency)
        );
    }
}

pub(crate) fn debug(ex: &Executor, out: &mut String) {
    let s = &ex.core.stats;
    lines!(
        out,
        "eventloop_duration_aof_sum" = 0,
        "eventloop_duration_cron_sum" = s.cron_ns / 1000,
        "eventloop_duration_max" = s.turn_ns_max / 1000,
        "eventloop_cmd_per_cycle_max" = s.turn_commands_max,
        "io_threaded_reads_pending" = 0,
        "io_threaded_writes_pending" = 0,
    );
}
