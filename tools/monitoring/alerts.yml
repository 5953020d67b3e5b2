# Alert rules for RingKV. They expect the job name `ringkv`; the label `cluster` tells several clusters apart.
# Check a change with `promtool test rules alerts_test.yml`.
groups:
  - name: ringkv-availability
    rules:
      - alert: RingKVNoTargets
        expr: absent(up{job="ringkv"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Prometheus has no target in the job ringkv.
          runbook: docs/monitoring.md#ringkvnotargets

      - alert: RingKVNodeDown
        expr: up{job="ringkv"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.instance }} does not answer.
          runbook: docs/monitoring.md#ringkvnodedown

      - alert: RingKVNodeNotReady
        expr: ringkv_ready == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} runs, but is not ready.
          runbook: docs/monitoring.md#ringkvnodenotready

      - alert: RingKVLinkBroken
        expr: |
          (ringkv_peer_relayed == 1 or ringkv_peer_reachable == 0)
            and on (job, cluster, peer) label_replace(ringkv_info, "peer", "$1", "node", "(.+)")
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} cannot reach node {{ $labels.peer }} directly.
          runbook: docs/monitoring.md#ringkvlinkbroken

      - alert: RingKVShardWithoutLeader
        expr: max by (job, cluster, shard) (ringkv_shard_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Shard {{ $labels.shard }} has no leader.
          runbook: docs/monitoring.md#ringkvshardwithoutleader

      # The age starts anew if the shard's leader restarts.
      - alert: RingKVKeysLocked
        expr: max by (job, cluster, shard) (ringkv_transaction_lock_age_seconds) > 10
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A transaction keeps keys of shard {{ $labels.shard }} locked.
          runbook: docs/monitoring.md#ringkvkeyslocked

      # Counts the changes of the term, not its increase: a new replica jumps from 0 to the current term.
      - alert: RingKVFrequentElections
        expr: max by (job, cluster, shard) (changes(ringkv_shard_term[15m])) > 6
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Shard {{ $labels.shard }} keeps changing its leader.
          runbook: docs/monitoring.md#ringkvfrequentelections

      # Compares with an earlier index, because nodes are scraped at different times, and thousands of entries lie between.
      - alert: RingKVReplicaLagging
        expr: |
          count without (core, shard) (
            ringkv_shard_applied_index
              < on (job, cluster, shard) group_left
            max by (job, cluster, shard) (ringkv_shard_committed_index offset 1m)
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Replicas on node {{ $labels.instance }} are more than a minute behind.
          runbook: docs/monitoring.md#ringkvreplicalagging

      - alert: RingKVNodeBehind
        expr: avg_over_time(ringkv_behind[2m]) > 0.5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Replicas on node {{ $labels.instance }} are seconds behind.
          runbook: docs/monitoring.md#ringkvnodebehind

  - name: ringkv-clients
    rules:
      - alert: RingKVWritesSlowed
        expr: sum by (job, cluster, cause) (avg_over_time(ringkv_slowing_writes[2m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The cluster keeps slowing writes down (cause: {{ $labels.cause }})."
          runbook: docs/monitoring.md#ringkvwritesslowed

      - alert: RingKVCompactionsBehind
        expr: |
          max by (job, cluster, instance) (ringkv_store_level0_files) >= 40
            or max by (job, cluster, instance) (ringkv_store_compaction_pending_bytes) >= 64 * 2^30
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The compactions of {{ $labels.instance }} are behind."
          runbook: docs/monitoring.md#ringkvcompactionsbehind

      - alert: RingKVRequestsFailing
        expr: |
          sum by (job, cluster, protocol) (
            rate(ringkv_request_errors_total{operation!="other", reason=~"busy|unavailable|timeout|disk_full|internal"}[2m])
          )
            / sum by (job, cluster, protocol) (rate(ringkv_request_seconds_count{operation!="other"}[2m]))
            > 0.01
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.protocol }} requests fail."
          runbook: docs/monitoring.md#ringkvrequestsfailing

      - alert: RingKVRequestsSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, cluster, protocol, le) (rate(ringkv_request_seconds_bucket{operation!~"other|scan"}[2m]))
          ) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The slowest 1% of the {{ $labels.protocol }} requests take over 800 ms.
          runbook: docs/monitoring.md#ringkvrequestsslow

      - alert: RingKVConnectionsNearLimit
        expr: ringkv_connections / ringkv_connections_max > 0.75
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} has {{ $value | humanizePercentage }} of the connections that it accepts.
          runbook: docs/monitoring.md#ringkvconnectionsnearlimit

      - alert: RingKVClientsDisconnected
        expr: increase(ringkv_client_memory_closed_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} has closed connections that held too much memory.
          runbook: docs/monitoring.md#ringkvclientsdisconnected

      - alert: RingKVAccessRefused
        expr: rate(ringkv_logins_failed_total[2m]) + rate(ringkv_requests_denied_total[2m]) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} keeps refusing logins, or requests without permission.
          runbook: docs/monitoring.md#ringkvaccessrefused

  - name: ringkv-storage
    rules:
      - alert: RingKVDiskFull
        expr: max without (core) (ringkv_disk_full) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of node {{ $labels.instance }} is full.
          runbook: docs/monitoring.md#ringkvdiskfull

      # A node that has just started prepares its log files, which looks like fast growth.
      - alert: RingKVDiskFillingUp
        expr: |
          count without (of) (
            ringkv_disk_free_bytes < ignoring (of) group_left 2 * ringkv_disk_reserve_bytes
            or
            predict_linear(ringkv_disk_free_bytes[1h], 6 * 3600) < ignoring (of) group_left ringkv_disk_reserve_bytes
              and ignoring (of) ringkv_uptime_seconds > 3600
          )
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The disk of node {{ $labels.instance }} is nearly full, or will be within six hours.
          runbook: docs/monitoring.md#ringkvdiskfillingup

      # A write that never ends is not in the histogram, but sets ringkv_wal_slow.
      - alert: RingKVDiskSlow
        expr: |
          count without (core, stage) (
            histogram_quantile(0.99, rate(ringkv_stage_seconds_bucket{stage="wal"}[2m])) > 0.25
            or
            avg_over_time(ringkv_wal_slow[2m]) > 0.25
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} writes its log slowly.
          runbook: docs/monitoring.md#ringkvdiskslow

      - alert: RingKVLacksCPU
        expr: max without (core) (histogram_quantile(0.99, rate(ringkv_loop_delay_seconds_bucket[2m]))) > 0.25
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The event loops of node {{ $labels.instance }} run late.
          runbook: docs/monitoring.md#ringkvlackscpu

      - alert: RingKVStorageStalled
        expr: max without (shard) (avg_over_time(ringkv_store_write_stopped[2m])) > 0.25
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The storage engine of node {{ $labels.instance }} stalls writes.
          runbook: docs/monitoring.md#ringkvstoragestalled

      - alert: RingKVStorageErrors
        expr: sum without (shard) (ringkv_store_background_errors) > 0
        labels: { severity: warning }
        annotations:
          summary: A flush or a compaction has failed on node {{ $labels.instance }}.
          runbook: docs/monitoring.md#ringkvstorageerrors

      - alert: RingKVDataDamaged
        expr: max without (core) (ringkv_shard_damaged) == 1
        labels: { severity: critical }
        annotations:
          summary: Data of shard {{ $labels.shard }} is damaged on node {{ $labels.instance }}.
          runbook: docs/monitoring.md#ringkvdatadamaged

      # A quick repair may fall between two scrapes of ringkv_shard_damaged.
      - alert: RingKVDamageRepaired
        expr: increase(ringkv_repaired_values_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} has repaired damaged values.
          runbook: docs/monitoring.md#ringkvdamagerepaired

      - alert: RingKVScrubOverdue
        expr: ringkv_scrub_age_seconds > 1.5 * (ringkv_scrub_interval_seconds > 0)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} has not verified its data in time.
          runbook: docs/monitoring.md#ringkvscruboverdue

      - alert: RingKVReplicasDiffer
        expr: max by (job, cluster, shard) (ringkv_shard_differing_replicas) > 0
        labels: { severity: critical }
        annotations:
          summary: The replicas of shard {{ $labels.shard }} have different data.
          runbook: docs/monitoring.md#ringkvreplicasdiffer

  # Only the leaders of shards hear from a running backup, so the newest instant of all nodes counts.
  - name: ringkv-backup
    rules:
      - alert: RingKVBackupBehind
        expr: |
          abs(time() - max by (job, cluster) (ringkv_backup_restorable_timestamp_seconds != 0)) > 300
            and on (job, cluster) ringkv_backup_mode{mode="continuous"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The continuous backup is {{ $value | humanizeDuration }} behind.
          runbook: docs/monitoring.md#ringkvbackupbehind

      # The first copy of a large cluster takes hours.
      - alert: RingKVBackupEmpty
        expr: |
          max by (job, cluster) (ringkv_backup_restorable_timestamp_seconds) == 0
            and on (job, cluster) ringkv_backup_mode == 1
        for: 12h
        labels: { severity: warning }
        annotations:
          summary: Nothing in the backup is restorable yet.
          runbook: docs/monitoring.md#ringkvbackupempty

      - alert: RingKVBackupOld
        expr: |
          abs(time() - max by (job, cluster) (ringkv_backup_restorable_timestamp_seconds != 0)) > 2 * 86400
            and on (job, cluster) ringkv_backup_mode{mode!="continuous"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The last backup is {{ $value | humanizeDuration }} old.
          runbook: docs/monitoring.md#ringkvbackupold

  - name: ringkv-hosts
    rules:
      - alert: RingKVNodeTooOld
        expr: max without (core, shard) (ringkv_shard_halted) == 1
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.instance }} has stopped at a log entry that it cannot apply.
          runbook: docs/monitoring.md#ringkvnodetooold

      - alert: RingKVClockSkew
        expr: max without (core) (ringkv_clock_skew_seconds) > 2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The clock of node {{ $labels.instance }} is off by {{ $value | humanizeDuration }}.
          runbook: docs/monitoring.md#ringkvclockskew

      - alert: RingKVCertificateExpiring
        expr: |
          ringkv_certificate_expiry_timestamp_seconds{of="node"} - time() < 30 * 86400
          or
          ringkv_certificate_expiry_timestamp_seconds{of="authority"} - time() < 180 * 86400
        labels: { severity: warning }
        annotations:
          summary: The {{ $labels.of }} certificate on {{ $labels.instance }} expires soon, or has expired.
          runbook: docs/monitoring.md#ringkvcertificateexpiring
