name: hold-then-deliver
shows: Messages from an old leader that are delayed past an election and then delivered at once do no harm.
duration: 36
faults:
  - {fault: cut, shape: isolate, manner: hold, target: leader, at: 5, lasts: 3}
  - {fault: cut, shape: mute, manner: hold, target: leader, at: 22, lasts: 3}
