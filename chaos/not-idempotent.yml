name: not-idempotent
shows: A producer without idempotence never gets a failure for a stored record, or a success for one that was not stored.
duration: 34
workloads:
  - {workload: produce, producers: 4, rate: 200, idempotent: false, delivery_timeout_ms: 4000}
  - {workload: produce, producers: 2, rate: 60, idempotent: false, acks: quorum, delivery_timeout_ms: 4000}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 3}
  - {fault: pause, target: leader, at: 14, lasts: 4}
  - {fault: cut, shape: isolate, target: leader, at: 24, lasts: 6}
