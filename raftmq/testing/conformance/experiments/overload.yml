# The referee limits the queue to 20 messages per partition, and sets a quota on requests.
shows: The client waits and retries while a quota rejects its calls, and while a full queue rejects its records.
application: {login: password}
duration: 7s
faults:
  - {fault: application, manner: pause, process: work, count: 2, at: 1s, lasts: 5s}
