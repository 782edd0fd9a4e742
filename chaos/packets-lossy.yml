name: packets-lossy
shows: Clients of all protocols go on through packet loss, and behind firewalls that forget idle connections.
duration: 52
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
  - {fault: packets, shape: all-links, manner: loss, loss: 0.05, at: 6, lasts: 16}
  - {fault: packets, shape: all-links, manner: forget, idle_ms: 4s, at: 36, lasts: 16}
bounds: {wait_s_max: 10}
