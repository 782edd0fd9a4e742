"""Private: connections to nodes, login, routing to leaders, and the event loop of a client."""
