"""Describes the listener through which a client connected, for authentication and for choosing advertised addresses."""

from __future__ import annotations

from contextvars import ContextVar

from raftmq.common.auth.principals import AlternativeNameKind
from raftmq.common.frozen_dataclass import frozen


@frozen
class ListenerProfile:
    name: str = ""
    """The listener's name in the configuration. It is empty for the node's own ports."""
    allows_plain_text_passwords: bool = False
    user_name_from: AlternativeNameKind | None = None
    """The kind of subject alternative name that identifies a client whose certificate has no common name."""

    def accepts_passwords(self, *, is_encrypted: bool) -> bool:
        """Return whether a client may send its password over a connection of this listener."""
        return is_encrypted or self.allows_plain_text_passwords


DEFAULT_PROFILE = ListenerProfile()
current_listener: ContextVar[ListenerProfile] = ContextVar("current_listener", default=DEFAULT_PROFILE)
"""The listener of the current connection or call.

Each port sets it when it accepts a connection, and the tasks that serve the connection inherit it. Code that runs
outside a connection gets the default, which is the strictest profile.
"""
