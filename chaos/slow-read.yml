name: slow-read
shows: Slow disk reads delay readers but do not depose leaders.
duration: 30
faults:
  - {fault: slow-read, target: leader, delay_ms: 60, at: 5, lasts: 18}
bounds: {elections_max: 4}
