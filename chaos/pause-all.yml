name: pause-all
shows: The cluster recovers after all nodes are paused at once.
duration: 20
faults:
  - {fault: pause, target: all, at: 5, lasts: 6}
