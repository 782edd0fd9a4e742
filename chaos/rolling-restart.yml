name: rolling-restart
shows: In a rolling restart, each node transfers its leaderships and then exits cleanly.
duration: 30
faults:
  - {fault: rolling-restart, at: 3, lasts: 0}
