"""The simulated world: virtual time, processes, disks and the network, with real nodes and clients in it."""
