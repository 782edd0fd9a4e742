name: slow-consumers
shows: Consumers that request everything and read nothing do not affect other clients.
duration: 30
workloads:
  - {workload: produce, producers: 3, rate: 300, value_bytes: 4000}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: slow-consumers, consumers: 24, at: 4, lasts: 18}
bounds: {unavailable_s_max: 8, elections_max: 0}
