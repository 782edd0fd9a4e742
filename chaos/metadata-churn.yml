name: metadata-churn
shows: Topics that are created and deleted while nodes die exist exactly when they should.
duration: 50
workloads:
  - {workload: churn, clients: 3, names: 4, every_ms: 250}
  - {workload: produce, producers: 1, rate: 60}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: controller, at: 5, lasts: 3}
  - {fault: kill, target: controller, at: 18, lasts: 3}
  - {fault: cut, shape: isolate, target: controller, at: 32, lasts: 6}
minimum: {acknowledged: 200}
