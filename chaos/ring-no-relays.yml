# Relays hide this cut from Raft, which must be safe without them.
name: ring-no-relays
shows: Without relays, no acknowledged record is lost when each of five nodes reaches only its two neighbours and sees a different majority.
cluster: {nodes: 5, replicas: 5, limits: {relayed_connections: 0}}
duration: 30
faults:
  - {fault: cut, shape: ring, target: leader, at: 5, lasts: 14}
