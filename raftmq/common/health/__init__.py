"""What nodes answer about their cluster, joined to one description and judged: for the client, and for the nodes.

No node knows the state of the whole cluster, so each is asked. Nothing here does IO.
"""
