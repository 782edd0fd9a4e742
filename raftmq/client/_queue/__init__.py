"""Private: leases, acknowledgements and message handlers for queue workers."""
