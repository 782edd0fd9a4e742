"""Who makes a call: this cluster itself, a user, a client without a name, or a stranger."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import field
from enum import Enum
from typing import Any

from raftmq.common.frozen import frozen

USER_BYTES_MAX = 255
"""The longest name of a user: as long as the subject of an OpenID token may be."""


class CallerKind(Enum):
    NODE = "node"
    """A node of this cluster, for itself: it may do everything."""
    USER = "user"
    UNNAMED = "unnamed"
    """Somebody whom the cluster has let in, by a certificate or at another node, and whose name is none of a user."""
    ANONYMOUS = "anonymous"
    """Whoever has reached a port. See ``raftmq.node.broker.security.admission``."""


@frozen
class Caller:
    """Kind and name. Only users have a name: a user that is called like a node is no node."""

    kind: CallerKind
    name: str = ""
    proven_until_s: float = field(default=math.inf, compare=False)
    """Until when this is surely the user, and nobody who has copied a token; in seconds since 1970."""

    @classmethod
    def user(cls, name: str, proven_until_s: float = math.inf) -> Caller:
        """The user `name`, or `ANONYMOUS` where that is no name of a user."""
        return ANONYMOUS if user_name_problem(name) else cls(CallerKind.USER, name, proven_until_s)

    @classmethod
    def let_in(cls, name: str) -> Caller:
        """Who has shown a certificate of the cluster's authority with the common name `name`, or comes from another
        node, which has let in the user `name`."""
        return UNNAMED if user_name_problem(name) else cls(CallerKind.USER, name)

    def __str__(self) -> str:
        return self.name or (ANONYMOUS if self is UNNAMED else self).kind.value


NODE = Caller(CallerKind.NODE)
UNNAMED = Caller(CallerKind.UNNAMED)
ANONYMOUS = Caller(CallerKind.ANONYMOUS)


def by_certificate(certificate: Mapping[str, Any] | None) -> Caller:
    """Who is at the other end of a connection. `certificate`: what Python's ``ssl`` says of it; none: a stranger."""
    if not certificate:
        return ANONYMOUS
    names = (value for part in certificate.get("subject", ()) for name, value in part if name == "commonName")
    return Caller.let_in(next(names, ""))


def user_name_problem(name: str) -> str:
    """Why `name` is no name of a user; empty: it is one."""
    if not name or len(name.encode("utf-8", "replace")) > USER_BYTES_MAX:
        return f"a user's name has 1 to {USER_BYTES_MAX} bytes"
    if name == "*":
        return "'*' stands for all users"
    if not name.isprintable() or name != name.strip():
        return "a user's name has no control characters, and no space at its ends"
    return ""
