name: amqp-cut-off-node
shows: A node that RabbitMQ's clients still reach, and other nodes do not, confirms nothing that is not safe; the clients of the others go on.
duration: 26
cluster: {partitions: 1}
workloads:
  - {workload: amqp}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: cut, shape: isolate, target: leader, at: 5, lasts: 18}
# Without real-time-order, which needs the offsets that confirms do not tell.
checks: [offset-agreement, no-duplicate, no-lost-write, delivered, no-phantom, producer-order, poll-order, no-dirty-read,
  latest-offset, epoch-order, log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-redelivery, queue-no-vanish, queue-attempts, queue-counts]
bounds: {unavailable_s_max: 12}
