name: die-at-write
shows: A node that dies while it writes a vote, its applied state or a log truncation loses nothing.
duration: 28
settle: 8
faults:
  # The remaining nodes elect a leader.
  - {fault: die, write: hard-state, where: before-sync, target: follower, at: 2, lasts: 2}
  - {fault: kill, target: leader, at: 2, lasts: 2}
  # An isolated leader appends records for about a second, and has to truncate them afterwards.
  - {fault: die, write: log-truncation, where: before-write, target: leader, at: 13, lasts: 5}
  - {fault: cut, shape: isolate, target: leader, at: 13, lasts: 5}
  - {fault: die, write: applied-state, where: before-write, target: leader, at: 25, lasts: 1}
