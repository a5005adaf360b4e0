# Prometheus alert rules for Holdfast. The metrics come from `metrics-port`.
groups:
  - name: holdfast
    rules:
      # A node that is down exports no metrics. Match targets that exported Holdfast metrics in the
      # last day, and targets of jobs whose name contains "holdfast".
      - alert: HoldfastNodeIsDown
        expr: up == 0 and on (job, instance) (max_over_time(holdfast_info[1d]) or up{job=~".*holdfast.*"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the node is not responding to scrapes"
      # A pod without an address is no target, so even its `up` series ends. Single nodes also leave
      # when a cluster shrinks. After a deliberate removal, silence this alert for a day.
      - alert: HoldfastAllNodesAreGone
        expr: |
          count by (namespace, job) (max_over_time(holdfast_info[1d]))
          unless count by (namespace, job) (up and on (job, instance) max_over_time(holdfast_info[1d]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.job }}: no node is left to scrape; its pods are deleted or pending"
      - alert: HoldfastNodeIsNotReady
        expr: holdfast_durability_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the node is not ready; see /readyz for the cause"
      - alert: HoldfastShardHasLostItsQuorum
        expr: holdfast_durability_leading == 1 and holdfast_durability_voters_reachable <= holdfast_durability_voters / 2
        for: 5s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the shard has lost its quorum; no writes are acknowledged until enough voters return"
      # The primary is down, and too few voters remain to elect another. A primary that has lost its
      # quorum also reports no leader, but the previous alert covers it.
      - alert: HoldfastShardHasNoLeader
        expr: holdfast_durability_without_leader == 1 unless holdfast_durability_voters_reachable > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the node has no contact with a leader, or was removed from its shard"
      # A voter is not ready to take over, or there are too few. The next rule covers one voter.
      - alert: HoldfastShardCanLoseNoVoter
        expr: holdfast_durability_leading == 1 and holdfast_durability_voters_to_spare == 0 and holdfast_durability_voters > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: writes will stop if the shard loses one more voter"
      - alert: HoldfastShardHasOneVoter
        expr: holdfast_durability_leading == 1 and holdfast_durability_voters == 1 and holdfast_durability_slots > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the shard owns slots but has only one voter, so its data is on a single disk"
      # Every node reports this, even if cluster_state is ok because other shards are serving. Nodes
      # that have not joined a cluster have no assigned slots and are excluded.
      - alert: HoldfastClusterIsNotWhole
        expr: holdfast_cluster_whole == 0 and holdfast_cluster_slots_assigned > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a shard is unavailable, or some slots have no owner"
      # With cluster-require-full-coverage no, unassigned slots do not trigger the previous alert.
      - alert: HoldfastSlotsHaveNoOwner
        expr: holdfast_cluster_slots_assigned > 0 and holdfast_cluster_slots_assigned < 16384
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: only {{ $value }} of 16384 slots have an owner"
      # The range must span several scrapes.
      - alert: HoldfastWritesAreNotConfirmed
        expr: rate(holdfast_durability_failed_replies[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: clients are receiving errors because writes were not committed in time"
      - alert: HoldfastWritesWaitLong
        expr: histogram_quantile(0.99, rate(holdfast_durability_commit_duration_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the 99th percentile of commit latency is above 100 ms"
      - alert: HoldfastLogHasFailed
        expr: holdfast_durability_log_ok == 0 unless holdfast_durability_witness_shards > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the shard's log has failed, or its disk is full or hung"
      # The witness keeps serving its other shards, so clients are unaffected until a data node
      # fails.
      - alert: HoldfastWitnessCannotWrite
        expr: holdfast_durability_witness_shards_unwritable > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the witness cannot write the log of {{ $value }} of its shards"
      # Nothing repairs this automatically, and a failover changes what clients read.
      - alert: HoldfastCopiesDiffer
        expr: holdfast_durability_differing_keys > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: its data differs from another copy; 'holdfast status' names the keys"
      # The node repairs the file, but the disk may be failing.
      - alert: HoldfastFileWasDamaged
        expr: holdfast_durability_damaged_files > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the node has detected damaged files since it started; check its disk"
      # A new snapshot is written before the previous one is deleted. Raise the threshold if the
      # data takes up much of the disk.
      - alert: HoldfastDiskSpaceIsLow
        expr: holdfast_disk_available_bytes / holdfast_disk_size_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: only {{ $value | humanizePercentage }} of the disk is free"
      - alert: HoldfastReplicaIsBehind
        expr: holdfast_durability_member_behind_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: member {{ $labels.member }} is more than 10000 log entries behind"
      - alert: HoldfastArchiveIsBehind
        expr: holdfast_durability_archive_lag_ms / 1000 > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the archive lacks the last {{ $value | humanizeDuration }}; check the archiver and its destination"
      # Nodes know nothing of an archiver that has never worked. The target label backup="enabled",
      # which the Helm chart sets, says that they should have one.
      - alert: HoldfastBackupIsNotRunning
        expr: holdfast_durability_archives{backup="enabled"} == 0 and holdfast_durability_leading == 1 and holdfast_durability_slots > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a backup is configured, but no archiver follows the shard; check the archiver's log"
      - alert: HoldfastStandbyIsBehind
        expr: holdfast_standby_lag_seconds > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the standby lacks the last {{ $value | humanizeDuration }}"
      - alert: HoldfastStandbyIsNotFollowing
        expr: holdfast_standby_link_ok == 0 or (holdfast_standby_lag_seconds < 0 unless holdfast_standby_copying == 1)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the standby link does not work; see holdfast status"
      - alert: HoldfastStandbyIsIncomplete
        expr: holdfast_standby_copying == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the standby still lacks its initial copy"
      - alert: HoldfastSwitchoverIsStuck
        expr: holdfast_standby_role{role="demoted"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: writes are stopped; run holdfast standby switchover again"
      - alert: HoldfastClockIsWrong
        expr: abs(holdfast_durability_clock_error_ms) / 1000 > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the clock differs from the other voters' by {{ $value | humanizeDuration }}"
      - alert: HoldfastCertificateExpires
        expr: min by (instance) ({__name__=~"holdfast_tls_(server|client|ca)_cert_expires_in_seconds"}) < 14 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a TLS server, client or CA certificate expires within two weeks"
      - alert: HoldfastMemoryNearLimit
        expr: holdfast_memory_limit > 0 and holdfast_used_memory_rss > 0.9 * holdfast_memory_limit
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: resident memory is above 90% of the limit of its container or machine"
      # With tiering, full memory is normal as long as writes succeed.
      - alert: HoldfastMemoryIsFull
        expr: |
          holdfast_maxmemory > 0 and holdfast_used_memory > 0.95 * holdfast_maxmemory
          unless ignoring (state) (
            holdfast_ext_storage_state{state=~"on|full"}
            unless ignoring (state, error) rate(holdfast_errors_total{error="OOM"}[5m]) > 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: memory usage is above 95% of maxmemory"
      - alert: HoldfastTieringIsFull
        expr: |
          sum without (state) (holdfast_ext_storage_state{state="full"})
          or holdfast_ext_storage_live_bytes / (holdfast_ext_storage_capacity_bytes > 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the space for cold values is running out; check the disk and ext-storage-capacity"
      # A plain node cannot repair values, and only counts the failed reads.
      - alert: HoldfastColdValuesAreUnreadable
        expr: |
          holdfast_ext_storage_damaged_values > 0
          or (rate(holdfast_ext_storage_read_errors[5m]) > 0 unless rate(holdfast_ext_storage_repaired_values[5m]) > 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: cold values cannot be read and have not been repaired; check the disk"
