name: sync-error
shows: A node stops after a single fdatasync failure, and does not acknowledge the data that it could not sync.
duration: 26
faults:
  - {fault: sync-error, target: leader, at: 5, lasts: 4}
  - {fault: sync-error, target: follower, at: 15, lasts: 4}
