name: kafka-kill-leader
shows: Kafka clients lose no acknowledged record and keep their order when leaders and the group coordinator die.
duration: 24
workloads:
  - {workload: kafka}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 14, lasts: 4}
