name: direct-writes
shows: Batches that go straight to their segment files survive power cuts, crashes and a move, beside tiered storage, a continuous backup and a mirror.
duration: 45
settle: 10
cluster: {nodes: 4, partitions: 1}
workloads:
  # An append of at least 256 KiB is a direct write. The small records in between form a tail, which it takes along.
  - {workload: produce, producers: 1, rate: 3, value_bytes: 300000}
  - {workload: produce, producers: 1, rate: 30}
  - {workload: consume}
  - {workload: latest}
storage: {fill_bytes: 8MiB, backup_interval_s: 5}
faults:
  - {fault: power-cut, target: leader, at: 5, lasts: 2}
  - {fault: die, where: before-sync, target: follower, at: 15, lasts: 2}
  - {fault: move-replicas, at: 23, lasts: 5}
  - {fault: power-cut, target: all, at: 33, lasts: 2}
bounds: {leader_s: 15, acknowledged_s: 20}  # allows time for the killed nodes to restart
