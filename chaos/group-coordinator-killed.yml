name: group-coordinator-killed
shows: Committed offsets are never lost or rolled back when each node, and so the group coordinator, is killed in turn.
duration: 30
workloads:
  - {workload: produce, producers: 1, rate: 60}
  - {workload: group, members: 3, zombies: 1}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: coordinator, at: 4, lasts: 3}
  - {fault: kill, target: coordinator, at: 13, lasts: 3}
  - {fault: kill, target: coordinator, at: 22, lasts: 3}
minimum: {acknowledged: 300}
