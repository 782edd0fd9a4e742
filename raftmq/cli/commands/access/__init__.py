"""The commands that manage users, permissions, quotas and certificates."""
