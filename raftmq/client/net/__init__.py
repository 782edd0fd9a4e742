"""Connections, logins, cached metadata and the routing of requests to nodes."""
