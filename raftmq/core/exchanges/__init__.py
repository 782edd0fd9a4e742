"""Message routing from exchanges to topics, as pure functions of the metadata image. See README.md."""

from raftmq.core.exchanges.router import Route, RouteHop, Router

__all__ = ["Route", "RouteHop", "Router"]
