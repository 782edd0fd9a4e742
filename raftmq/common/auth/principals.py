"""The identity behind a request: a node of this cluster, a user, an unnamed client or an unauthenticated client."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import field
from enum import Enum
from typing import TYPE_CHECKING, Any, Literal

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.tls import DOMAIN

if TYPE_CHECKING:
    from raftmq.common.auth.acl_rules import UserRules
    from raftmq.common.auth.token_groups import TokenGroup

USER_BYTES_MAX = 255
"""The maximum length of a user name in bytes, which equals the limit on the subject of an OpenID token."""
AlternativeNameKind = Literal["dns", "uri", "email"]
NO_USER_IN_CERTIFICATE = (
    "the client certificate has no common name that is a valid user name; to identify clients by a subject alternative "
    "name, set 'tls.user_name_from'"
)
_SUBJECT = re.compile(r"(?i:CN|OU|O|L|ST|C|DC|UID|STREET|SERIALNUMBER|EMAILADDRESS)=|[0-9]+(\.[0-9]+)+=")
"""Matches the first attribute of a distinguished name (RFC 4514)."""


class CallerKind(Enum):
    NODE = "node"
    """A node of this cluster, acting on its own behalf. It may do everything."""
    USER = "user"
    UNNAMED = "unnamed"
    """A client that was admitted by certificate or by another node, but has no valid user name."""
    ANONYMOUS = "anonymous"
    """An unauthenticated client. See ``raftmq.node.broker.security.authentication_policy``."""


@frozen
class Caller:
    """The identity behind a request: a cluster node, a named user or an anonymous client.

    Only users have a name, so no user name can impersonate a node.
    """

    kind: CallerKind
    name: str = ""
    proven_until_s: float = field(default=math.inf, compare=False)
    """The Unix time until which this is certainly the user, and not someone who has copied a token."""
    groups: frozenset[TokenGroup] = frozenset()
    """The groups with roles of which the caller's token makes it a member."""

    @classmethod
    def user(cls, name: str, proven_until_s: float = math.inf, groups: frozenset[TokenGroup] = frozenset()) -> Caller:
        """Return the caller for the user `name`, or `ANONYMOUS` if that is not a valid user name."""
        return ANONYMOUS if user_name_problem(name) else cls(CallerKind.USER, name, proven_until_s, groups)

    @classmethod
    def authenticated(cls, name: str, groups: frozenset[TokenGroup] = frozenset()) -> Caller:
        """Return the caller for a user name that a trusted certificate or another node has already authenticated.

        An invalid user name gives `UNNAMED`.
        """
        return UNNAMED if user_name_problem(name) else cls(CallerKind.USER, name, groups=groups)

    @property
    def group_rules(self) -> list[UserRules]:
        """The ACL rules that the caller has through its groups."""
        return [group.rules for group in self.groups]

    def __str__(self) -> str:
        return self.name or (ANONYMOUS if self is UNNAMED else self).kind.value


NODE = Caller(CallerKind.NODE)
UNNAMED = Caller(CallerKind.UNNAMED)
ANONYMOUS = Caller(CallerKind.ANONYMOUS)


def caller_from_certificate(
    certificate: Mapping[str, Any] | None, user_name_from: AlternativeNameKind | None = None
) -> Caller:
    """Return the caller for a peer `certificate` from Python's ``ssl``. Without one, the caller is anonymous."""
    if not certificate:
        return ANONYMOUS
    names = (value for part in certificate.get("subject", ()) for name, value in part if name == "commonName")
    alternatives = ((kind.lower(), name) for kind, name in certificate.get("subjectAltName", ()))
    return Caller.authenticated(certificate_user_name(next(names, None), alternatives, user_name_from))


def certificate_user_name(
    common_name: str | None, alternatives: Iterable[tuple[str, str]], user_name_from: AlternativeNameKind | None
) -> str:
    """Return the user name in a trusted certificate, or "" if it has none. `alternatives` are pairs of kind and name.

    An alternative name cannot give a certificate the rights of someone else. It counts only if the operator asks for
    its kind and there is no common name. Its prefix keeps it apart from ordinary names, so ``dns:admin`` is not
    ``admin``. A node's certificate never becomes a user this way.
    """
    if common_name is not None or user_name_from is None:
        return common_name or ""
    names = list(alternatives)
    if any(kind == "dns" and name.lower().endswith(f".{DOMAIN}") for kind, name in names):
        return ""
    return next((f"{kind}:{name}" for kind, name in names if kind == user_name_from), "")


def user_name_problem(name: str) -> str:
    """Return why `name` is not a valid user name, or "" if it is valid."""
    if not name or len(name.encode("utf-8", "replace")) > USER_BYTES_MAX:
        return f"a user name must have 1 to {USER_BYTES_MAX} bytes"
    if name == "*":
        return "'*' is reserved, and means all users"
    if not name.isprintable() or name != name.strip():
        return "a user name cannot contain control characters, or start or end with a space"
    return ""


def kafka_principal_hint(name: str) -> str:
    """Return what to write instead if `name` is how Kafka spells a principal, and otherwise "".

    No certificate, password or access key has such a user, so a rule or a quota for it would silently do nothing.
    """
    if name.startswith("User:"):
        return "a user name has no prefix 'User:' in raftmq"
    if _SUBJECT.match(name):
        return "a certificate's user is its common name, not its whole subject: for 'CN=billing,O=x', use 'billing'"
    return ""
