name: truncation
shows: A node that has lost the second half of its write-ahead log catches up before it counts towards a quorum.
duration: 26
faults:
  - {fault: damage, what: truncate, file: wal, target: follower, at: 6, lasts: 2}
