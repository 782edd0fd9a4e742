name: transactions-kill-leader
shows: Readers get all records of a transaction or none when leaders and coordinators are killed or paused.
duration: 24
workloads:
  - {workload: transactions, users: 4, rate: 40}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 4, lasts: 3}
  - {fault: pause, target: leader, at: 11, lasts: 4}
  - {fault: kill, target: coordinator, at: 18, lasts: 3}
minimum: {acknowledged: 300}
