name: starved-cluster
shows: When all nodes compete for CPU time with busy processes, leaders keep their partitions and producers get responses.
duration: 50
faults:
  - {fault: starve, manner: hogs, hogs: 12, target: all, at: 4, lasts: 36}
bounds: {unavailable_s_max: 8, elections_max: 1}
