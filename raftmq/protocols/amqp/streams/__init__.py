"""Streams, whose consumers read a topic from an offset of their choice."""
