topics:
  orders:
    partitions: 3
    settings: {message_id_window: 1d}  # the relay may be down this long before it repeats an order
    queue_groups:
      saga: {lease: 5s}
  charges:
    partitions: 3
    queue_groups:
      bank: {lease: 5s}
  order-events:
    partitions: 3
  mails:
    partitions: 1
    queue_groups:
      mail: {lease: 5s, max_depth_records: 10000, overflow: reject}
