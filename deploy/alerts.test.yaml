# Tests of alerts.yaml: promtool test rules deploy/alerts.test.yaml
rule_files: [alerts.yaml]
tests:
  - name: a node that is down fires an alert, but unrelated targets do not
    interval: 1m
    input_series:
      - {series: 'up{job="cache",instance="dead"}', values: "1 0x30"}
      - {series: 'holdfast_info{job="cache",instance="dead",role="master"}', values: "1 stale"}
      - {series: 'up{job="cache",instance="alive"}', values: "1x30"}
      - {series: 'holdfast_info{job="cache",instance="alive",role="slave"}', values: "1x30"}
      - {series: 'up{job="holdfast",instance="never"}', values: "0x30"}
      - {series: 'up{job="web",instance="other"}', values: "0x30"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastNodeIsDown",instance="dead"}', value: 1}
          - {labels: '{alertname="HoldfastNodeIsDown",instance="never"}', value: 1}
  - name: a single voter fires an alert only if the shard owns slots
    interval: 1m
    input_series:
      - {series: 'holdfast_durability_leading{instance="serving"}', values: "1x30"}
      - {series: 'holdfast_durability_voters{instance="serving"}', values: "1x30"}
      - {series: 'holdfast_durability_slots{instance="serving"}', values: "100x30"}
      - {series: 'holdfast_durability_leading{instance="empty"}', values: "1x30"}
      - {series: 'holdfast_durability_voters{instance="empty"}', values: "1x30"}
      - {series: 'holdfast_durability_slots{instance="empty"}', values: "0x30"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastShardHasOneVoter",instance="serving"}', value: 1}
  - name: low disk space and log failures fire their alerts
    interval: 1m
    input_series:
      - {series: 'holdfast_disk_size_bytes{instance="low"}', values: "100x30"}
      - {series: 'holdfast_disk_available_bytes{instance="low"}', values: "10x30"}
      - {series: 'holdfast_disk_size_bytes{instance="roomy"}', values: "100x30"}
      - {series: 'holdfast_disk_available_bytes{instance="roomy"}', values: "60x30"}
      - {series: 'holdfast_durability_log_ok{instance="witness"}', values: "0x30"}
      - {series: 'holdfast_durability_witness_shards{instance="witness"}', values: "3x30"}
      - {series: 'holdfast_durability_witness_shards_unwritable{instance="witness"}', values: "1x30"}
      - {series: 'holdfast_durability_log_ok{instance="data"}', values: "0x30"}
      - {series: 'holdfast_durability_witness_shards{instance="data"}', values: "0x30"}
      - {series: 'holdfast_durability_ready{instance="data"}', values: "0x30"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastDiskSpaceIsLow",instance="low"}', value: 1}
          - {labels: '{alertname="HoldfastWitnessCannotWrite",instance="witness"}', value: 1}
          - {labels: '{alertname="HoldfastLogHasFailed",instance="data"}', value: 1}
          - {labels: '{alertname="HoldfastNodeIsNotReady",instance="data"}', value: 1}
  - name: a clock that disagrees with the other voters fires an alert
    interval: 1m
    input_series:
      - {series: 'holdfast_durability_clock_error_ms{instance="behind"}', values: "-2000x10"}
      - {series: 'holdfast_durability_clock_error_ms{instance="right"}', values: "40x10"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastClockIsWrong",instance="behind"}', value: 1}
  - name: resident memory near the container's limit fires an alert
    interval: 1m
    input_series:
      - {series: 'holdfast_used_memory_rss{instance="full"}', values: "950x10"}
      - {series: 'holdfast_memory_limit{instance="full"}', values: "1000x10"}
      - {series: 'holdfast_used_memory_rss{instance="roomy"}', values: "850x10"}
      - {series: 'holdfast_memory_limit{instance="roomy"}', values: "1000x10"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastMemoryNearLimit",instance="full"}', value: 1}
  - name: an archive that stops advancing fires an alert
    interval: 1m
    input_series:
      - {series: 'holdfast_durability_archive_lag_ms{instance="stopped"}', values: "1000+60000x10"}
      - {series: 'holdfast_durability_archive_lag_ms{instance="following"}', values: "1000x10"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastArchiveIsBehind",instance="stopped"}', value: 1}
  - name: a release without targets fires an alert, but one that shrinks or is down does not
    interval: 1m
    input_series:
      - {series: 'up{namespace="gone",job="db",instance="a"}', values: "1x10 stale"}
      - {series: 'holdfast_info{namespace="gone",job="db",instance="a"}', values: "1x10 stale"}
      - {series: 'up{namespace="gone",job="db",instance="unrelated"}', values: "1x30"}
      - {series: 'up{namespace="shrunk",job="db",instance="b"}', values: "1x10 stale"}
      - {series: 'holdfast_info{namespace="shrunk",job="db",instance="b"}', values: "1x10 stale"}
      - {series: 'up{namespace="shrunk",job="db",instance="c"}', values: "1x30"}
      - {series: 'holdfast_info{namespace="shrunk",job="db",instance="c"}', values: "1x30"}
      - {series: 'up{namespace="down",job="db",instance="d"}', values: "1x10 0x20"}
      - {series: 'holdfast_info{namespace="down",job="db",instance="d"}', values: "1x10 stale"}
      - {series: 'up{namespace="other",job="web",instance="e"}', values: "1x10 stale"}
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="HoldfastAllNodesAreGone",namespace="gone"}', value: 1}
          - {labels: '{alertname="HoldfastNodeIsDown",namespace="down"}', value: 1}
  - name: a shard with slots and no archive fires an alert only if a backup is configured
    interval: 1m
    input_series:
      - {series: 'holdfast_durability_archives{instance="missing",backup="enabled"}', values: "0x10"}
      - {series: 'holdfast_durability_leading{instance="missing",backup="enabled"}', values: "1x10"}
      - {series: 'holdfast_durability_slots{instance="missing",backup="enabled"}', values: "9x10"}
      - {series: 'holdfast_durability_archives{instance="archived",backup="enabled"}', values: "1x10"}
      - {series: 'holdfast_durability_leading{instance="archived",backup="enabled"}', values: "1x10"}
      - {series: 'holdfast_durability_slots{instance="archived",backup="enabled"}', values: "9x10"}
      - {series: 'holdfast_durability_archives{instance="empty",backup="enabled"}', values: "0x10"}
      - {series: 'holdfast_durability_leading{instance="empty",backup="enabled"}', values: "1x10"}
      - {series: 'holdfast_durability_slots{instance="empty",backup="enabled"}', values: "0x10"}
      - {series: 'holdfast_durability_archives{instance="unwanted"}', values: "0x10"}
      - {series: 'holdfast_durability_leading{instance="unwanted"}', values: "1x10"}
      - {series: 'holdfast_durability_slots{instance="unwanted"}', values: "9x10"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="HoldfastBackupIsNotRunning",instance="missing"}', value: 1}
  - name: with tiering, full memory fires an alert only if writes fail
    interval: 1m
    input_series:
      - {series: 'holdfast_used_memory{instance="untiered"}', values: "990x10"}
      - {series: 'holdfast_maxmemory{instance="untiered"}', values: "1000x10"}
      - {series: 'holdfast_ext_storage_state{instance="untiered",state="off"}', values: "1x10"}
      - {series: 'holdfast_used_memory{instance="spilling"}', values: "990x10"}
      - {series: 'holdfast_maxmemory{instance="spilling"}', values: "1000x10"}
      - {series: 'holdfast_ext_storage_state{instance="spilling",state="on"}', values: "1x10"}
      - {series: 'holdfast_used_memory{instance="stuck"}', values: "990x10"}
      - {series: 'holdfast_maxmemory{instance="stuck"}', values: "1000x10"}
      - {series: 'holdfast_ext_storage_state{instance="stuck",state="on"}', values: "1x10"}
      - {series: 'holdfast_errors_total{instance="stuck",error="OOM"}', values: "0+5x10"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="HoldfastMemoryIsFull",instance="untiered"}', value: 1}
          - {labels: '{alertname="HoldfastMemoryIsFull",instance="stuck"}', value: 1}
  - name: a lack of space for cold values fires an alert
    interval: 1m
    input_series:
      - {series: 'holdfast_ext_storage_live_bytes{instance="nearly"}', values: "950x10"}
      - {series: 'holdfast_ext_storage_capacity_bytes{instance="nearly"}', values: "1000x10"}
      - {series: 'holdfast_ext_storage_live_bytes{instance="roomy"}', values: "950x10"}
      - {series: 'holdfast_ext_storage_capacity_bytes{instance="roomy"}', values: "2000x10"}
      - {series: 'holdfast_ext_storage_live_bytes{instance="unknown"}', values: "950x10"}
      - {series: 'holdfast_ext_storage_capacity_bytes{instance="unknown"}', values: "0x10"}
      - {series: 'holdfast_ext_storage_state{instance="full",state="full"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="HoldfastTieringIsFull",instance="nearly"}', value: 1}
          - {labels: '{alertname="HoldfastTieringIsFull",instance="full"}', value: 1}
  - name: unreadable values fire an alert unless they are repaired
    interval: 1m
    input_series:
      - {series: 'holdfast_ext_storage_damaged_values{instance="durable"}', values: "1x10"}
      - {series: 'holdfast_ext_storage_read_errors{instance="plain"}', values: "0+1x10"}
      - {series: 'holdfast_ext_storage_read_errors{instance="repaired"}', values: "0+1x10"}
      - {series: 'holdfast_ext_storage_repaired_values{instance="repaired"}', values: "0+1x10"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="HoldfastColdValuesAreUnreadable",instance="durable"}', value: 1}
          - {labels: '{alertname="HoldfastColdValuesAreUnreadable",instance="plain"}', value: 1}
  - name: a standby fires an alert unless it is known to follow
    interval: 1m
    input_series:
      - {series: 'holdfast_standby_lag_seconds{instance="following"}', values: "0.1x10"}
      - {series: 'holdfast_standby_link_ok{instance="following"}', values: "1x10"}
      - {series: 'holdfast_standby_lag_seconds{instance="stopped"}', values: "0+60x10"}
      - {series: 'holdfast_standby_lag_seconds{instance="unknown"}', values: "-1x10"}
      - {series: 'holdfast_standby_lag_seconds{instance="new"}', values: "-1x10"}
      - {series: 'holdfast_standby_copying{instance="new"}', values: "1x10"}
      - {series: 'holdfast_standby_link_ok{instance="broken"}', values: "0x10"}
      - {series: 'holdfast_standby_role{instance="stuck",role="demoted"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="HoldfastStandbyIsBehind",instance="stopped"}', value: 1}
          - {labels: '{alertname="HoldfastStandbyIsNotFollowing",instance="unknown"}', value: 1}
          - {labels: '{alertname="HoldfastStandbyIsNotFollowing",instance="broken"}', value: 1}
          - {labels: '{alertname="HoldfastSwitchoverIsStuck",instance="stuck"}', value: 1}
