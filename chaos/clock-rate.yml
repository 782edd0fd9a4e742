name: clock-rate
shows: Wall and monotonic clocks that run at double or half speed cause at most a change of leader.
duration: 30
faults:
  - {fault: clock-rate, target: leader, rate: 2.0, at: 4, lasts: 6}
  - {fault: clock-rate, target: follower, rate: 0.5, at: 14, lasts: 8}
bounds: {elections_max: 2}
