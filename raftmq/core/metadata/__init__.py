"""The cluster's metadata, without I/O. Decisions return events; only the replay of committed events changes the
image."""
