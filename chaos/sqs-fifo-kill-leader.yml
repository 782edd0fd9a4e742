name: sqs-fifo-kill-leader
shows: When the leader dies, an SQS FIFO queue accepts each deduplication id once and keeps each message group in order, even with per-message visibility timeouts.
duration: 24
cluster: {partitions: 1}
workloads:
  - {workload: sqs, fifo: true}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 14, lasts: 4}
# real-time-order is left out, because SQS responses carry no offsets.
checks: [offset-agreement, no-duplicate, no-lost-write, delivered, no-phantom, producer-order, poll-order, no-dirty-read,
  latest-offset, epoch-order, log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-vanish, queue-attempts, queue-leases, queue-counts, queue-key-order]
minimum: {acknowledged: 150}
