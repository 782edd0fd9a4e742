name: sqs-fifo-kill-leader
shows: A FIFO queue of SQS takes each deduplication id once, and keeps each group in order under visibilities that differ by message, when the leader dies.
duration: 24
cluster: {partitions: 1}
workloads:
  - {workload: sqs, fifo: true}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 14, lasts: 4}
# Without real-time-order, which needs receipts.
checks: [offset-agreement, no-duplicate, no-lost-write, delivered, no-phantom, producer-order, poll-order, no-dirty-read,
  latest-offset, epoch-order, log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-vanish, queue-attempts, queue-leases, queue-counts, queue-key-order]
minimum: {acknowledged: 150}
