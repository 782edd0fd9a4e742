name: ring
shows: No acknowledged record is lost when each of five nodes reaches only its two neighbours and sees a different majority.
cluster: {nodes: 5, replicas: 5}
duration: 30
faults:
  - {fault: cut, shape: ring, target: leader, at: 5, lasts: 14}
