name: refused
shows: The cluster recovers when the leader's connections are closed and new ones are refused.
duration: 24
faults:
  - {fault: cut, shape: isolate, manner: refuse, target: leader, at: 5, lasts: 8}
