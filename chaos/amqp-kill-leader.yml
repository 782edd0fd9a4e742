name: amqp-kill-leader
shows: Programs written for RabbitMQ lose no confirmed message, and get none again whose acknowledgement was safe, when the leader dies with their connections.
duration: 24
cluster: {partitions: 1}
workloads:
  - {workload: amqp}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 14, lasts: 4}
# Without real-time-order, which needs the offsets that confirms do not tell.
checks: [offset-agreement, no-duplicate, no-lost-write, delivered, no-phantom, producer-order, poll-order, no-dirty-read,
  latest-offset, epoch-order, log-start, replicas-equal, metadata-versions, assignments, incarnations, resources, liveness,
  queue-tokens, queue-no-redelivery, queue-no-vanish, queue-attempts, queue-counts]
