name: full-load-isolate-leader
shows: At full load, the majority continues without an isolated leader, and no acknowledged record is lost.
duration: 20
cluster: {limits: {checkpoint_bytes: 8388608}}
workloads:
  - {workload: produce, rate: max, batch: 10, value_bytes: 1000}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: cut, shape: isolate, target: leader, at: 5, lasts: 12}
bounds: {unavailable_s_max: 8}
