name: narrow-links
shows: Too little bandwidth between nodes causes delays, but loses no acknowledged record.
duration: 30
workloads:
  - {workload: produce, producers: 2, rate: 200, value_bytes: 1000}
  - {workload: consume}
  - {workload: latest}
faults:
  - {fault: disturb, toxic: bandwidth, attributes: {rate: 60}, links: peers, at: 5, lasts: 12}
