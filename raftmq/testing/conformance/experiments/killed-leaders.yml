shows: The client fails over while a partition's leader is dead, and survives the loss of the group's coordinator.
application: {login: password}
duration: 17s
one_at_a_time: true
faults:
  - {fault: kill, target: coordinator, at: 0.5s, lasts: 2s}
  - {fault: kill, target: leader, at: 5s, lasts: 12s}
