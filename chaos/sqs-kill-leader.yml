name: sqs-kill-leader
shows: When the leader dies, an SQS standard queue loses no message and respects per-message visibility timeouts.
duration: 24
cluster: {partitions: 1}
workloads:
  - {workload: sqs}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 14, lasts: 4}
# A standard queue guarantees no order, and may store a message twice.
checks: [offset-agreement, no-lost-write, delivered, no-phantom, poll-order, no-dirty-read, latest-offset, epoch-order,
  log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-vanish, queue-attempts, queue-leases, queue-counts]
minimum: {acknowledged: 150}
