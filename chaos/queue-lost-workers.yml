name: queue-lost-workers
shows: Messages held by workers that are killed, paused past their leases or cut off are redelivered to other workers.
duration: 32
workloads:
  - {workload: produce, producers: 1, rate: 60}
  - {workload: work-queue, workers: 4, late: 0, deserters: 0, lease_ms: 1500, attempts_max: 6, processes: true}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: workers, manner: kill, count: 2, at: 3, lasts: 1}
  - {fault: workers, manner: pause, count: 2, at: 9, lasts: 4}
  - {fault: workers, manner: cut, count: 2, at: 16, lasts: 5}
  - {fault: workers, manner: pause, count: 2, at: 24, lasts: 4}
  - {fault: kill, target: leader, at: 25, lasts: 4}
minimum: {acknowledged: 300}
