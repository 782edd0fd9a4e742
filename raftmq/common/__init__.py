"""Small building blocks that both the client and the nodes use: ids, authentication, TLS and cluster health."""
