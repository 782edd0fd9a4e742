"""The cluster metadata and the controller's logic for changing it, without I/O.

A decision function validates a request and returns events. Only the replay of committed events changes the metadata
image.
"""
