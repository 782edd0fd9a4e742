name: queue-isolated-leader
shows: A leader that is cut off while workers hold its messages confirms only committed acknowledgements and grants only committed leases.
duration: 24
workloads:
  - {workload: produce, producers: 1, rate: 60}
  - {workload: work-queue, workers: 3, late: 1, deserters: 1}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: cut, shape: isolate, target: leader, at: 6, lasts: 10}
minimum: {acknowledged: 300}
