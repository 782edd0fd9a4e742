"""gRPC between the nodes of one cluster, behind ``interfaces.Transport``.

transport    the peers of this node: links that it dials, and calls
peer_stream  one outgoing stream: bounded queue (outbox), redial, proof that a peer is gone (probe)
server       the listener: streams that peers opened, forwarded calls, "who are you?"
resolver     host names: one lookup at a time, and the last known addresses while name servers fail
polling      the thread of gRPC's library, which serves clients and must not wait for the event loop
wire         gRPC as the event loop speaks it by itself
codec        frames and messages as protobuf, and back; what is malformed is dropped and counted
"""
