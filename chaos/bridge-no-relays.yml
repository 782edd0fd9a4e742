# Relays hide this cut from Raft, which must be safe without them.
name: bridge-no-relays
shows: Without relays, when two halves are connected through only one node, no node leads both and no acknowledged record is lost.
cluster: {nodes: 5, replicas: 5, limits: {relayed_connections: 0}}
duration: 30
faults:
  - {fault: cut, shape: bridge, target: leader, at: 5, lasts: 14}
