"""Merges the nodes' descriptions of their cluster and assesses its health. Clients and nodes both use this package.

No node knows the state of the whole cluster, so each one is queried. Nothing here does I/O.
"""
