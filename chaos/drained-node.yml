name: drained-node
shows: Draining a node under load and undraining it loses no record and keeps the partitions available.
cluster: {nodes: 4}
duration: 40
faults:
  - {fault: drain-node, target: leader, at: 4, lasts: 12}
bounds: {unavailable_s_max: 8}
