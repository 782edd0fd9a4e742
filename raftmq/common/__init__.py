"""Small building blocks that both the client and the nodes use: ids, authentication and TLS."""
