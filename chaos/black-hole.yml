name: black-hole
shows: The cluster recovers when open connections silently drop all data, first on all links of one node and then on a single link.
duration: 30
faults:
  - {fault: cut, shape: isolate, target: 1, at: 5, lasts: 6}
  - {fault: cut, shape: one-link, target: 2, at: 13, lasts: 6}
