shows: The client loses and duplicates no record while every node restarts in turn.
application: {login: password}
duration: 2s
faults:
  - {fault: rolling-restart, at: 0.5s, lasts: 0s}
