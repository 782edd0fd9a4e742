name: disk-low
shows: A node with a nearly full disk transfers its leaderships and rejects records until space is free again.
duration: 32
faults:
  - {fault: disk-full, target: 1, leave_bytes: 12000000, at: 5, lasts: 12}
bounds: {unavailable_s_max: 7}
