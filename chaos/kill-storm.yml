name: kill-storm
shows: No acknowledged record is lost when nodes are killed at random times, even while others are recovering.
duration: 45
settle: 15
faults:
  - {fault: kill, target: random, repeat: {begin: 3, end: 42, lasts: [0.2, 3], pause: [0.2, 3]}}
minimum: {faults: 5}
bounds: {leader_s: 15, acknowledged_s: 15}  # allows time for the killed nodes to restart
