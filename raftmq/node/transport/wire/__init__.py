"""gRPC as the event loop speaks it by itself, for the connections between nodes. ``README.md`` of ``rpc`` says why.

headers     blocks of headers, and statuses as trailers
connection  HTTP/2: frames, settings, pings, the window of a connection
call        one stream of it: messages, and its own window
asking      the side that dials, and its calls
serving     the side that listens, and its calls
port        where it listens, with TLS or without
"""
