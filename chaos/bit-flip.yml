name: bit-flip
shows: A flipped bit in the write-ahead log of a stopped node never corrupts a vote or a record.
duration: 26
faults:
  - {fault: damage, what: flip, file: wal, target: follower, at: 6, lasts: 2}
