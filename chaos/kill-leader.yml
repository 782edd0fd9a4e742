name: kill-leader
shows: Killing the leader with SIGKILL under load neither loses nor reorders acknowledged records.
duration: 20
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 13, lasts: 4}
