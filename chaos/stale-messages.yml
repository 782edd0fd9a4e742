name: stale-messages
shows: Duplicated, reordered and stale messages between nodes do no harm.
duration: 40
faults:
  - {fault: messages, duplicate: 200, reorder: 150, at: 4, lasts: 10}
  - {fault: messages, replay: 150, at: 16, lasts: 20}
  - {fault: kill, target: leader, at: 20, lasts: 3}
  - {fault: pause, target: leader, at: 28, lasts: 4}
