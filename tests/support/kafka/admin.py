"""Helpers that `protocols/kafka/test_admin.py` shares with other tests."""

from __future__ import annotations

CLUSTER = """
cluster: test
nodes:
  - {id: 1, host: 127.0.0.1, client_port: 1, peer_port: 2, http_port: 3, data: DATA}
"""
