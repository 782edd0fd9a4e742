name: zombie-producer
shows: Only the latest owner of a producer id can write, even across a change of leader.
duration: 30
workloads:
  - {workload: zombie, takeover_ms: 1500, every_ms: 20}
  - {workload: zombie, takeover_ms: 2500, every_ms: 30}
  - {workload: produce, producers: 1, rate: 60}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: pause, target: leader, at: 6, lasts: 5}
  - {fault: kill, target: leader, at: 17, lasts: 4}
