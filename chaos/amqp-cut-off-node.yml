name: amqp-cut-off-node
shows: When a node is cut off from its peers, it confirms only committed messages to its AMQP clients, and they continue at the other nodes.
duration: 26
cluster: {partitions: 1}
workloads:
  - {workload: amqp}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: cut, shape: isolate, target: leader, at: 5, lasts: 18}
# real-time-order is left out, because publisher confirms carry no offsets.
checks: [offset-agreement, no-duplicate, no-lost-write, delivered, no-phantom, producer-order, poll-order, no-dirty-read,
  latest-offset, epoch-order, log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-redelivery, queue-no-vanish, queue-attempts, queue-counts]
bounds: {unavailable_s_max: 12}
