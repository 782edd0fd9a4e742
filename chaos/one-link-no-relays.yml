# Relays hide this cut from Raft, which must be safe without them.
name: one-link-no-relays
shows: Without relays, leadership does not flap when one link among three nodes is cut and both of its ends still see a majority.
cluster: {limits: {relayed_connections: 0}}
duration: 28
faults:
  - {fault: cut, shape: one-link, target: leader, at: 5, lasts: 14}
bounds: {unavailable_s_max: 4, elections_max: 3}
