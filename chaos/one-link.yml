name: one-link
shows: Leadership does not flap when one link among three nodes is cut and both of its ends still see a majority; with Toxiproxy, the clients of all nodes also go on.
cluster: {partitions: 1}
duration: 28
workloads:
  - {workload: produce, topic: spread, producers: 1, rate: 20}
  - {workload: transactions, users: 4, rate: 4, records: 2}  # with four, each node coordinates one
  - {workload: produce, producers: 1, rate: 2}
  - {workload: amqp, rate: 3}
  - {workload: sqs, workers: 6, rate: 3, timeout_s: 60}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: cut, shape: one-link, target: leader, at: 5, lasts: 14}
bounds: {unavailable_s_max: 4, elections_max: 3}
