"""One broker node: storage, the transport between nodes, replicas, the controller and the gRPC services.

``wiring`` wires these parts together. The simulator runs the same parts on simulated disks and networks.
"""
