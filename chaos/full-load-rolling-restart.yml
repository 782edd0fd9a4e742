name: full-load-rolling-restart
shows: At full load, each node transfers its leaderships, exits cleanly and catches up, and writes continue.
duration: 30
cluster: {limits: {checkpoint_bytes: 8388608}}
workloads:
  - {workload: produce, rate: max, batch: 10, value_bytes: 1000}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: rolling-restart, at: 5, lasts: 20}
bounds: {unavailable_s_max: 5}
