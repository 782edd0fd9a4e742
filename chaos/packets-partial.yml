name: packets-partial
shows: Clients of all protocols go on at every node while links are silent, refused in one direction, or drop large packets.
duration: 172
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
# In the gaps, AMQP and SQS clients return to their own nodes.
faults:
  - {fault: packets, shape: one-link, target: follower, at: 6, lasts: 16}
  - {fault: packets, shape: one-way, manner: refuse, target: 1, at: 36, lasts: 16}
  - {fault: packets, shape: one-way, manner: refuse, target: 2, at: 66, lasts: 16}
  - {fault: packets, shape: one-way, manner: refuse, target: 3, at: 96, lasts: 16}
  - {fault: packets, shape: cycle, at: 126, lasts: 16}
  - {fault: packets, shape: one-link, manner: mtu, target: leader, at: 156, lasts: 16}
