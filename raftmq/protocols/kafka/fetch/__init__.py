"""Fetch requests and their sessions, and the lookup of offsets."""
