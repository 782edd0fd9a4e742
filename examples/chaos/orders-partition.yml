name: orders-partition
shows: Every order is billed exactly once, and billing goes on, when the network cuts the queue's leader off.
duration: 13s
settle: 1s
application:
  processes:
    - {name: shop, command: '${RAFTMQ_CHAOS_PYTHON} orders.py shop', role: producer}
    - {name: worker, command: '${RAFTMQ_CHAOS_PYTHON} orders.py idempotent-worker'}
  queues:
    - {topic: orders, group: billing}
  check: '${RAFTMQ_CHAOS_PYTHON} orders.py check'
faults:
  - {fault: cut, shape: isolate, target: leader, at: 1s, lasts: 12s}
bounds: {wait_s_max: 10s}
