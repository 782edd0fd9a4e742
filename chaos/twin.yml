name: twin
shows: A second process with the id of a running node never serves requests.
duration: 20
faults:
  - {fault: twin, target: follower, at: 4, lasts: 10}
