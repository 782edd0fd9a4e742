name: ring
shows: No acknowledged record is lost when each of five nodes reaches only its two neighbours and sees a different majority; with Toxiproxy, the clients of all nodes also go on.
cluster: {nodes: 5, replicas: 5, partitions: 1}
duration: 30
workloads:
  - {workload: produce, topic: spread, producers: 1, rate: 20}
  - {workload: transactions, users: 5, rate: 5, records: 2}
  - {workload: produce, producers: 1, rate: 2}
  - {workload: amqp, publishers: 5, consumers: 5, rate: 5}
  - {workload: sqs, senders: 5, workers: 10, rate: 5, timeout_s: 60}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: cut, shape: ring, target: leader, at: 5, lasts: 14}
