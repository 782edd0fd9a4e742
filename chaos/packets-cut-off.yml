name: packets-cut-off
shows: Clients of all protocols leave a node that is isolated, cannot be dialled or cannot dial, and resume after a total partition.
duration: 202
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
  - {fault: packets, shape: isolate, target: leader, at: 6, lasts: 16}
  - {fault: packets, shape: isolate, target: controller, at: 36, lasts: 16}
  - {fault: packets, shape: no-way-in, target: leader, at: 66, lasts: 16}
  - {fault: packets, shape: no-way-in, target: controller, at: 96, lasts: 16}
  - {fault: packets, shape: no-way-out, target: leader, at: 126, lasts: 16}
  - {fault: packets, shape: no-way-out, target: controller, at: 156, lasts: 16}
  - {fault: packets, shape: all-links, at: 186, lasts: 16}
