# Set ORDERS to the absolute path of the built order application, in Go or TypeScript.
name: orders
shows: On a secured cluster, every order is stored once, packed and billed although the leader is killed.
duration: 6s
settle: 2s
application:
  login: password
  setup: env -u RAFTMQ_USER RAFTMQ_TLS=${RAFTMQ_CHAOS_ADMIN_TLS} raftmq topic create orders
  processes:
    - {name: shop, command: '${ORDERS} shop', role: producer}
    - {name: worker, command: '${ORDERS} worker'}
    - {name: member, command: '${ORDERS} member'}
  queues:
    - {topic: orders, group: packing}
  groups: [billing]
  check: '${ORDERS} check'
faults:
  - {fault: kill, target: leader, at: 1s, lasts: 4s}
