name: slow-sync
shows: Slow disk syncs delay acknowledgements but cause no election.
duration: 26
faults:
  - {fault: slow-sync, target: leader, delay_ms: 250, at: 4, lasts: 6}
  - {fault: slow-sync, target: all, delay_ms: 100, at: 14, lasts: 6}
bounds: {elections_max: 0}
