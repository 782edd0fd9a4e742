# The program is given only the first node's address.
shows: The client finds the other nodes, and goes on while the only one that it was told of is dead.
application: {login: password}
duration: 13s
faults:
  - {fault: kill, target: 1, at: 1s, lasts: 12s}
