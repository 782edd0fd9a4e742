name: amqp-kill-leader
shows: When the leader dies with its connections, AMQP clients lose no confirmed message, and no durably acknowledged message is redelivered.
duration: 24
cluster: {partitions: 1}
workloads:
  - {workload: amqp}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 14, lasts: 4}
# real-time-order is left out, because publisher confirms carry no offsets.
checks: [offset-agreement, no-duplicate, no-lost-write, delivered, no-phantom, producer-order, poll-order, no-dirty-read,
  latest-offset, epoch-order, log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-redelivery, queue-no-vanish, queue-attempts, queue-counts]
