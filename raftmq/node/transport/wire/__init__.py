"""A minimal gRPC implementation on the event loop, for connections between nodes. The transport's README says why.

headers           header blocks, and gRPC statuses as trailers
http2_connection  an HTTP/2 connection: frames, settings, pings and its flow-control window
grpc_call         one HTTP/2 stream: messages and its flow-control window
outbound          the client side: outbound connections and calls
inbound           the server side: inbound connections and calls
listener          the listening socket, with or without TLS
"""
