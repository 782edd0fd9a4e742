# The referee sends a record that takes eight seconds to handle. A lease lasts three, and a session six.
shows: A worker keeps its lease, and a member its partition, while a handler takes longer than either lasts.
application: {login: certificate}
duration: 3s
faults:
  - {fault: disturb, toxic: latency, attributes: {latency: 20}, at: 0.5s, lasts: 2s}
