name: clock-jump
shows: Wall clock jumps of an hour and a year, forwards and backwards, cause no election and lose no record.
duration: 28
faults:
  - {fault: clock-jump, target: leader, offset_s: 3600, at: 4, lasts: 4}
  - {fault: clock-jump, target: leader, offset_s: -3600, at: 11, lasts: 4}
  - {fault: clock-jump, target: all, offset_s: 31536000, at: 18, lasts: 4}
bounds: {elections_max: 0}
