shows: The client fetches a new token whenever its own expires, also after a pause that outlasts its leases and session.
application: {login: token}
duration: 9s
faults:
  - {fault: application, manner: pause, count: 5, at: 1s, lasts: 7s}
