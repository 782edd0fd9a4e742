# The referee sends the slow record once the program runs, so the kills interrupt its handlers.
shows: A message is acknowledged, and an offset committed, only after the handler has ended.
application: {login: certificate}
duration: 4s
faults:
  - {fault: application, manner: kill, process: work, count: 2, at: 3s, lasts: 0.5s}
  - {fault: application, manner: kill, process: consume, count: 2, at: 3s, lasts: 0.5s}
