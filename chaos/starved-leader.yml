name: starved-leader
shows: A leader that gets a tenth of a CPU is slow or is replaced, and does no harm.
duration: 34
faults:
  - {fault: starve, manner: throttle, target: leader, at: 4, lasts: 10}
  - {fault: starve, manner: hogs, hogs: 6, target: leader, at: 20, lasts: 8}
bounds: {unavailable_s_max: 7}
