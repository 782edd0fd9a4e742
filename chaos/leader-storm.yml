name: leader-storm
shows: Constant leadership transfers under load cause only delays.
duration: 24
faults:
  - {fault: leader-storm, every_ms: 150, at: 4, lasts: 14}
