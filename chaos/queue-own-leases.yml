name: queue-own-leases
shows: With per-message leases, late acknowledgements and several leased messages per key, leader failures never give a message to two workers or reorder a key.
duration: 26
workloads:
  - {workload: produce, producers: 1, rate: 15, keys: 8}
  - {workload: work-queue, workers: 2, late: 0, deserters: 1, lease_ms: 1500, own_leases: true, late_acks: true}
  - {workload: work-queue, workers: 2, late: 0, deserters: 0, lease_ms: 1500, own_leases: true, late_acks: true,
     ordered: true, key_run_max: 5}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 6, lasts: 4}
  - {fault: pause, target: leader, at: 16, lasts: 4}
minimum: {acknowledged: 200}
