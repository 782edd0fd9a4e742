name: newest-kill-leader
shows: A compacted topic keeps the latest value per key when nodes die during log compaction.
duration: 24
workloads:
  - {workload: newest}
  - {workload: produce, rate: 50}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 4, lasts: 3}
  - {fault: kill, target: 1, at: 11, lasts: 3}
  - {fault: kill, target: 2, at: 18, lasts: 3}
minimum: {acknowledged: 300}
