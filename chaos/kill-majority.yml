name: kill-majority
shows: Nothing is acknowledged without a quorum, and no acknowledged record is missing when the quorum returns.
duration: 22
faults:
  - {fault: kill, target: majority, at: 5, lasts: 8}
bounds: {unavailable_s_min: 4, leader_s: 15, acknowledged_s: 15}  # allows time for the killed nodes to restart
