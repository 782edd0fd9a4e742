"""The gRPC transport between the nodes of a cluster, which implements ``io_interfaces.Transport``.

transport                this node's peers, with their outgoing streams and calls
peer_stream              one outgoing stream, with reconnection and failure detection
route_table              the paths through other nodes that peers offer
path_finder              chooses the direct path to a peer, or a relayed one
path_dialer              opens and checks connections along a path
tunnel                   carries a connection through a relay
send_queue               the bounded queue of one stream
liveness_probe           checks whether a peer's process is dead
peer_rpc_client          forwarded requests, Identify and snapshot fetches
queue_link_calls         the call that carries a queue link
server                   the listener for the streams and calls of peers
resolver                 DNS lookups, which fall back to the last known addresses
tls_compatibility_check  the start-up check that peers accept this node's TLS mode
codec                    frames as protobuf; malformed parts are dropped and counted
snapshot_codec           snapshot parts as protobuf
wire                     a minimal gRPC implementation on the event loop
"""
