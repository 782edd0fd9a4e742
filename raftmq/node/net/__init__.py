"""The plumbing that all listeners share: binding ports, TLS, and admitting requests within the memory budget."""
