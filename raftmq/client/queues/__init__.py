"""The queue worker, with its prefetching, leases, acknowledgements and handlers."""
