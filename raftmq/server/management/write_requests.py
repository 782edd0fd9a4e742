"""What the handlers of PUT, POST and DELETE share: the request's body, its AMQP channel and the reply."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import field
from http import HTTPStatus
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, ValidationError
from pydantic_core import from_json

from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import InvalidArgument
from raftmq.protocols.amqp.connections.direct import DirectChannel, direct_channel
from raftmq.protocols.amqp.wire import field_tables
from raftmq.server.definitions.rabbitmq.export_schema import Table
from raftmq.server.management.cluster_view import ClusterView, Row


def _check_field_table(table: dict[str, Any]) -> dict[str, Any]:
    try:
        field_tables.encode_bare_table(table)
    except OverflowError:
        raise ValueError("an integer has more than 64 bits") from None
    if any(len(name.encode()) > field_tables.SHORT_BYTES_MAX for name in table):
        raise ValueError(f"a name is longer than {field_tables.SHORT_BYTES_MAX} bytes")
    return table


FieldTable = Annotated[Table, AfterValidator(_check_field_table)]
"""A JSON object that can be sent as AMQP arguments or headers."""


@frozen
class Reply:
    status: int = HTTPStatus.NO_CONTENT
    body: object = None
    headers: Mapping[str, str] = field(default_factory=dict)


def created_unless(existed: bool) -> Reply:
    return Reply(HTTPStatus.NO_CONTENT if existed else HTTPStatus.CREATED)


def parse_document(view: ClusterView) -> Row:
    """Parse the request's body, which may be empty. Raises InvalidArgument."""
    try:
        document = from_json(view.body or b"{}", allow_inf_nan=False)
    except ValueError as error:
        raise InvalidArgument(f"the body is not valid JSON: {error}") from None
    if not isinstance(document, dict):
        raise InvalidArgument("the body must be a JSON object")
    return document


def parse_body[ModelT: BaseModel](view: ClusterView, model: type[ModelT], **from_path: str) -> ModelT:
    """Validate the request's body. As in RabbitMQ, a null counts as missing. Raises InvalidArgument."""
    given = {name: value for name, value in parse_document(view).items() if value is not None}
    try:
        return model.model_validate(given | from_path)
    except ValidationError as error:
        first = error.errors()[0]  # The error's own text would quote the value, which may be a password.
        raise InvalidArgument(first["msg"], field=".".join(map(str, first["loc"]))) from None


def amqp_channel(view: ClusterView) -> AbstractAsyncContextManager[DirectChannel]:
    """Open a channel as the request's caller, in the virtual host that its URL names."""
    return direct_channel(view.amqp.accept(), view.client.caller, view.address, view.vhost.name)
