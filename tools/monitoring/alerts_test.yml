# Tests of alerts.yml: promtool test rules alerts_test.yml
# Each test has series that must fire the alert, and similar ones that must not.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="other"}', values: 1x20 }
      - { series: 'up{job="ringkv"}', values: _x10 1x10 }
    alert_rule_test:
      - { alertname: RingKVNoTargets, eval_time: 12m }
      - alertname: RingKVNoTargets
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: ringkv }
            exp_annotations:
              summary: Prometheus has no target in the job ringkv.
              runbook: docs/monitoring.md#ringkvnotargets

  - interval: 1m
    input_series:
      - { series: 'up{job="ringkv", instance="a"}', values: 1 0 0 }
      # A restart.
      - { series: 'up{job="ringkv", instance="b"}', values: 1 1 0 }
      - { series: 'up{job="other", instance="c"}', values: 0 0 0 }
    alert_rule_test:
      - alertname: RingKVNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, job: ringkv, instance: a }
            exp_annotations:
              summary: Node a does not answer.
              runbook: docs/monitoring.md#ringkvnodedown

  - interval: 1m
    input_series:
      - { series: 'ringkv_ready{instance="a"}', values: 0x11 }
      - { series: 'ringkv_ready{instance="b"}', values: 1x5 0x5 }
    alert_rule_test:
      - alertname: RingKVNodeNotReady
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Node a runs, but is not ready.
              runbook: docs/monitoring.md#ringkvnodenotready

  - interval: 1m
    input_series:
      - { series: 'ringkv_shard_leader{cluster="x", instance="a", shard="1"}', values: 0x2 }
      # One node is cut off, but the others have a leader.
      - { series: 'ringkv_shard_leader{cluster="y", instance="b", shard="1"}', values: 0x2 }
      - { series: 'ringkv_shard_leader{cluster="y", instance="c", shard="1"}', values: 3x2 }
    alert_rule_test:
      - alertname: RingKVShardWithoutLeader
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, cluster: x, shard: "1" }
            exp_annotations:
              summary: Shard 1 has no leader.
              runbook: docs/monitoring.md#ringkvshardwithoutleader

  - interval: 1m
    input_series:
      - { series: 'ringkv_shard_term{instance="a", shard="1"}', values: 1+1x15 }
      # A new replica, and then a rolling restart.
      - { series: 'ringkv_shard_term{instance="a", shard="2"}', values: 0 500 501 502 503 504x10 }
    alert_rule_test:
      - alertname: RingKVFrequentElections
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, shard: "1" }
            exp_annotations:
              summary: Shard 1 keeps changing its leader.
              runbook: docs/monitoring.md#ringkvfrequentelections

  - interval: 1m
    input_series:
      - { series: 'ringkv_shard_committed_index{instance="c", shard="1", core="0"}', values: 0+600000x15 }
      - { series: 'ringkv_shard_applied_index{instance="a", shard="1", core="0"}', values: 0+1000x15 }
      # Scraped 15 s before the leader.
      - { series: 'ringkv_shard_applied_index{instance="b", shard="1", core="1"}', values: 0 450000+600000x14 }
    alert_rule_test:
      - alertname: RingKVReplicaLagging
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Replicas on node a are more than a minute behind.
              runbook: docs/monitoring.md#ringkvreplicalagging

  - interval: 1m
    input_series:
      - { series: 'ringkv_info{instance="b", node="2"}', values: 1x5 }
      - { series: 'ringkv_peer_relayed{instance="a", peer="2"}', values: 1x5 }
      - { series: 'ringkv_peer_reachable{instance="c", peer="2"}', values: 0x5 }
      # A restart, and a node that is down.
      - { series: 'ringkv_peer_reachable{instance="d", peer="2"}', values: 1x4 0 }
      - { series: 'ringkv_peer_reachable{instance="a", peer="5"}', values: 0x5 }
    alert_rule_test:
      - alertname: RingKVLinkBroken
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, peer: "2" }
            exp_annotations:
              summary: Node a cannot reach node 2 directly.
              runbook: docs/monitoring.md#ringkvlinkbroken
          - exp_labels: { severity: warning, instance: c, peer: "2" }
            exp_annotations:
              summary: Node c cannot reach node 2 directly.
              runbook: docs/monitoring.md#ringkvlinkbroken

  - interval: 1m
    input_series:
      - { series: 'ringkv_behind{instance="a"}', values: 0 1x5 }
      # One long command.
      - { series: 'ringkv_behind{instance="b"}', values: 0 0 0 0 0 1 0 }
    alert_rule_test:
      - alertname: RingKVNodeBehind
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Replicas on node a are seconds behind.
              runbook: docs/monitoring.md#ringkvnodebehind

  - interval: 1m
    input_series:
      - { series: 'ringkv_transaction_lock_age_seconds{instance="a", shard="1"}', values: 0 30 90 }
      - { series: 'ringkv_transaction_lock_age_seconds{instance="b", shard="1"}', values: 0 0 0 }
      # Dead coordinators, and a short outage of a home.
      - { series: 'ringkv_transaction_lock_age_seconds{instance="a", shard="2"}', values: 2 2 2 }
      - { series: 'ringkv_transaction_lock_age_seconds{instance="a", shard="3"}', values: 0 0 20 }
    alert_rule_test:
      - alertname: RingKVKeysLocked
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, shard: "1" }
            exp_annotations:
              summary: A transaction keeps keys of shard 1 locked.
              runbook: docs/monitoring.md#ringkvkeyslocked

  - interval: 1m
    input_series:
      # The leadership moves.
      - { series: 'ringkv_slowing_writes{instance="a", cause="apply"}', values: 1x5 0x6 }
      - { series: 'ringkv_slowing_writes{instance="b", cause="apply"}', values: 0x5 1x6 }
      # A short import.
      - { series: 'ringkv_slowing_writes{instance="a", cause="replication"}', values: 0x7 1x4 }
    alert_rule_test:
      - alertname: RingKVWritesSlowed
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, cause: apply }
            exp_annotations:
              summary: "The cluster keeps slowing writes down (cause: apply)."
              runbook: docs/monitoring.md#ringkvwritesslowed

  - interval: 1m
    input_series:
      - { series: 'ringkv_store_level0_files{instance="a", shard="1"}', values: 20 41 50 60 }
      - { series: 'ringkv_store_level0_files{instance="b", shard="1"}', values: 28 28 2 41 }
      - { series: 'ringkv_store_compaction_pending_bytes{instance="c", shard="1"}', values: 7e10x3 }
    alert_rule_test:
      - alertname: RingKVCompactionsBehind
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: "The compactions of a are behind."
              runbook: docs/monitoring.md#ringkvcompactionsbehind
          - exp_labels: { severity: warning, instance: c }
            exp_annotations:
              summary: "The compactions of c are behind."
              runbook: docs/monitoring.md#ringkvcompactionsbehind

  - interval: 1m
    input_series:
      - { series: 'ringkv_request_seconds_count{protocol="redis", operation="set"}', values: 0+1000x10 }
      - { series: 'ringkv_request_errors_total{protocol="redis", operation="set", reason="busy"}', values: 0+50x10 }
      # Redirects and the client's own mistakes.
      - { series: 'ringkv_request_seconds_count{protocol="http", operation="set"}', values: 0+1000x10 }
      - { series: 'ringkv_request_errors_total{protocol="http", operation="set", reason="redirected"}', values: 0+500x10 }
      - { series: 'ringkv_request_errors_total{protocol="http", operation="set", reason="invalid"}', values: 0+400x10 }
      - { series: 'ringkv_request_errors_total{protocol="http", operation="set", reason="timeout"}', values: 0+5x10 }
    alert_rule_test:
      - alertname: RingKVRequestsFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, protocol: redis }
            exp_annotations:
              summary: 5% of the redis requests fail.
              runbook: docs/monitoring.md#ringkvrequestsfailing

  - interval: 1m
    input_series:
      - { series: 'ringkv_request_seconds_bucket{protocol="redis", operation="get", le="0.1"}', values: 0+950x15 }
      - { series: 'ringkv_request_seconds_bucket{protocol="redis", operation="get", le="4"}', values: 0+1000x15 }
      - { series: 'ringkv_request_seconds_bucket{protocol="redis", operation="get", le="+Inf"}', values: 0+1000x15 }
      - { series: 'ringkv_request_seconds_bucket{protocol="http", operation="get", le="0.1"}', values: 0+995x15 }
      - { series: 'ringkv_request_seconds_bucket{protocol="http", operation="get", le="4"}', values: 0+1000x15 }
      - { series: 'ringkv_request_seconds_bucket{protocol="http", operation="get", le="+Inf"}', values: 0+1000x15 }
      - { series: 'ringkv_request_seconds_bucket{protocol="http", operation="scan", le="0.1"}', values: 0+500x15 }
      - { series: 'ringkv_request_seconds_bucket{protocol="http", operation="scan", le="4"}', values: 0+1000x15 }
      - { series: 'ringkv_request_seconds_bucket{protocol="http", operation="scan", le="+Inf"}', values: 0+1000x15 }
    alert_rule_test:
      - alertname: RingKVRequestsSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, protocol: redis }
            exp_annotations:
              summary: The slowest 1% of the redis requests take over 800 ms.
              runbook: docs/monitoring.md#ringkvrequestsslow

  - interval: 1m
    input_series:
      - { series: 'ringkv_connections{instance="a"}', values: 800x6 }
      - { series: 'ringkv_connections_max{instance="a"}', values: 1000x6 }
      - { series: 'ringkv_connections{instance="b"}', values: 800x6 }
      - { series: 'ringkv_connections_max{instance="b"}', values: 2000x6 }
    alert_rule_test:
      - alertname: RingKVConnectionsNearLimit
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Node a has 80% of the connections that it accepts.
              runbook: docs/monitoring.md#ringkvconnectionsnearlimit

  - interval: 1m
    input_series:
      - { series: 'ringkv_client_memory_closed_total{instance="a"}', values: 0 0 1x20 }
      - { series: 'ringkv_client_memory_closed_total{instance="b"}', values: 7x20 }
    alert_rule_test:
      - { alertname: RingKVClientsDisconnected, eval_time: 20m }
      - alertname: RingKVClientsDisconnected
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Node a has closed connections that held too much memory.
              runbook: docs/monitoring.md#ringkvclientsdisconnected

  - interval: 1m
    input_series:
      - { series: 'ringkv_logins_failed_total{instance="a"}', values: 0+40x15 }
      - { series: 'ringkv_requests_denied_total{instance="a"}', values: 0+40x15 }
      - { series: 'ringkv_logins_failed_total{instance="b"}', values: 0+40x15 }
      - { series: 'ringkv_requests_denied_total{instance="b"}', values: 0x15 }
    alert_rule_test:
      - alertname: RingKVAccessRefused
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Node a keeps refusing logins, or requests without permission.
              runbook: docs/monitoring.md#ringkvaccessrefused

  - interval: 1m
    input_series:
      - { series: 'ringkv_disk_full{instance="a", core="0"}', values: 1x2 }
      - { series: 'ringkv_disk_full{instance="a", core="1"}', values: 1x2 }
      - { series: 'ringkv_disk_full{instance="b", core="0"}', values: 0x2 }
    alert_rule_test:
      - alertname: RingKVDiskFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: The disk of node a is full.
              runbook: docs/monitoring.md#ringkvdiskfull

  - interval: 1m
    input_series:
      # Little space; fast growth; slow growth; a node that has just started.
      - { series: 'ringkv_disk_free_bytes{instance="a", of="log"}', values: 150x45 }
      - { series: 'ringkv_disk_reserve_bytes{instance="a"}', values: 100x45 }
      - { series: 'ringkv_uptime_seconds{instance="a"}', values: 0+60x45 }
      - { series: 'ringkv_disk_free_bytes{instance="b", of="data"}', values: 3000-10x45 }
      - { series: 'ringkv_disk_reserve_bytes{instance="b"}', values: 100x45 }
      - { series: 'ringkv_uptime_seconds{instance="b"}', values: 9000+60x45 }
      - { series: 'ringkv_disk_free_bytes{instance="c", of="data"}', values: 3000-1x45 }
      - { series: 'ringkv_disk_reserve_bytes{instance="c"}', values: 100x45 }
      - { series: 'ringkv_uptime_seconds{instance="c"}', values: 9000+60x45 }
      - { series: 'ringkv_disk_free_bytes{instance="d", of="data"}', values: 3000-10x45 }
      - { series: 'ringkv_disk_reserve_bytes{instance="d"}', values: 100x45 }
      - { series: 'ringkv_uptime_seconds{instance="d"}', values: 0+60x45 }
    alert_rule_test:
      - alertname: RingKVDiskFillingUp
        eval_time: 45m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The disk of node a is nearly full, or will be within six hours.
              runbook: docs/monitoring.md#ringkvdiskfillingup
          - exp_labels: { severity: warning, instance: b }
            exp_annotations:
              summary: The disk of node b is nearly full, or will be within six hours.
              runbook: docs/monitoring.md#ringkvdiskfillingup

  - interval: 1m
    input_series:
      # Slow writes; a write that does not end; one slow write; another stage.
      - { series: 'ringkv_stage_seconds_bucket{instance="a", core="0", stage="wal", le="0.1"}', values: 0+950x15 }
      - { series: 'ringkv_stage_seconds_bucket{instance="a", core="0", stage="wal", le="4"}', values: 0+1000x15 }
      - { series: 'ringkv_stage_seconds_bucket{instance="a", core="0", stage="wal", le="+Inf"}', values: 0+1000x15 }
      - { series: 'ringkv_wal_slow{instance="b", core="1"}', values: 1x15 }
      - { series: 'ringkv_wal_slow{instance="c", core="0"}', values: 0x12 1 0 0 }
      - { series: 'ringkv_stage_seconds_bucket{instance="c", core="0", stage="replicate", le="0.1"}', values: 0+950x15 }
      - { series: 'ringkv_stage_seconds_bucket{instance="c", core="0", stage="replicate", le="4"}', values: 0+1000x15 }
      - { series: 'ringkv_stage_seconds_bucket{instance="c", core="0", stage="replicate", le="+Inf"}', values: 0+1000x15 }
    alert_rule_test:
      - alertname: RingKVDiskSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Node a writes its log slowly.
              runbook: docs/monitoring.md#ringkvdiskslow
          - exp_labels: { severity: warning, instance: b }
            exp_annotations:
              summary: Node b writes its log slowly.
              runbook: docs/monitoring.md#ringkvdiskslow

  - interval: 1m
    input_series:
      # Many long delays; a few.
      - { series: 'ringkv_loop_delay_seconds_bucket{instance="a", core="1", le="0.1"}', values: 0+950x15 }
      - { series: 'ringkv_loop_delay_seconds_bucket{instance="a", core="1", le="4"}', values: 0+1000x15 }
      - { series: 'ringkv_loop_delay_seconds_bucket{instance="a", core="1", le="+Inf"}', values: 0+1000x15 }
      - { series: 'ringkv_loop_delay_seconds_bucket{instance="b", core="0", le="0.1"}', values: 0+999x15 }
      - { series: 'ringkv_loop_delay_seconds_bucket{instance="b", core="0", le="4"}', values: 0+1000x15 }
      - { series: 'ringkv_loop_delay_seconds_bucket{instance="b", core="0", le="+Inf"}', values: 0+1000x15 }
    alert_rule_test:
      - alertname: RingKVLacksCPU
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The event loops of node a run late.
              runbook: docs/monitoring.md#ringkvlackscpu

  - interval: 1m
    input_series:
      - { series: 'ringkv_store_write_stopped{instance="a", shard="1"}', values: 1 0 1 1 0 1 1 0 1 }
      - { series: 'ringkv_store_write_stopped{instance="b", shard="1"}', values: 0x6 1 0 }
    alert_rule_test:
      - alertname: RingKVStorageStalled
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The storage engine of node a stalls writes.
              runbook: docs/monitoring.md#ringkvstoragestalled

  - interval: 1m
    input_series:
      - { series: 'ringkv_store_background_errors{instance="a", shard="1"}', values: 0 1 }
      - { series: 'ringkv_store_background_errors{instance="b", shard="1"}', values: 0 0 }
    alert_rule_test:
      - alertname: RingKVStorageErrors
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: A flush or a compaction has failed on node a.
              runbook: docs/monitoring.md#ringkvstorageerrors

  - interval: 1m
    input_series:
      - { series: 'ringkv_shard_damaged{instance="a", core="0", shard="1"}', values: 0 1 }
      - { series: 'ringkv_shard_damaged{instance="a", core="0", shard="2"}', values: 0 0 }
    alert_rule_test:
      - alertname: RingKVDataDamaged
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, shard: "1" }
            exp_annotations:
              summary: Data of shard 1 is damaged on node a.
              runbook: docs/monitoring.md#ringkvdatadamaged

  - interval: 1m
    input_series:
      - { series: 'ringkv_repaired_values_total{instance="a"}', values: 0 0 2 2 }
      - { series: 'ringkv_repaired_values_total{instance="b"}', values: 5 5 5 5 }
    alert_rule_test:
      - alertname: RingKVDamageRepaired
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Node a has repaired damaged values.
              runbook: docs/monitoring.md#ringkvdamagerepaired

  - interval: 1m
    input_series:
      - { series: 'ringkv_scrub_age_seconds{instance="a"}', values: 200x70 }
      - { series: 'ringkv_scrub_interval_seconds{instance="a"}', values: 100x70 }
      - { series: 'ringkv_scrub_age_seconds{instance="b"}', values: 200x70 }
      - { series: 'ringkv_scrub_interval_seconds{instance="b"}', values: "0x70" }
    alert_rule_test:
      - alertname: RingKVScrubOverdue
        eval_time: 65m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: Node a has not verified its data in time.
              runbook: docs/monitoring.md#ringkvscruboverdue

  - interval: 1m
    input_series:
      - { series: 'ringkv_shard_differing_replicas{instance="a", shard="1"}', values: 0 1 }
      - { series: 'ringkv_shard_differing_replicas{instance="a", shard="2"}', values: 0 0 }
    alert_rule_test:
      - alertname: RingKVReplicasDiffer
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, shard: "1" }
            exp_annotations:
              summary: The replicas of shard 1 have different data.
              runbook: docs/monitoring.md#ringkvreplicasdiffer

  - interval: 1m
    input_series:
      - { series: 'ringkv_shard_halted{instance="a", core="0", shard="1"}', values: 0 1 }
      - { series: 'ringkv_shard_halted{instance="b", core="0", shard="1"}', values: 0 0 }
    alert_rule_test:
      - alertname: RingKVNodeTooOld
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: Node a has stopped at a log entry that it cannot apply.
              runbook: docs/monitoring.md#ringkvnodetooold

  - interval: 1m
    input_series:
      - { series: 'ringkv_clock_skew_seconds{instance="a", core="0"}', values: 90x11 }
      - { series: 'ringkv_clock_skew_seconds{instance="b", core="0"}', values: 0.5x11 }
    alert_rule_test:
      - alertname: RingKVClockSkew
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The clock of node a is off by 1m 30s.
              runbook: docs/monitoring.md#ringkvclockskew

  - interval: 1m
    input_series:
      # The time begins at 0. These are 20, 100, 100 and 200 days.
      - { series: 'ringkv_certificate_expiry_timestamp_seconds{instance="a", of="node"}', values: 1728000x1 }
      - { series: 'ringkv_certificate_expiry_timestamp_seconds{instance="b", of="node"}', values: 8640000x1 }
      - { series: 'ringkv_certificate_expiry_timestamp_seconds{instance="b", of="authority"}', values: 8640000x1 }
      - { series: 'ringkv_certificate_expiry_timestamp_seconds{instance="c", of="authority"}', values: 17280000x1 }
    alert_rule_test:
      - alertname: RingKVCertificateExpiring
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, of: node }
            exp_annotations:
              summary: The node certificate on a expires soon, or has expired.
              runbook: docs/monitoring.md#ringkvcertificateexpiring
          - exp_labels: { severity: warning, instance: b, of: authority }
            exp_annotations:
              summary: The authority certificate on b expires soon, or has expired.
              runbook: docs/monitoring.md#ringkvcertificateexpiring

  - interval: 1m
    input_series:
      - { series: 'ringkv_backup_mode{cluster="stuck", instance="a", mode="continuous"}', values: 1x10 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="stuck", instance="a"}', values: 60x10 }
      # Only one node leads shards.
      - { series: 'ringkv_backup_mode{cluster="current", instance="a", mode="continuous"}', values: 1x10 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="current", instance="a"}', values: 1x10 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="current", instance="b"}', values: 0+60x10 }
      - { series: 'ringkv_backup_mode{cluster="new", instance="a", mode="continuous"}', values: 1x10 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="new", instance="a"}', values: "0x10" }
      - { series: 'ringkv_backup_mode{cluster="daily", instance="a", mode="continuous"}', values: "0x10" }
      - { series: 'ringkv_backup_mode{cluster="daily", instance="a", mode="ended"}', values: 1x10 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="daily", instance="a"}', values: 60x10 }
    alert_rule_test:
      - { alertname: RingKVBackupBehind, eval_time: 6m }
      - alertname: RingKVBackupBehind
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: stuck }
            exp_annotations:
              summary: The continuous backup is 9m 0s behind.
              runbook: docs/monitoring.md#ringkvbackupbehind

  - interval: 4m
    input_series:
      - { series: 'ringkv_backup_mode{cluster="empty", instance="a", mode="continuous"}', values: 1x180 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="empty", instance="a"}', values: "0x180" }
      - { series: 'ringkv_backup_mode{cluster="copied", instance="a", mode="continuous"}', values: 1x180 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="copied", instance="a"}', values: "0x180" }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="copied", instance="b"}', values: 0x90 21840+240x89 }
      - { series: 'ringkv_backup_mode{cluster="none", instance="a", mode="continuous"}', values: "0x180" }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="none", instance="a"}', values: "0x180" }
    alert_rule_test:
      - { alertname: RingKVBackupEmpty, eval_time: 11h }
      - alertname: RingKVBackupEmpty
        eval_time: 12h
        exp_alerts:
          - exp_labels: { severity: warning, cluster: empty }
            exp_annotations:
              summary: Nothing in the backup is restorable yet.
              runbook: docs/monitoring.md#ringkvbackupempty

  - interval: 1m
    input_series:
      # The time begins at 0. These instants are three days and one day earlier.
      - { series: 'ringkv_backup_mode{cluster="old", instance="a", mode="ended"}', values: 1x1 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="old", instance="a"}', values: -259200x1 }
      - { series: 'ringkv_backup_mode{cluster="killed", instance="a", mode="once"}', values: 1x1 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="killed", instance="a"}', values: -259200x1 }
      - { series: 'ringkv_backup_mode{cluster="stuck", instance="a", mode="continuous"}', values: 1x1 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="stuck", instance="a"}', values: -259200x1 }
      - { series: 'ringkv_backup_mode{cluster="daily", instance="a", mode="ended"}', values: 1x1 }
      - { series: 'ringkv_backup_restorable_timestamp_seconds{cluster="daily", instance="a"}', values: -86400x1 }
    alert_rule_test:
      - alertname: RingKVBackupOld
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: old }
            exp_annotations:
              summary: The last backup is 3d 0h 1m 0s old.
              runbook: docs/monitoring.md#ringkvbackupold
          - exp_labels: { severity: warning, cluster: killed }
            exp_annotations:
              summary: The last backup is 3d 0h 1m 0s old.
              runbook: docs/monitoring.md#ringkvbackupold
