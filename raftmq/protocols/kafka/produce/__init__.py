"""Produce requests, producer ids and transactions."""
