name: slicer
shows: No acknowledged record is lost when the data between nodes arrives in tiny fragments.
duration: 24
faults:
  - {fault: disturb, toxic: slicer, attributes: {average_size: 48, size_variation: 24, delay: 200}, links: peers, at: 4, lasts: 10}
