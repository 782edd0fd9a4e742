# Run it for as long as you like: raftmq chaos run mixed --duration 2h
# To test real upgrades, add --previous-release with the raftmq executable of the last release.
# To begin with more data on each node, add --fill 5GB.
# To load the nodes to two thirds of what they can carry, add --rate '0.67x max'.
name: mixed
shows: All four protocols, transactions, share groups, compaction, retention, tiered storage, backups and a mirror work together under random faults, partial partitions, read errors, damage, bursts, upgrades and node operations, and resource usage levels off.
duration: 10m
settle: 15s
cluster: {nodes: 4, partitions: 1}
workloads:
  # --rate applies to this one. It has its own topic, because the SQS and AMQP workers could not keep up with it.
  - {workload: produce, topic: load, rate: 20, batch: 10}
  - {workload: produce, producers: 1, rate: 5}
  - {workload: transactions, users: 4, rate: 4, records: 2}
  - {workload: kafka, producers: 1, rate: 5, share_members: 1}
  - {workload: amqp, publishers: 1, consumers: 2, rate: 5}
  - {workload: sqs, senders: 1, workers: 10, rate: 2}
  - {workload: newest, rate: 4}
  - {workload: consume}
  - {workload: latest}
storage: {fill_bytes: 64MiB}
one_at_a_time: true
faults:
  - {fault: upgrade, nodes: [1, 3], at: 10s}
  - {fault: upgrade, nodes: [2, 4], at: 55s}
  - {fault: upgrade, to: previous, at: 100s}
  # Resource usage must level off after this upgrade.
  - {fault: upgrade, raise_version: true, at: 160s}
  # Every node gets damaged records. It finds them when it verifies its disk after the restart.
  - {fault: bit-rot, target: all, at: 165s, lasts: 0}
  - {fault: rolling-restart, at: 166s, lasts: 0}
  # After that, nodes 3 and 4 restart only if a flipped bit stops them, so that a leak has the rest of the run to show.
  - {fault: rolling-restart, nodes: [1, 2], repeat: {begin: 5m, end: 10m, lasts: [1s, 2s], pause: [4m, 8m]}}
  - {fault: kill, target: 1, repeat: {begin: 5s, end: 10m, lasts: [1s, 6s], pause: [1m, 3m]}}
  - {fault: pause, target: leader, repeat: {begin: 20s, end: 10m, lasts: [2s, 6s], pause: [1m, 2m]}}
  - {fault: cut, shape: isolate, target: leader, repeat: {begin: 35s, end: 10m, lasts: [3s, 8s], pause: [1m, 2m]}}
  - {fault: move-replicas, repeat: {begin: 50s, end: 10m, lasts: [2s, 6s], pause: [1m, 3m]}}
  - {fault: kill, target: 2, repeat: {begin: 65s, end: 10m, lasts: [1s, 6s], pause: [1m, 3m]}}
  - {fault: pause, target: coordinator, repeat: {begin: 80s, end: 10m, lasts: [2s, 6s], pause: [1m, 3m]}}
  # A drained node stays empty, so the first drain comes after the damage.
  - {fault: drain-node, target: random, repeat: {begin: 175s, end: 10m, lasts: [5s, 10s], pause: [3m, 6m]}}
  # An earlier release may not survive or support these, so they come after the last upgrade.
  - {fault: move-replicas, resize: true, repeat: {begin: 170s, end: 10m, lasts: [2s, 6s], pause: [3m, 5m]}}
  - {fault: flip-bit, target: random, repeat: {begin: 180s, end: 10m, lasts: [1s, 2s], pause: [1m, 2m]}}
  - {fault: burst, partitions: 4, repeat: {begin: 190s, end: 10m, lasts: [5s, 10s], pause: [2m, 4m]}}
  - {fault: cut, shape: one-link, target: leader, repeat: {begin: 200s, end: 10m, lasts: [5s, 12s], pause: [2m, 4m]}}
  - {fault: cut, shape: bridge, target: leader, repeat: {begin: 230s, end: 10m, lasts: [5s, 12s], pause: [3m, 5m]}}
  - {fault: read-error, when: run, target: 1, repeat: {begin: 260s, end: 10m, lasts: [11s, 14s], pause: [3m, 5m]}}
  - {fault: read-error, when: start, target: 2, repeat: {begin: 320s, end: 10m, lasts: [1s, 3s], pause: [4m, 6m]}}
also: [growth]
minimum: {faults: 5, repeats_fired: 0.75}
bounds: {leader_s: 15s, acknowledged_s: 30s}
