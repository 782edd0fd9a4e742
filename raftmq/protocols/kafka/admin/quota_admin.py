"""Kafka admin requests that describe and alter client quotas.

raftmq charges a quota to the user's name or, for a client that has not authenticated, to its client id. Both share one
table, so a quota appears under whichever of the two entity types the request names. Where ACLs are enforced, every
client has a user name, so there are no quotas for client ids.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import kafka_principal_hint
from raftmq.core.metadata.quota import DEFAULT, RATE_MAX, is_client_id
from raftmq.errors import InvalidArgument, NotFound, RaftmqError
from raftmq.node.client_context import CATCH_UP_MS, NodeAccess
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import admin_error_fields
from raftmq.v1 import admin_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types

USER = "user"
CLIENT_ID = "client-id"
MATCH_NAME, MATCH_DEFAULT = 0, 1
"""The match types of a filter. Any other type matches all names."""
RATES = {"producer_byte_rate": "produce_bytes_per_s", "consumer_byte_rate": "fetch_bytes_per_s"}
"""The field of ``raftmq.v1.Quota`` for each of Kafka's quota keys."""


class QuotaHandlers:
    """Handles DescribeClientQuotas and AlterClientQuotas."""

    def __init__(self, node: NodeAccess) -> None:
        self._node = node

    async def describe_client_quotas(
        self, request: request_types.DescribeClientQuotas, _version: int, session: KafkaSession
    ) -> Response:
        try:
            quotas = await self._load_quotas(session)
        except RaftmqError as error:
            return admin_error_fields(error)
        types = _supported_entity_types(session)
        filters = request.components or ()
        if not filters:
            entity_type = types[0]
            names = [] if request.strict else list(quotas)
        elif len(filters) == 1 and filters[0].entity_type in types:
            by_match_type = {MATCH_NAME: [filters[0].match or ""], MATCH_DEFAULT: [DEFAULT]}
            entity_type = filters[0].entity_type
            names = by_match_type.get(filters[0].match_type, list(quotas))
        else:
            return {"entries": []}
        entries = [
            {"entity": [{"entity_type": entity_type, "entity_name": name or None}], "values": values}
            for name in names
            if name in quotas and (values := _quota_rate_entries(quotas[name]))
        ]
        return {"entries": entries}

    async def alter_client_quotas(
        self, request: request_types.AlterClientQuotas, _version: int, session: KafkaSession
    ) -> Response:
        """Handle AlterClientQuotas: change the rates that each entry names, and keep the quota's other limits."""
        results: list[Response] = []
        quotas: dict[str, admin_pb2.Quota] | None = None
        async for entry in iterate_with_pauses(request.entries or ()):
            entity = [{"entity_type": part.entity_type, "entity_name": part.entity_name} for part in entry.entity or ()]
            try:
                session.authorize(rpc_methods.SET_QUOTA, admin_pb2.SetQuotaRequest())
                is_set = not all(change.remove for change in entry.ops or ())
                name = _quota_name_of_entity(entry.entity or (), _supported_entity_types(session), is_set=is_set)
                if quotas is None:
                    quotas = await self._load_quotas(session)
                quota = _apply_quota_changes(quotas.get(name) or admin_pb2.Quota(client_id=name), entry.ops or ())
                if not request.validate_only:
                    await _store(quota, session)
                    quotas[name] = quota
            except RaftmqError as error:
                results.append({"entity": entity, **admin_error_fields(error)})
            else:
                results.append({"entity": entity})
        return {"entries": results}

    async def _load_quotas(self, session: KafkaSession) -> dict[str, admin_pb2.Quota]:
        """Return all quotas by name, including those just set through another node."""
        await self._node.cluster.catch_up(CATCH_UP_MS)
        listed = await session.call(rpc_methods.LIST_QUOTAS, admin_pb2.ListQuotasRequest())
        return {quota.client_id: quota for quota in listed.quotas}


def _supported_entity_types(session: KafkaSession) -> tuple[str, ...]:
    """Return the Kafka quota entity types (user or client id) that this cluster supports, with the usual one first."""
    return (CLIENT_ID, USER) if session.node.authorizer is None else (USER,)


def _quota_rate_entries(quota: admin_pb2.Quota) -> list[Response]:
    return [{"key": key, "value": rate} for key, field in RATES.items() if (rate := getattr(quota, field))]


def _quota_name_of_entity(
    entity: Sequence[request_types.AlterClientQuotasEntryEntity], types: Sequence[str], *, is_set: bool
) -> str:
    """Return the name under which the entity's quota is stored. Raises InvalidArgument.

    `is_set` says that a rate is being set. A quota that can never match may still be removed.
    """
    if len(entity) != 1 or entity[0].entity_type not in types:
        raise InvalidArgument(f"in this cluster, a quota must be for exactly one {' or '.join(types)}")
    name = entity[0].entity_name
    if name is not None and not is_client_id(name):
        raise InvalidArgument("the name must have 1 to 128 printable ASCII characters and no spaces")
    if entity[0].entity_type == USER and is_set and (problem := kafka_principal_hint(name or "")):
        raise InvalidArgument(problem)
    return name or DEFAULT


def _apply_quota_changes(
    quota: admin_pb2.Quota, changes: Sequence[request_types.AlterClientQuotasEntryOp]
) -> admin_pb2.Quota:
    """Return a copy of the quota with the changes applied. Raises InvalidArgument."""
    changed = admin_pb2.Quota()
    changed.CopyFrom(quota)
    for change in changes:
        if change.key not in RATES:
            if change.remove:
                continue
            raise InvalidArgument(f"the quota key must be {' or '.join(RATES)}")
        if not change.remove and not (1 <= change.value <= RATE_MAX and change.value.is_integer()):
            raise InvalidArgument(f"{change.key} must be a whole number from 1 to {RATE_MAX}")
        setattr(changed, RATES[change.key], 0 if change.remove else int(change.value))
    return changed


async def _store(quota: admin_pb2.Quota, session: KafkaSession) -> None:
    """Set the quota, or delete it if it has no limits left, so that the default quota applies again."""
    if quota.produce_bytes_per_s or quota.fetch_bytes_per_s or quota.requests_per_s:
        await session.call(rpc_methods.SET_QUOTA, admin_pb2.SetQuotaRequest(quota=quota), retry=True)
        return
    with suppress(NotFound):
        await session.call(
            rpc_methods.DELETE_QUOTA, admin_pb2.DeleteQuotaRequest(client_id=quota.client_id), retry=True
        )
