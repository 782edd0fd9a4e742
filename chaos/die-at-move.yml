name: die-at-move
shows: A node that dies while it installs a snapshot or writes a membership change restarts in either the old or the new state.
cluster: {nodes: 4, retention_bytes: 20000}
duration: 36
settle: 8
workloads:
  - {workload: produce, producers: 2, rate: 200, value_bytes: 200}
  - {workload: consume}
  - {workload: latest}
faults:
  # The node stays down until the other logs are trimmed past its position, and then fetches snapshots.
  - {fault: die, write: snapshot-install, where: before-sync, target: leader, at: 2, lasts: 1}
  - {fault: outlive, manner: kill, target: leader, at: 2, lasts: 1}
  - {fault: move-replicas, at: 16, lasts: 18}
  - {fault: die, write: membership-change, where: before-write, target: leader, at: 16, lasts: 1}
  - {fault: die, write: membership-change, where: before-sync, target: follower, at: 22, lasts: 1}
