name: latency
shows: Latency and jitter between nodes cause delays, but no election and no loss.
duration: 26
faults:
  - {fault: disturb, toxic: latency, attributes: {latency: 40, jitter: 30}, links: peers, at: 4, lasts: 15}
bounds: {elections_max: 0}
