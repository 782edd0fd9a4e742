"""Durable queues and delayed messages, which are stored in topics."""
