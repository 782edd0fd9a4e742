name: reset
shows: No acknowledged record is lost when connections between nodes are reset whenever data arrives.
duration: 26
faults:
  - {fault: disturb, toxic: reset_peer, attributes: {timeout: 300}, links: peers, at: 5, lasts: 8}
