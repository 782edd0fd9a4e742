name: full-load-slow-disk
shows: At full load, a node with a very slow disk gives up its leaderships, and the other two continue without it.
duration: 24
cluster: {limits: {checkpoint_bytes: 8388608}}
workloads:
  - {workload: produce, rate: max, batch: 10, value_bytes: 1000}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: slow-sync, target: leader, delay_ms: 5000, at: 5, lasts: 16}
bounds: {unavailable_s_max: 8}
