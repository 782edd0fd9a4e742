# The referee adds the partitions once the program runs, and then keeps saying so.
shows: Keys move to their new partitions after the topic has grown, and the workers and members read those too.
application: {login: certificate}
duration: 1s
faults:
  # This pause only lets the program run on for that long.
  - {fault: application, manner: pause, process: referee, after_output: added, at: 0s, lasts: 3s}
