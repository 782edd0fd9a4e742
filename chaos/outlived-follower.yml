name: outlived-follower
shows: A node that was down or cut off until the other logs were trimmed past its position recovers from a snapshot and counts towards the quorum again.
cluster: {retention_bytes: 20000}
duration: 70
settle: 12
workloads:
  - {workload: produce, producers: 2, rate: 200, value_bytes: 200}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: outlive, manner: cut, target: follower, at: 6, lasts: 20}
  - {fault: outlive, manner: kill, target: leader, at: 40, lasts: 20}
