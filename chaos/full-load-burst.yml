name: full-load-burst
shows: While one tenant sends far more than the nodes can carry, a quiet tenant is served, and no election takes place.
duration: 20
cluster: {limits: {checkpoint_bytes: 8388608}}
workloads:
  - {workload: produce, producers: 1, rate: 50}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: burst, in_flight: 5000, partitions: 24, at: 5, lasts: 12}
bounds: {unavailable_s_max: 3, elections_max: 0}
