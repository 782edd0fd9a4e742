# Prometheus alert rules for raftmq. They expect the scrape job to be named "raftmq".
# Each "runbook" is the path of a page in the repository. docs/operate/monitoring.md suggests further alerts.
groups:
  - name: raftmq
    rules:
      - alert: RaftmqNodeDown
        expr: up{job="raftmq"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/operate/runbooks/lost-disk.md

      # A pod that is missing or cannot be scheduled has no "up" series, but the other nodes miss it.
      - alert: RaftmqNodeMissing
        expr: max by (job, namespace) (raftmq_cluster_nodes{state="fenced"}) > 0 unless on (job, namespace) up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster gets no heartbeats from {{ $value }} nodes. Run 'raftmq cluster status'."
          runbook: docs/operate/runbooks/lost-disk.md

      - alert: RaftmqClusterMissing
        expr: max by (job, namespace) (present_over_time(up{job="raftmq"}[1d])) unless on (job, namespace) up
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus no longer finds any node of the cluster."
          runbook: docs/operate/runbooks/lost-majority.md

      - alert: RaftmqNodeNotReady
        expr: raftmq_node_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot serve clients. Its /readyz has the reason."
          runbook: docs/operate/runbooks/rolling-restart.md#if-a-step-stalls

      - alert: RaftmqPartitionsWithoutLeader
        expr: raftmq_cluster_partitions_leaderless > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions have no leader, and cannot be read or written."
          runbook: docs/operate/runbooks/lost-majority.md

      - alert: RaftmqTooFewInSyncReplicas
        expr: raftmq_partitions_below_min_in_sync > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions on {{ $labels.instance }} reject writes."
          runbook: docs/operate/runbooks/lost-disk.md

      - alert: RaftmqUnderReplicatedPartitions
        expr: raftmq_partitions_under_replicated > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One more failure may stop {{ $value }} partitions."
          runbook: docs/operate/runbooks/lost-disk.md

      - alert: RaftmqLinkBroken
        expr: raftmq_link_relayed{channel="raft"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches node {{ $labels.peer }} only through other nodes. Check the network."
          runbook: docs/operate/runbooks/network-partition.md

      - alert: RaftmqReplicasHalted
        expr: raftmq_replicas_halted > 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has damaged data. See its log."
          runbook: docs/operate/runbooks/damaged-data.md

      - alert: RaftmqReplicasSuspect
        expr: raftmq_replicas_suspect > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} may have lost data. See its log."
          runbook: docs/operate/operating.md#disk-snapshots

      - alert: RaftmqDiskSpaceLow
        expr: raftmq_storage_free_bytes < 2 * raftmq_storage_free_floor_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will soon reject writes. Add disk space."
          runbook: docs/operate/runbooks/full-disk.md

      - alert: RaftmqDiskFull
        expr: raftmq_storage_level > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its disk is nearly full."
          runbook: docs/operate/runbooks/full-disk.md

      - alert: RaftmqDiskSlow
        expr: histogram_quantile(0.99, rate(raftmq_storage_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Slow fsyncs on {{ $labels.instance }} delay acknowledgements."
          runbook: docs/operate/monitoring.md#cluster-health

      - alert: RaftmqNodeOverloaded
        expr: raftmq_node_lateness_seconds > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks CPU time, so failover is slower. Add CPUs or nodes, or delete topics."
          runbook: docs/operate/runbooks/saturated-node.md

      - alert: RaftmqNodeSaturated
        expr: avg_over_time(raftmq_node_saturated[5m]) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.instance }} wait for CPU time or memory. 'raftmq cluster status' names those that take most. Set a quota, or add nodes or processes."
          runbook: docs/operate/runbooks/saturated-node.md

      - alert: RaftmqTooManyOpenFiles
        expr: process_open_fds{job="raftmq"} > 0.75 * process_max_fds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will soon refuse connections. Look for clients that leak them."
          runbook: docs/operate/sizing.md#open-files

      - alert: RaftmqInternalErrors
        # A series begins with its first error, in which increase() sees no rise. So a new series counts too, and so
        # does one of a node that has just restarted.
        expr: |
          increase(raftmq_calls_total{reason=~"INTERNAL|DATA_LOSS"}[5m]) > 0
          or (raftmq_calls_total{reason=~"INTERNAL|DATA_LOSS"} unless raftmq_calls_total offset 5m)
          or (raftmq_calls_total{reason=~"INTERNAL|DATA_LOSS"} and on (job, instance) changes(raftmq_node_boot_count[5m]) > 0)
        labels: {severity: critical}
        annotations:
          summary: "Calls on {{ $labels.instance }} fail with {{ $labels.reason }}. See its log."
          runbook: docs/operate/runbooks/damaged-data.md

      - alert: RaftmqQueueInconsistent
        expr: raftmq_queue_violations > 0
        labels: {severity: critical}
        annotations:
          summary: "The counts of a queue on {{ $labels.instance }} do not add up. See its log."
          runbook: docs/operate/troubleshooting.md#reporting-a-bug

      - alert: RaftmqQueueDeliveriesFail
        expr: raftmq_queue_breakers{state="open"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "All deliveries of a queue fail. Run 'raftmq queue describe'."
          runbook: docs/build/queues.md#pausing-and-the-circuit-breaker

      - alert: RaftmqQueueStuck
        expr: raftmq_queue_stuck > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} of {{ $labels.topic }} is stuck: {{ $labels.cause }}. Run 'raftmq explain queue'."
          runbook: docs/operate/monitoring.md#stuck-queues

      - alert: RaftmqTieredRecordsLost
        expr: raftmq_tier_lost_records > 0
        labels: {severity: critical}
        annotations:
          summary: "The bucket has lost offsets {{ $labels.offsets }} of {{ $labels.topic }}/{{ $labels.partition }}. Run 'raftmq restore BACKUP --tiered-objects'."
          runbook: docs/operate/tiered-storage.md#lost-objects

      - alert: RaftmqTransactionHangs
        expr: raftmq_transactions_oldest_open_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An open transaction blocks consumers. Run 'raftmq transaction list --state open'."
          runbook: docs/build/python.md#transactions

      - alert: RaftmqCertificateExpires
        expr: (raftmq_node_certificate_expires_seconds > 0) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days. Run 'raftmq certs renew' or 'helm upgrade'."
          runbook: docs/operate/runbooks/renew-certificates.md

      - alert: RaftmqCertificateUnusable
        expr: raftmq_node_certificate_unusable == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its certificate files, and would fail to restart. Run 'raftmq cluster status'."
          runbook: docs/operate/runbooks/renew-certificates.md#if-a-step-stalls

      - alert: RaftmqClientCertificateExpires
        expr: max by (job, user) (raftmq_client_certificate_expires_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the client {{ $labels.user }} expires within 14 days. Run 'raftmq certs renew'."
          runbook: docs/operate/runbooks/renew-certificates.md

  # These rules expect a scrape job named "raftmq-backup" for 'raftmq backup --every --metrics'.
  - name: raftmq-backup
    rules:
      - alert: RaftmqRestorePointOld
        expr: raftmq_backup_restore_point_age_seconds > 2 * raftmq_backup_interval_seconds
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The backup on {{ $labels.instance }} has no recent, complete restore point. See its output."
          runbook: docs/operate/backup.md#continuous-backup-to-a-bucket

      - alert: RaftmqBackupHistoriesDiffer
        expr: raftmq_backup_histories > 1
        labels: {severity: warning}
        annotations:
          summary: "The bucket of the backup on {{ $labels.instance }} has restore points of a recovered or copied cluster with the same id. See its output."
          runbook: docs/operate/backup.md#continuous-backup-to-a-bucket

      - alert: RaftmqBackupDown
        expr: |
          up{job="raftmq-backup"} == 0
          or (max by (job, namespace) (present_over_time(up{job="raftmq-backup"}[1d])) unless on (job, namespace) up)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape or no longer finds the backup {{ $labels.instance }}, so it may have stopped."
          runbook: docs/operate/backup.md#continuous-backup-to-a-bucket
