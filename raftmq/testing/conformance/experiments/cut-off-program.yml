# The referee sends the slow record once the program runs, so the cut outlasts its lease and its handler.
shows: A worker that reaches no node cancels a handler whose lease must have ended, and every role resumes afterwards.
application: {login: certificate}
duration: 11s
faults:
  - {fault: application, manner: cut, at: 1.5s, lasts: 9s}
