name: minority-majority
shows: When clients reach both sides of a network partition, the minority returns errors instead of wrong results.
# All client links stay up, so clients reach the minority node, whose responses must be correct.
duration: 30
workloads:
  - {workload: produce, producers: 4, rate: 200, batch: 3, delivery_timeout_ms: 6000}
  - {workload: produce, producers: 2, rate: 60, idempotent: false, delivery_timeout_ms: 3000}
  - {workload: consume, consumers: 2}
  - {workload: latest, every_ms: 150}
faults:
  - {fault: cut, shape: isolate, target: 1, at: 4, lasts: 7}
  - {fault: cut, shape: isolate, target: leader, at: 18, lasts: 7}
