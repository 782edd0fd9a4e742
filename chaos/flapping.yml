name: flapping
shows: No acknowledged record is lost when a node's links go down and up at about the period of an election.
duration: 40
settle: 12
faults:
  - {fault: cut, shape: isolate, target: leader, repeat: {begin: 4, end: 36, lasts: [1.0, 2.5], pause: [1.0, 2.5]}}
minimum: {faults: 4}
