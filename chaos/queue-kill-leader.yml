name: queue-kill-leader
shows: Killing leaders with SIGKILL while workers run loses no message and redelivers no completed one.
duration: 24
workloads:
  - {workload: produce, producers: 1, rate: 60}
  - {workload: work-queue, workers: 3, late: 1, deserters: 1}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: kill, target: leader, at: 5, lasts: 4}
  - {fault: kill, target: leader, at: 15, lasts: 4}
minimum: {acknowledged: 300}
