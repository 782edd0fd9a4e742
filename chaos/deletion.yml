name: deletion
shows: A node that has lost a database file does not act as if its data were complete.
duration: 26
faults:
  - {fault: damage, what: delete, file: wal, target: follower, at: 6, lasts: 2}
