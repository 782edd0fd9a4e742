name: group-storm
shows: Members that join and leave constantly while a leader dies never share a partition and commit only processed records.
duration: 24
workloads:
  - {workload: produce, producers: 1, rate: 60}
  - {workload: group, members: 6, zombies: 0, life_ms: 2500}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 8, lasts: 4}
minimum: {acknowledged: 300}
