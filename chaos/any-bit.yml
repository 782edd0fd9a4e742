# Run it longer for more trials, here about 200: raftmq chaos run any-bit --duration 7m
name: any-bit
shows: With bits flipping in files of every kind on one, two and three nodes, and a disk that is unreadable for a while, no node stays down, no record is lost, and the replicas end up equal.
duration: 75
settle: 15s
cluster: {partitions: 1}
workloads:
  - {workload: produce, producers: 1, rate: 20}
  - {workload: work-queue, workers: 2}
  - {workload: transactions, users: 2, rate: 4, records: 2}
  - {workload: newest, rate: 20}
  - {workload: consume}
  - {workload: latest}
one_at_a_time: true
faults:
  - {fault: rolling-restart, at: 4, lasts: 0}  # a stop writes table files
  - {fault: flip-bit, target: random, repeat: {begin: 5, end: 75, lasts: [1, 1], pause: [2, 8], hits: 2}}
  - {fault: flip-bit, target: majority, repeat: {begin: 5, end: 75, lasts: [1, 1], pause: [2, 8], hits: 2}}
  - {fault: flip-bit, target: all, repeat: {begin: 5, end: 75, lasts: [1, 1], pause: [2, 8], hits: 2}}
  # A node verifies its files ten seconds after a start, and must not take what it cannot read for damage.
  - {fault: read-error, when: run, target: 3, at: 4.5, lasts: 13}
  - {fault: kill, target: 3, at: 19, lasts: 1}
  # A start reads most files.
  - {fault: kill, target: random, repeat: {begin: 20, end: 75, lasts: [1, 1], pause: [12, 20]}}
minimum: {faults: 8}
bounds: {leader_s: 15, acknowledged_s: 15}  # allows time for the killed nodes to restart
