name: pause-follower
shows: A paused follower delays acknowledgements only until it leaves the in-sync replicas, and catches up when it resumes.
duration: 22
faults:
  - {fault: pause, target: follower, at: 5, lasts: 8}
bounds: {unavailable_s_max: 6}
