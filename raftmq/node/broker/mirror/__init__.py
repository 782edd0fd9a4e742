"""The Mirrors service: the target cluster's side of mirroring, promotion and failback."""
