name: queue-paused-worker
shows: Workers that sleep past their leases do not block messages, and cannot acknowledge those that they no longer hold.
duration: 24
workloads:
  - {workload: produce, producers: 1, rate: 60}
  - {workload: work-queue, workers: 2, late: 5, deserters: 3, lease_ms: 1500, attempts_max: 3}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: pause, target: leader, at: 8, lasts: 5}
minimum: {acknowledged: 300}
