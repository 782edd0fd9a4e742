name: read-error-outage
shows: A node whose disk refuses to read its database for a while gets all its replicas back automatically.
duration: 45
cluster: {partitions: 16}
workloads:
  # At this rate, the logs stay in RocksDB.
  - {workload: produce, producers: 1, rate: 20}
  - {workload: newest, rate: 20}
  - {workload: consume}
  - {workload: latest}
one_at_a_time: true
faults:
  - {fault: rolling-restart, nodes: [1], at: 12, lasts: 0}  # a stop writes table files
  # A node verifies its replicas ten seconds after a start.
  - {fault: read-error, when: run, target: 1, at: 13, lasts: 14}
