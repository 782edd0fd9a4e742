name: kill-all
shows: No acknowledged record is lost when all nodes are killed at once.
duration: 22
faults:
  - {fault: kill, target: all, at: 5, lasts: 3}
  - {fault: kill, target: all, at: 14, lasts: 3}
bounds: {leader_s: 15, acknowledged_s: 15}  # allows time for the killed nodes to restart
