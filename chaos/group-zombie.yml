name: group-zombie
shows: Members that resume after their session has expired cannot commit offsets.
duration: 26
workloads:
  - {workload: produce, producers: 1, rate: 60}
  - {workload: group, members: 1, zombies: 4, session_timeout_ms: 1500}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: pause, target: leader, at: 12, lasts: 4}
minimum: {acknowledged: 300}
