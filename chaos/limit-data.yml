name: limit-data
shows: No acknowledged record is lost when connections between nodes repeatedly close in the middle of a frame.
duration: 26
faults:
  - {fault: disturb, toxic: limit_data, attributes: {bytes: 12000}, links: peers, at: 5, lasts: 10}
