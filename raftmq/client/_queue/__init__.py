"""This private package implements prefetching, leases, acknowledgements and message handlers for queue consumers
(workers).
"""
