name: wiped-directory
shows: A node with an empty data directory does not vote under its old identity.
duration: 26
faults:
  - {fault: damage, what: wipe, target: follower, at: 6, lasts: 2}
