name: pause-leader
shows: A leader that is paused past an election and resumes as a stale leader does no harm.
duration: 26
faults:
  - {fault: pause, target: leader, at: 4, lasts: 6}
  - {fault: pause, target: leader, at: 16, lasts: 5}
