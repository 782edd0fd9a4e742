"""Failure detection and elections: heartbeats between nodes, election timeouts and leader announcements."""
