"""Finds the declarations of methods by name, for tests that are parametrized by it."""

from __future__ import annotations

from typing import Any

from raftmq.common.rpc_methods import BY_PATH

METHODS: dict[str, Any] = {method.short_name: method for method in BY_PATH.values()}
"""The declarations by ``Service.Method``."""
