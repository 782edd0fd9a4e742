name: bridge
shows: When two halves are connected through only one node, no node leads both and no acknowledged record is lost.
cluster: {nodes: 5, replicas: 5}
duration: 30
faults:
  - {fault: cut, shape: bridge, target: leader, at: 5, lasts: 14}
