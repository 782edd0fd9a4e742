name: orders-idempotent
shows: Every order is billed exactly once when the worker and the queue's leader are killed.
duration: 12s
settle: 1s
application:
  processes:
    - {name: shop, command: '${RAFTMQ_CHAOS_PYTHON} orders.py shop', role: producer}
    - {name: worker, command: '${RAFTMQ_CHAOS_PYTHON} orders.py idempotent-worker'}
  queues:
    - {topic: orders, group: billing}
  check: '${RAFTMQ_CHAOS_PYTHON} orders.py check'
faults:
  - {fault: application, process: worker, when: acknowledging, at: 0.5s, lasts: 0.5s}
  - {fault: kill, target: leader, at: 4s, lasts: 8s}
bounds: {wait_s_max: 6s}
