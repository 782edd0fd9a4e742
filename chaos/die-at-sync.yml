name: die-at-sync
shows: A node that dies between a write and its sync, between a sync and its response, or in the middle of a write loses nothing.
duration: 34
faults:
  - {fault: die, where: before-sync, target: leader, at: 4, lasts: 3}
  - {fault: die, where: after-sync, target: leader, at: 12, lasts: 3}
  - {fault: die, where: in-write, target: leader, at: 20, lasts: 3}
  - {fault: die, where: before-sync, target: follower, at: 28, lasts: 2}
