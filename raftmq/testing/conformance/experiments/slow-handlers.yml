# The referee sends a record that takes eight seconds to handle. A lease lasts three, and a session six.
shows: A worker keeps its lease, and a member its partition, while a handler takes longer than either lasts.
application: {login: certificate}
duration: 3s
faults:
  # An experiment needs a fault, and this one cannot cost a lease or a session.
  - {fault: application, manner: pause, process: produce, at: 0.5s, lasts: 1s}
