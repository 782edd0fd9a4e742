"""Minimal clients for the four protocols.

Client libraries do not suit an overload test. They hide closed connections and rejected requests, cannot stop reading
their sockets, and need so much CPU time that one process could neither be thousands of clients nor outrun a node.
"""
