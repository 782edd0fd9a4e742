name: power-cut
shows: When all nodes lose power at once, every acknowledged record is recovered from their disks.
duration: 30
faults:
  - {fault: power-cut, target: all, at: 5, lasts: 2}
  - {fault: power-cut, target: leader, at: 18, lasts: 3}
bounds: {leader_s: 15, acknowledged_s: 15}  # allows time for the killed nodes to restart
