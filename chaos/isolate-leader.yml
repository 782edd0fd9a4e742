name: isolate-leader
shows: An isolated leader steps down, the majority continues, and no acknowledged record is lost.
duration: 24
faults:
  - {fault: cut, shape: isolate, target: leader, at: 5, lasts: 12}
bounds: {unavailable_s_max: 8}
