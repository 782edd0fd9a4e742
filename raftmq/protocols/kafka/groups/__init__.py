"""Consumer groups in the classic and KIP-848 protocols, and their committed offsets."""
