name: orders-idempotent
shows: Every order is billed exactly once when the worker and the queue's leader are killed.
duration: 6
settle: 1
application:
  processes:
    - {name: shop, command: python orders.py shop, role: producer}
    - {name: worker, command: python orders.py idempotent-worker}
  queues:
    - {topic: orders, group: billing}
  check: python orders.py check
faults:
  - {fault: application, process: worker, manner: kill, at: 0.5, after_output: billed order, lasts: 0.5}
  - {fault: kill, target: leader, at: 4, lasts: 2}
