"""Checks that clients get on while links stay cut. Healing the network first would hide every stall.

link_graphs  draws the links to cut, so that a majority stays connected
clients      a sender and a reader for each protocol
runner       freezes the graphs, and judges each client
"""
