name: kill-follower
shows: A follower that is killed and restarted catches up from the log, with little effect on the load.
duration: 18
faults:
  - {fault: kill, target: follower, at: 4, lasts: 6}
bounds: {unavailable_s_max: 4}
