name: group-lost-members
shows: Members that are killed, paused past their session timeout or cut off lose their partitions and cannot commit late.
duration: 32
workloads:
  - {workload: produce, producers: 1, rate: 60}
  - {workload: group, members: 4, zombies: 0, session_timeout_ms: 1500, life_ms: 20000, processes: true}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: workers, manner: kill, count: 2, at: 3, lasts: 1}
  - {fault: workers, manner: pause, count: 2, at: 9, lasts: 4}
  - {fault: workers, manner: cut, count: 2, at: 16, lasts: 5}
  - {fault: workers, manner: pause, count: 2, at: 24, lasts: 4}
  - {fault: kill, target: leader, at: 25, lasts: 4}
minimum: {acknowledged: 300}
