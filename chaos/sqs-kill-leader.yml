name: sqs-kill-leader
shows: Programs written for SQS lose no message of a standard queue, and get none that another has hidden for longer or shorter, when the leader dies.
duration: 24
cluster: {partitions: 1}
workloads:
  - {workload: sqs}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 14, lasts: 4}
# A standard queue promises no order, and may store a message twice.
checks: [offset-agreement, no-lost-write, delivered, no-phantom, poll-order, no-dirty-read, latest-offset, epoch-order,
  log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-vanish, queue-attempts, queue-leases, queue-counts]
minimum: {acknowledged: 150}
