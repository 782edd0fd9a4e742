name: queue-effectively-once
shows: Workers that acknowledge and publish atomically produce exactly one result per message, even when workers or leaders die or are cut off.
duration: 30
workloads:
  - {workload: produce, producers: 1, rate: 9}
  - {workload: produce, producers: 1, rate: 3, deliver_after_ms: 2500}
  - {workload: work-queue, workers: 4, late: 1, deserters: 0, lease_ms: 1500, attempts_max: 8, processes: true, ack_and_publish: true}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: workers, manner: kill, count: 2, at: 3, lasts: 1}
  - {fault: kill, target: leader, at: 6, lasts: 4}
  - {fault: cut, shape: isolate, target: leader, at: 14, lasts: 6}
  - {fault: kill, target: leader, at: 24, lasts: 4}
  - {fault: workers, manner: kill, count: 2, at: 25, lasts: 1}
minimum: {acknowledged: 300, faults: 5}
