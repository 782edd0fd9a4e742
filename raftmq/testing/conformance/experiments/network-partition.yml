shows: The client leaves a node that has gone silent, although its connections stay open.
application: {login: certificate}
duration: 15s
faults:
  - {fault: cut, shape: isolate, target: 1, at: 0.5s, lasts: 14s}
  - {fault: cut, shape: clients, target: 1, at: 0.5s, lasts: 14s}
