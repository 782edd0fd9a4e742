name: shop
shows: Every order has one charge, one event and one mail, although workers and the leader of "orders" are killed.
duration: 14s
settle: 1s
application:
  directory: ..
  env: {SHOP_DATABASE: '${RAFTMQ_CHAOS_DIR}/shop.db'}
  setup: raftmq definitions apply shop/definitions.yml
  processes:
    - {name: customers, command: '${RAFTMQ_CHAOS_PYTHON} -m shop.chaos customers', role: producer}
    - {name: workers, command: '${RAFTMQ_CHAOS_PYTHON} -m shop.workers', instances: 2}
  queues:
    - {topic: orders, group: saga}
    - {topic: charges, group: bank}
    - {topic: mails, group: mail}
  check: '${RAFTMQ_CHAOS_PYTHON} -m shop.chaos check'
  timeout: 180s
faults:
  # The card is charged, but the request is not acknowledged, and the same process is in the middle of a saga.
  - {fault: application, process: workers, when: acknowledging, topic: charges, at: 1s, lasts: 1s}
  - {fault: kill, target: leader, at: 7s, lasts: 5s}
bounds: {resume_s: 90s}
