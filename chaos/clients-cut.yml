name: clients-cut
shows: Clients that cannot reach the leader continue through other nodes.
duration: 24
faults:
  - {fault: cut, shape: clients, target: leader, at: 5, lasts: 10}
bounds: {unavailable_s_max: 7}
