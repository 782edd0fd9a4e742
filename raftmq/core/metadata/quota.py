"""Stores client quotas, which limit bytes and requests per second, in the cluster metadata. It does no I/O.

A client that sends a client id has the quota that was set for this id or, if there is none, the default quota. The
default quota is stored under the empty client id.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata.immutable_maps import with_changes, without
from raftmq.errors import InvalidArgument, NotFound, PreconditionFailed

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage

DEFAULT = ""
QUOTAS_MAX = 10_000
RATE_MAX = 2**53
"""The highest rate: a token bucket counts in floating point, and is exact up to this number."""
_CLIENT_ID = re.compile(r"[!-~]{1,128}")


@frozen
class ClientQuotaSet:
    """A quota was set: the per-second limits of `client_id` over all nodes. 0 means no limit."""

    client_id: str
    """The client, or "" for the default quota, which applies to each client without its own."""
    produce_bytes_per_s: int = 0
    fetch_bytes_per_s: int = 0
    requests_per_s: int = 0


@frozen
class ClientQuotaDeleted:
    client_id: str


QuotaEvent = ClientQuotaSet | ClientQuotaDeleted
Quotas = Mapping[str, ClientQuotaSet]


def is_client_id(text: str) -> bool:
    """Whether `text` is 1 to 128 printable ASCII characters without blanks: client ids appear in logs and commands."""
    return _CLIENT_ID.fullmatch(text) is not None


def replay_quota(quotas: Quotas, event: QuotaEvent) -> Quotas:
    """Apply `event` and return the quotas. Deleting a quota that does not exist changes nothing."""
    if isinstance(event, ClientQuotaDeleted):
        return without(quotas, [event.client_id])
    return with_changes(quotas, {event.client_id: event})


def set_quota(image: MetadataImage, quota: ClientQuotaSet) -> Sequence[QuotaEvent]:
    """Set a client's quota. Raises InvalidArgument, which names the field of ``raftmq.v1.SetQuotaRequest``, or
    PreconditionFailed if there are `QUOTAS_MAX` quotas already.
    """
    if quota.client_id != DEFAULT and not is_client_id(quota.client_id):
        raise InvalidArgument(
            "a client id must have 1 to 128 printable ASCII characters and no spaces", field="quota.client_id"
        )
    for name in ("produce_bytes_per_s", "fetch_bytes_per_s", "requests_per_s"):
        if not 0 <= getattr(quota, name) <= RATE_MAX:
            raise InvalidArgument(
                f"must be between 0 and {RATE_MAX}, not {getattr(quota, name)}", field=f"quota.{name}"
            )
    if quota.client_id not in image.quotas and len(image.quotas) >= QUOTAS_MAX:
        raise PreconditionFailed(
            f"the cluster has reached the limit of {QUOTAS_MAX} quotas: delete some first", field="quota.client_id"
        )
    return [] if image.quotas.get(quota.client_id) == quota else [quota]


def delete_quota(image: MetadataImage, client_id: str) -> Sequence[QuotaEvent]:
    """Delete a client's quota. Raises NotFound."""
    if client_id not in image.quotas:
        raise NotFound(f"there is no quota for client {client_id[:128]!r}", field="client_id")
    return [ClientQuotaDeleted(client_id)]
