"""Share groups (KIP-932), which consume through queue groups."""
