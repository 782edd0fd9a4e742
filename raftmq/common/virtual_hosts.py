"""Maps the queues and exchanges of AMQP virtual hosts to the names of the broker's topics and exchanges.

The broker has one flat namespace. In the default virtual host ``/``, a name is only escaped. In any other, it also gets
the virtual host's name and a tilde as a prefix:

    virtual host  AMQP name  broker name
    /             orders     orders
    /             w1@host    w1_x40_host
    live          orders     live~orders
    /eu           a~b        _x2f_eu~a_x7e_b

Escaping replaces every tilde, so no AMQP name reaches into another virtual host. Earlier releases did not allow a tilde
in a name, so everything that they stored belongs to ``/``. This module does no I/O.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from functools import lru_cache

from raftmq.common.auth.acl_rules import NAME_MAX, VHOST_SEPARATOR, is_internal_topic_name

NAME_BYTES_MAX = 255
"""The maximum length of the name of a virtual host, which AMQP sets."""
_INVALID = re.compile(r"[^a-zA-Z0-9._-]|^\.(?=\.?$)")
_ESCAPE = re.compile(r"_x([0-9a-f]{2,5})_")
_WILDCARD = re.compile(r"[*?]|\[.+?\]")
_PREFIX_MAX = 100
"""The maximum length of an escaped virtual host name. It leaves room for the names in the virtual host."""
_HASH_CHARACTERS = 32


class VirtualHost:
    """A namespace of queues and exchanges. An instance only converts between the names that AMQP clients use and the
    stored names, such as ``live~orders``. The virtual host need not exist in the cluster."""

    __slots__ = ("name", "prefix")

    def __init__(self, name: str) -> None:
        self.name = name or "/"
        escaped = re.sub(r"^_(?=_)", "_x5f_", _escape(self.name))  # An exchange's name must not begin with "__".
        self.prefix = "" if self.name == "/" else _shorten_with_hash(escaped, _PREFIX_MAX, self.name) + VHOST_SEPARATOR
        """The beginning of every broker name in this virtual host. It is empty for ``/``."""

    @staticmethod
    def from_broker_name(broker_name: str) -> VirtualHost:
        """Return the virtual host that a topic or an exchange belongs to, judging by the prefix of its name.

        The result's `name` is the escaped name of the virtual host.
        """
        return _vhost_from_prefix(prefix_of(broker_name))

    @property
    def acl_wildcard(self) -> str:
        """The name in an ACL rule that matches everything in this virtual host, and nothing else."""
        return f"{self.prefix or VHOST_SEPARATOR}*"

    def broker_name(self, name: str) -> str:
        """Return the broker's name for a queue or an exchange. The empty name stays empty.

        Escaping leaves valid names unchanged, so ``w1@host`` and ``w1_x40_host`` have the same result.
        """
        return _broker_name(self.prefix, name)

    def contains(self, broker_name: str) -> bool:
        """Return whether a topic or an exchange belongs to this virtual host."""
        return prefix_of(broker_name) == self.prefix

    def __eq__(self, other: object) -> bool:
        return isinstance(other, VirtualHost) and self.name == other.name

    def __hash__(self) -> int:
        return hash(self.name)

    def __repr__(self) -> str:
        return f"VirtualHost({self.name!r})"


def prefix_of(broker_name: str) -> str:
    """Return the virtual host prefix of a topic or exchange name, including the separator, or "" if it has none."""
    return broker_name[: broker_name.find(VHOST_SEPARATOR) + 1]


def local_name(broker_name: str) -> str:
    """Return the name by which AMQP clients reach a topic or an exchange within its virtual host.

    The name is still escaped. The declaration of a queue or an exchange holds its original spelling.
    """
    return broker_name[broker_name.find(VHOST_SEPARATOR) + 1 :]


def name_in_same_vhost(broker_name: str, name: str) -> str:
    """Return the internal name of the AMQP queue or exchange `name` in the same virtual host as `broker_name`."""
    return _broker_name(prefix_of(broker_name), name)


def stored_name(name: str) -> str:
    """Return the broker's name for what an operator has written: NAME in the virtual host "/", and VHOST~NAME in any
    other. A name in "/" that contains a tilde is written as /~NAME. A broker name stays unchanged.
    """
    vhost, separator, local = name.partition(VHOST_SEPARATOR)
    if not _INVALID.search(vhost + local):
        return name
    return VirtualHost(vhost).broker_name(local) if separator else _broker_name("", name)


def stored_acl_name(name: str) -> str:
    """Apply `stored_name` to the name in an ACL rule, which may be a prefix that ends with ``*``.

    A misplaced ``*`` and a prefix that is too long stay as they are, so that the node rejects them.
    """
    prefix = name.removesuffix("*")
    if "*" in prefix:
        return name
    if prefix == name:
        return stored_name(name)
    if prefix == f"/{VHOST_SEPARATOR}":
        return DEFAULT_VHOST.acl_wildcard
    return acl_prefix(prefix, stored_name) or name


def acl_prefix(prefix: str, to_broker_name: Callable[[str], str]) -> str | None:
    """Return the name of the ACL rule for all names that begin with `prefix`, or None if it is too long for one."""
    padded = to_broker_name(f"{prefix}z")  # No hash ends with this letter.
    return f"{padded[:-1]}*" if padded.endswith("z") else None


def stored_pattern(pattern: str) -> str:
    """Apply `stored_name` to a shell-style pattern of names. Its wildcards match the characters of stored names."""
    if not _WILDCARD.search(pattern):
        return stored_name(pattern)
    return re.sub(rf"({_WILDCARD.pattern})|[^a-zA-Z0-9._~-]", lambda match: match[1] or _escape(match[0]), pattern)


def written_name(broker_name: str) -> str:
    """Undo `stored_name` for display, unless the result would be unprintable or would mean another name."""
    name = _unescape(broker_name)
    return name if name.isprintable() and stored_name(name) == broker_name else broker_name


def client_name(broker_name: str) -> str:
    """Return `local_name` without its escapes, unless the result would be unprintable or would mean another name."""
    local = local_name(broker_name)
    name = _unescape(local)
    return name if name.isprintable() and name_in_same_vhost(broker_name, name) == broker_name else local


def _unescape(name: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), name)


@lru_cache(256)
def _vhost_from_prefix(prefix: str) -> VirtualHost:
    return VirtualHost(prefix.removesuffix(VHOST_SEPARATOR))


@lru_cache(4_096)
def _broker_name(prefix: str, name: str) -> str:
    if not name:
        return ""
    escaped = _escape(name)
    if is_internal_topic_name(escaped):
        escaped = f"_x5f_{escaped[1:]}"
    return _shorten_with_hash(prefix + escaped, NAME_MAX, name)


def _escape(name: str) -> str:
    return _INVALID.sub(lambda match: f"_x{ord(match[0]):x}_", name)


def _shorten_with_hash(escaped: str, length_max: int, original: str) -> str:
    if len(escaped) <= length_max:
        return escaped
    digest = hashlib.sha256(original.encode()).hexdigest()[:_HASH_CHARACTERS]
    return f"{escaped[: length_max - _HASH_CHARACTERS - 1]}-{digest}"


DEFAULT_VHOST = VirtualHost("/")
"""The virtual host that every cluster has. It contains all names without a prefix."""
