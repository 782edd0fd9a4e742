name: queue-ordered
shows: A group that is ordered by key keeps that order when leaders die and workers abandon messages.
duration: 26
workloads:
  - {workload: produce, producers: 1, rate: 50, keys: 24}
  - {workload: work-queue, workers: 3, late: 1, deserters: 1, lease_ms: 1500, ordered: true}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 6, lasts: 4}
  - {fault: pause, target: leader, at: 16, lasts: 4}
minimum: {acknowledged: 250}
