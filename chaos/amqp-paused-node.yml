name: amqp-paused-node
shows: A node that is paused for longer than a lease while AMQP clients hold its messages loses none, and confirms no acknowledgement that came too late.
duration: 26
cluster: {partitions: 1}
workloads:
  - {workload: amqp}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: pause, target: leader, at: 5, lasts: 18}
# real-time-order is left out, because publisher confirms carry no offsets.
checks: [offset-agreement, no-duplicate, no-lost-write, delivered, no-phantom, producer-order, poll-order, no-dirty-read,
  latest-offset, epoch-order, log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-redelivery, queue-no-vanish, queue-attempts, queue-counts]
