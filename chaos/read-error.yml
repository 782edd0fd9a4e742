name: read-error
shows: A node that cannot read its files refuses to start or returns errors, and never treats the data as absent.
duration: 44
faults:
  - {fault: read-error, when: start, target: follower, at: 5, lasts: 6}
  - {fault: read-error, when: serve, target: leader, count: 4, at: 20, lasts: 16}
