name: packets-one-link
shows: Clients of all protocols go on at every node while one of the leader's links drops all packets.
duration: 22
settle: 15
cluster: {partitions: 1}
workloads:
  - {workload: produce, topic: spread, producers: 1, rate: 10, value_bytes: 2000}
  - {workload: transactions, users: 4, rate: 4, records: 2}  # with four, each node coordinates one
  - {workload: kafka, producers: 1, rate: 2, members: 1, life_ms: 1h, session_timeout_ms: 45s}  # Kafka's default
  - {workload: amqp, rate: 3, value_bytes: 2000, life_ms: 6s}
  - {workload: sqs, rate: 3, workers: 6, life_ms: 6s, timeout_s: 60}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: packets, shape: one-link, target: leader, at: 6, lasts: 16}
minimum: {acknowledged: 300}
