name: slow-client-link
shows: High latency and low bandwidth on client links slow down the clients but not the cluster.
duration: 24
faults:
  - {fault: disturb, toxic: latency, attributes: {latency: 150, jitter: 50}, links: clients, at: 4, lasts: 6}
  - {fault: disturb, toxic: bandwidth, attributes: {rate: 20}, links: clients, at: 13, lasts: 6}
bounds: {elections_max: 0}
