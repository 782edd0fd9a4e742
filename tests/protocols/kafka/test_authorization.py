"""The Kafka listener gives users without permissions the same response whether or not a resource exists."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.common import rpc_methods
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import Caller
from raftmq.config import parse
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.node.client_context import ClientContext
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.kafka.request_handler import SIGNING_IN
from raftmq.protocols.kafka.sasl import SaslHandlers
from raftmq.protocols.kafka.server import KafkaHandlers
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import Field
from raftmq.protocols.kafka.wire.message_schemas import APIS
from raftmq.v1 import groups_pb2
from tests.clock import LoopClock
from tests.node.broker.cluster import Node, running
from tests.node.broker.fakes import image_of, topic_record
from tests.support.broker.group_service import lead
from tests.support.kafka.admin import CLUSTER

pytestmark = pytest.mark.extended

THERE, CLASSIC, MISSING = "known", "classic", "missing"
"""A topic and a group with members; a group with members of the classic protocol; nothing."""

KEYS = [key for key in map(ApiKey, APIS) if key not in (ApiKey.API_VERSIONS, *SIGNING_IN)]


def _request(fields: Sequence[Field], name: str) -> dict[str, Any]:
    """Build a request with `name` in every string field."""
    return {field.name: _value(field, name) for field in fields}


def _value(field: Field, name: str) -> Any:
    if isinstance(field.kind, tuple):
        value: Any = SimpleNamespace(**_request(field.kind, name))
    elif field.kind == "string":
        value = name
    elif field.name.endswith("_ms"):
        value = 6_000
    else:
        value = 1 if field.name == "acks" else field.missing
    return [value] if field.is_array and value != () else value


@pytest.fixture
async def send_request(tmp_path: Path) -> Any:
    """Yield a function that sends a request containing a name, and returns the response with that name masked."""
    async with running(1) as (node,):
        handlers = _handlers(node, tmp_path)
        admin, outsider = (_session(node, user) for user in ("admin", "outsider"))
        await node.cluster.ensure_groups_topic(1_000)
        await admin.call(rpc_methods.HEARTBEAT, groups_pb2.HeartbeatRequest(group=THERE, member_id="m", topics=[THERE]))
        join = _request(APIS[ApiKey.JOIN_GROUP].fields[0], CLASSIC) | {"member_id": "", "group_instance_id": None}
        with LoopClock().hurried():  # a new group waits for more members
            joined = await handlers.table[ApiKey.JOIN_GROUP](SimpleNamespace(**join), 1, admin)
        assert joined is not None
        assert "error_code" not in joined, joined

        async def ask(key: ApiKey, name: str) -> str:
            request = SimpleNamespace(**_request(APIS[key].fields[0], name))
            return repr(await handlers.table[key](request, APIS[key].last, outsider)).replace(name, "NAME")

        yield ask
        handlers.close()


def _handlers(node: Node, data: Path) -> KafkaHandlers:
    lead(node)
    node.cluster.image = image_of(topic_record("orders", [1, 2, 3]), topic_record(THERE, [4], topic_id=2))
    node.calls.set_admission_policy(Admission(Authorizer(Permissions(["admin"], lambda: node.cluster.image.rules))))
    logins = cast(SaslHandlers, SimpleNamespace(sasl_handshake=None, sasl_authenticate=None))
    config = parse(CLUSTER.replace("DATA", str(data))).node(1)
    return KafkaHandlers(config, lambda number: ("host", number), logins, ClientContext(node.access, CallCounts()))


def _session(node: Node, user: str) -> KafkaSession:
    return KafkaSession(node.access, CallCounts(), "10.0.0.1", Caller.user(user), "client")


@pytest.mark.parametrize("key", KEYS, ids=lambda key: key.name)
async def test_a_user_without_permissions_cannot_discover_resources(send_request: Any, key: ApiKey) -> None:
    answers = {name: await send_request(key, name) for name in (THERE, CLASSIC, MISSING)}
    assert answers[THERE] == answers[CLASSIC] == answers[MISSING]
