"""One broker node: storage, the transport between nodes, replicas, partitions, the controller and the gRPC services.

wiring              builds all parts; the simulator builds the same on simulated disks and networks
services            builds the services of the API
peers               the links to the other nodes, and their addresses
peer_gate           admits the frames and handshakes of other nodes
forwarding          both ends of a call from one node to another
metadata_follower   passes each new version of the metadata to the parts that depend on it
metadata_lookup     looks up metadata for the layers below the controller
replica_events      logs what happens to the replicas, and passes it upwards
shutdown            hands over the leaderships
"""
