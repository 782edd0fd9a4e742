"""The commands that manage topics, queues, exchanges and groups."""
