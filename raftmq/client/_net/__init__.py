"""This private package implements connections, authentication, routing to leaders and event loop helpers."""
