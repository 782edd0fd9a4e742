name: full-load-kill-leader
shows: At full load, a killed leader is replaced, catches up after its restart, and no acknowledged record is lost.
duration: 20
cluster: {limits: {checkpoint_bytes: 8388608}}
workloads:
  - {workload: produce, rate: max, batch: 10, value_bytes: 1000}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 10}
bounds: {unavailable_s_max: 6}
