name: amqp-paused-node
shows: A node that stands still for longer than a lease, while RabbitMQ's clients hold its messages, loses none, and calls no acknowledgement safe that came too late.
duration: 26
cluster: {partitions: 1}
workloads:
  - {workload: amqp}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: pause, target: leader, at: 5, lasts: 18}
# Without real-time-order, which needs the offsets that confirms do not tell.
checks: [offset-agreement, no-duplicate, no-lost-write, delivered, no-phantom, producer-order, poll-order, no-dirty-read,
  latest-offset, epoch-order, log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-redelivery, queue-no-vanish, queue-attempts, queue-counts]
