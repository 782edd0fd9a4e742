name: timed-out-sends
shows: Sends whose responses are late or lost are retried and stored once.
duration: 38
workloads:
  - {workload: produce, producers: 4, rate: 200, batch: 3, delivery_timeout_ms: 30000}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: disturb, toxic: latency, attributes: {latency: 2500, jitter: 1500}, links: clients, at: 4, lasts: 8}
  - {fault: cut, shape: clients, manner: hold, target: leader, at: 16, lasts: 6}
  - {fault: pause, target: leader, at: 27, lasts: 5}
