"""The models of the definitions that ``rabbitmqctl export_definitions`` and the management UI write."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, model_validator


def _erlang_table_to_dict(value: Any) -> Any:
    """Convert a table that Erlang wrote as a list of pairs, or as an empty list, to a dict."""
    is_pairs = isinstance(value, list) and all(
        isinstance(pair, list) and len(pair) == 2 and isinstance(pair[0], str) for pair in value
    )
    if is_pairs:
        return dict(value)
    if value is None:
        return {}
    return value


def _split_legacy_tags(value: Any) -> Any:
    """Convert the comma-separated tags of older exports to a list."""
    return value.replace(",", " ").split() if isinstance(value, str) else value or []


Table = Annotated[dict[str, Any], BeforeValidator(_erlang_table_to_dict)]


VOID = "undefined"
"""How RabbitMQ exports a field or a header that has no value."""
_QUEUE_TYPES = {"rabbit_classic_queue": "classic", "rabbit_quorum_queue": "quorum", "rabbit_stream_queue": "stream"}
"""Some releases export the module that implements a queue type instead of its name."""


class ExportSection(BaseModel):
    """A part of the file. Its fields are the keys that the import uses, and all other keys are kept for the report."""

    model_config = ConfigDict(extra="allow")

    def unused_keys(self) -> Iterator[str]:
        """Yield the keys that have a value and no field, such as "limits.max-connections". Values may be secret, so
        they are never shown.
        """
        for key, value in (self.model_extra or {}).items():
            nested = (
                {f"{key}.{name}": item for name, item in value.items()} if isinstance(value, dict) else {key: value}
            )
            yield from (name for name, item in nested.items() if item not in (None, "", VOID, [], {}))
        for name in type(self).model_fields:
            if isinstance(part := getattr(self, name), ExportSection):
                yield from (f"{name}.{key}" for key in part.unused_keys())


class VhostObject(ExportSection):
    """An exported object that belongs to a virtual host."""

    vhost: str | None = None
    """The virtual host, or None if the file covers only one."""


class QueueOrExchange(VhostObject):
    """The exported definition of a queue or an exchange."""

    name: str
    type: str = ""
    durable: bool = True
    auto_delete: bool = False
    internal: bool = False
    arguments: Table = {}


class ExportedBinding(VhostObject):
    """The exported definition of a binding."""

    source: str
    destination: str
    destination_type: Literal["queue", "exchange"]
    routing_key: str = ""
    arguments: Table = {}

    def __str__(self) -> str:
        return f"{self.source} -> {self.destination}{f' ({self.routing_key})' if self.routing_key else ''}"


class Policy(VhostObject):
    """An exported policy or operator policy."""

    name: str
    pattern: str
    apply_to: str = Field("all", alias="apply-to")
    priority: int = 0
    definition: Table


class RuntimeParameter(VhostObject):
    """An exported runtime parameter, such as a shovel, a federation upstream or a limit."""

    component: str
    name: str
    value: Any = Field(None, repr=False)


class NamedObject(ExportSection):
    """An exported object that has a name."""

    name: str


class VhostMetadata(ExportSection):
    default_queue_type: Any = None


class VhostSettings(ExportSection):
    """The settings of a virtual host. Depending on its release, RabbitMQ exports them in `metadata` or beside it."""

    default_queue_type: Any = None
    metadata: Annotated[VhostMetadata, BeforeValidator(_erlang_table_to_dict)] = VhostMetadata()

    @property
    def queue_type(self) -> str:
        """The default queue type, or "" if the file has none."""
        given = (self.default_queue_type, self.metadata.default_queue_type)
        type_name = next((str(value) for value in given if value not in (None, "", VOID)), "")
        return _QUEUE_TYPES.get(type_name, type_name)


class ExportedVhost(VhostSettings):
    name: str


class User(NamedObject):
    """An exported user. The secrets are validated later, so that an invalid one skips only its user."""

    password: Any = Field(None, repr=False)
    password_hash: Any = Field(None, repr=False)
    hashing_algorithm: Any = None
    tags: Annotated[list[str], BeforeValidator(_split_legacy_tags)] = []


class Permission(VhostObject):
    """A user's exported permissions in a virtual host. Each is a regular expression for queue and exchange names."""

    user: str
    configure: str = ""
    write: str = ""
    read: str = ""


class TopicPermission(VhostObject):
    """The routing keys, as regular expressions, to which a user is limited on one topic exchange."""

    user: str
    exchange: str = ""
    write: str = ""
    read: str = ""


class Definitions(VhostSettings):
    """The contents of a definitions file. The export of a single virtual host has its settings at the top level."""

    queues: list[QueueOrExchange] = []
    exchanges: list[QueueOrExchange] = []
    bindings: list[ExportedBinding] = []
    policies: list[Policy] = []
    operator_policies: list[Policy] = []
    parameters: list[RuntimeParameter] = []
    global_parameters: list[NamedObject] = []
    users: list[User] = []
    permissions: list[Permission] = []
    topic_permissions: list[TopicPermission] = []
    vhosts: list[ExportedVhost] = []

    @model_validator(mode="before")
    @classmethod
    def _extract_operator_policies(cls, document: dict[str, Any]) -> dict[str, Any]:
        """Move the operator policies, which RabbitMQ exports among the parameters, to a field of their own."""
        if not isinstance(parameters := document.get("parameters"), list):
            return document
        if not isinstance(policies := document.get("operator_policies", []), list):
            return document
        policies = [*policies]
        others = []
        for parameter in parameters:
            if isinstance(parameter, dict) and parameter.get("component") == "operator_policy":
                named = {key: value for key, value in parameter.items() if key not in ("component", "value")}
                value = _erlang_table_to_dict(parameter.get("value"))
                policies.append(named | value if isinstance(value, dict) else named)
            else:
                others.append(parameter)
        return document | {"parameters": others, "operator_policies": policies}

    @property
    def vhost_names(self) -> list[str]:
        """All virtual hosts that the file names."""
        things = (
            *self.queues, *self.exchanges, *self.bindings, *self.policies, *self.operator_policies, *self.parameters,
            *self.permissions, *self.topic_permissions,
        )  # fmt: skip
        owners = (resource.vhost for resource in things)
        return sorted({*(vhost.name for vhost in self.vhosts), *(name for name in owners if name is not None)})

    def without_vhost_name(self) -> Definitions:
        """Return the definitions of a single virtual host, for an import into any other. Raises ValueError."""
        if len(self.vhost_names) > 1 or self.users or self.permissions or self.topic_permissions:
            raise ValueError("the definitions must be those of one virtual host, without users and permissions")
        kinds = ("queues", "exchanges", "bindings", "policies", "operator_policies", "parameters")
        unnamed = {kind: [item.model_copy(update={"vhost": None}) for item in getattr(self, kind)] for kind in kinds}
        return self.model_copy(update={**unnamed, "vhosts": []})

    @property
    def used_vhosts(self) -> list[str]:
        """The virtual hosts that have queues or exchanges."""
        return sorted({resource.vhost for resource in (*self.queues, *self.exchanges) if resource.vhost is not None})


def validate_definitions(document: dict[str, Any]) -> Definitions:
    """Validate a parsed file. Raises ValueError, whose text is meant for users."""
    try:
        json.dumps(document, ensure_ascii=False).encode()
        return Definitions.model_validate(document)
    except UnicodeEncodeError as error:
        raise ValueError(f"{error.object[error.start]!r} is not valid Unicode: it is an unpaired surrogate") from None
    except ValidationError as error:
        first = error.errors()[0]
        place = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"])
        raise ValueError(f"{place[1:]}: {first['msg']}") from None
