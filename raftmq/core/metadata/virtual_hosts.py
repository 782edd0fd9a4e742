"""Stores the AMQP virtual hosts in the cluster metadata, and validates requests that change them. It does no I/O.

The default virtual host ``/`` always exists and is not stored. Every topic and exchange belongs to a virtual host that
exists: it cannot be created in a missing one, and it is deleted in the same log entry as its virtual host.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import DEFAULT_VHOST, NAME_BYTES_MAX, VirtualHost, prefix_of
from raftmq.core.metadata.immutable_maps import with_changes, without
from raftmq.errors import AlreadyExists, InvalidArgument, NotFound, PreconditionFailed

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage

VIRTUAL_HOSTS_MAX = 10_000
QUEUE_TYPES = ("classic", "quorum")


@frozen
class VirtualHostCreated:
    """A virtual host was created. The metadata image stores this event as its entry."""

    name: str
    incarnation: int = 0
    """It is set during replay: see ``incarnations``."""


@frozen
class VirtualHostDeleted:
    """An empty virtual host was deleted."""

    name: str


@frozen
class VirtualHostAltered:
    """The settings of a virtual host, which may be ``/``, were replaced. The metadata image stores this event."""

    name: str
    default_queue_type: str


VirtualHostEvent = VirtualHostCreated | VirtualHostAltered | VirtualHostDeleted
VirtualHosts = Mapping[str, VirtualHostCreated]
"""The virtual hosts other than ``/``, keyed by their prefix."""


def replay_virtual_host(image: MetadataImage, event: VirtualHostEvent) -> MetadataImage:
    """Apply an event and return the new metadata."""
    prefix = VirtualHost(event.name).prefix
    virtual_hosts = image.virtual_hosts
    settings = image.virtual_host_settings
    if isinstance(event, VirtualHostCreated):
        return replace(image, virtual_hosts=with_changes(virtual_hosts, {prefix: event}))
    if isinstance(event, VirtualHostAltered):
        return replace(image, virtual_host_settings=with_changes(settings, {prefix: event}))
    return replace(
        image, virtual_hosts=without(virtual_hosts, [prefix]), virtual_host_settings=without(settings, [prefix])
    )


def find(image: MetadataImage, name: str) -> VirtualHost | None:
    """Return the virtual host with this name, or None if the cluster does not have it."""
    vhost = VirtualHost(name)
    record = image.virtual_hosts.get(vhost.prefix)
    return vhost if vhost == DEFAULT_VHOST or (record is not None and record.name == name) else None


def of(image: MetadataImage, broker_name: str) -> VirtualHost:
    """Return the virtual host that a topic or an exchange belongs to, with its original, unescaped name."""
    record = image.virtual_hosts.get(prefix_of(broker_name))
    return VirtualHost.from_broker_name(broker_name) if record is None else VirtualHost(record.name)


def list_virtual_hosts(image: MetadataImage) -> list[VirtualHost]:
    """Return ``/`` and then the other virtual hosts, sorted by name."""
    return [DEFAULT_VHOST, *map(VirtualHost, sorted(record.name for record in image.virtual_hosts.values()))]


def create(image: MetadataImage, name: str) -> list[VirtualHostCreated]:
    """Create a virtual host. Returns no events if it exists.

    Raises InvalidArgument, AlreadyExists if another virtual host has the same prefix, or PreconditionFailed if there
    are too many.
    """
    if not 0 < len(name.encode()) <= NAME_BYTES_MAX or not name.isprintable():
        raise InvalidArgument(
            f"the name of a virtual host must have 1 to {NAME_BYTES_MAX} bytes, and no control characters", field="name"
        )
    if find(image, name) is not None:
        return []
    if (other := image.virtual_hosts.get(prefix := VirtualHost(name).prefix)) is not None:
        raise AlreadyExists(
            f"virtual host {other.name!r} already uses the prefix {prefix} for its topic and exchange names: choose "
            "another name",
            field="name",
        )
    if len(image.virtual_hosts) >= VIRTUAL_HOSTS_MAX:
        raise PreconditionFailed(
            f"the cluster has reached the limit of {VIRTUAL_HOSTS_MAX} virtual hosts: delete some first", field="name"
        )
    return [VirtualHostCreated(name)]


def default_queue_type(image: MetadataImage, vhost: VirtualHost) -> str:
    """Return the type of durable queues that are declared without one, or "" if it was never set."""
    settings = image.virtual_host_settings.get(vhost.prefix)
    return "" if settings is None else settings.default_queue_type


def alter(image: MetadataImage, name: str, queue_type: str) -> list[VirtualHostAltered]:
    """Set a virtual host's default queue type. Raises InvalidArgument or NotFound."""
    if queue_type not in QUEUE_TYPES:
        raise InvalidArgument(f"must be one of {', '.join(QUEUE_TYPES)}", field="default_queue_type")
    if (vhost := find(image, name)) is None:
        raise NotFound(f"there is no virtual host {name[:100]!r}", field="name")
    return [] if default_queue_type(image, vhost) == queue_type else [VirtualHostAltered(vhost.name, queue_type)]


def require_existing(image: MetadataImage, broker_name: str) -> None:
    """Raise InvalidArgument if a new topic or exchange has the name prefix of a virtual host that does not exist."""
    prefix = prefix_of(broker_name)
    if prefix and prefix not in image.virtual_hosts:
        raise InvalidArgument(
            f"a name with '~' must begin with the prefix of a virtual host, but no virtual host has the prefix "
            f"{prefix}",
            field="name",
        )


def require_same_vhost(source: str, destination: str, field: str) -> None:
    """Raise InvalidArgument if messages would be routed into another virtual host. `destination` may be empty."""
    if destination and prefix_of(destination) != prefix_of(source):
        raise InvalidArgument(f"{destination[:100]!r} must be in the same virtual host as {source}", field=field)
