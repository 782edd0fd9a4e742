name: interrupted-snapshot
shows: A node that is killed repeatedly while it fetches snapshots restarts in the old or the new state, and recovers.
cluster: {retention_bytes: 20000, snapshot_bytes_per_s: 20000}
duration: 60
settle: 12
workloads:
  - {workload: produce, producers: 2, rate: 200, value_bytes: 200}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: outlive, manner: kill, target: leader, interrupt: 3, at: 6, lasts: 20}
