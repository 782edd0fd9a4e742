"""The models of a definitions file, and its validation. Nothing here needs a cluster."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BeforeValidator, Field, ValidationError, model_validator

from raftmq.common.auth.acl_rules import ANY_NAME, Operation, Resource, Rule
from raftmq.common.auth.roles import Role, rules_of
from raftmq.common.auth.scram import PASSWORD_CHARACTERS_MIN
from raftmq.common.secret_files import read_first_line
from raftmq.common.settings_schema import Schema, Value
from raftmq.config.default_paths import ConfigError
from raftmq.config.field_types import Model, OptionalPath
from raftmq.config.loader import explain, parse_yaml, read
from raftmq.errors import InvalidArgument
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS

OperationName = Literal["read", "write", "create", "alter", "delete", "describe"]
_OR_EMPTY = BeforeValidator(lambda value: {} if value is None else value)


def _parse_settings(schema: Schema[Any], given: Mapping[str, Value]) -> dict[str, Value]:
    """Parse settings as the command line does, so that ``retention: 7d`` works, and check their limits."""
    settings = schema.parse(f"{name}={value}" for name, value in given.items())
    try:
        for name, value in settings.items():
            if value or not schema[name].zero_is_default:
                schema[name].check(value)
    except InvalidArgument as error:
        raise ValueError(error.message) from None
    return settings


TopicSettings = Annotated[dict[str, Any], _OR_EMPTY, AfterValidator(partial(_parse_settings, TOPIC_SETTINGS))]
GroupSettings = Annotated[dict[str, Any], _OR_EMPTY, AfterValidator(partial(_parse_settings, QUEUE_GROUP_SETTINGS))]
Count = Annotated[int, Field(ge=0, le=2**31 - 1)]


class TopicDefinition(Model):
    partitions: Count = 0
    replicas: Count = 0
    settings: TopicSettings = Field(default_factory=dict)
    queue_groups: dict[str, GroupSettings] = Field(default_factory=dict)


class QueueDefinition(Model):
    """A durable AMQP queue."""

    arguments: dict[str, str | int | bool] = Field(default_factory=dict)


class BindingDefinition(Model):
    topic: str = ""
    queue: str = ""
    exchange: str = ""
    routing_key: str = ""
    headers: dict[str, str] = Field(default_factory=dict)
    match: Literal["all", "any"] = "all"

    @model_validator(mode="after")
    def _check_destination(self) -> Self:
        if sum(map(bool, (self.topic, self.queue, self.exchange))) != 1:
            raise ValueError("a binding needs exactly one of 'topic', 'queue' and 'exchange'")
        return self


class ExchangeDefinition(Model):
    type: Literal["direct", "fanout", "topic", "headers", "consistent_hash"]
    alternate: str = ""
    bindings: list[BindingDefinition] = Field(default_factory=list)


class UserDefinition(Model):
    password_file: OptionalPath = None
    password_env: str | None = None

    def password(self) -> str:
        """Read the user's password from the first line of `password_file`, or from the environment variable that
        `password_env` names. Raises ValueError if it is missing, unreadable or too short.
        """
        if (self.password_file is None) == (self.password_env is None):
            raise ValueError("a user needs exactly one of 'password_file' and 'password_env'")
        if self.password_file is not None:
            try:
                password = read_first_line(self.password_file)
            except OSError as error:
                raise ValueError(f"{self.password_file} cannot be read: {error.strerror}") from None
        elif not (password := os.environ.get(self.password_env or "", "")):
            raise ValueError(f"the variable {self.password_env} is not set")
        if len(password) < PASSWORD_CHARACTERS_MIN:
            raise ValueError(f"the password must have at least {PASSWORD_CHARACTERS_MIN} characters")
        return password


class AclDefinition(Model):
    user: str
    role: Annotated[Role, Field(strict=False)] | None = None
    allow: list[OperationName] = Field(default_factory=list)
    deny: list[OperationName] = Field(default_factory=list)
    topics: list[str] = Field(default_factory=list)
    groups: list[str] = Field(default_factory=list)
    exchanges: list[str] = Field(default_factory=list)
    cluster: bool = False

    def rules(self) -> list[Rule]:
        """Return the ACL rules that this entry of the file defines. Raises ValueError if it is invalid."""
        if self.role is not None:
            if self.allow or self.deny or self.cluster:
                raise ValueError("an entry with a 'role' cannot have 'allow', 'deny' or 'cluster'")
            return rules_of(self.role, self.user, self.topics, self.groups, self.exchanges)
        allow, deny = (sum({Operation[word.upper()].value for word in words}) for words in (self.allow, self.deny))
        names = {
            Resource.TOPIC: self.topics,
            Resource.GROUP: self.groups,
            Resource.EXCHANGE: self.exchanges,
            Resource.CLUSTER: [ANY_NAME] if self.cluster else [],
        }
        if not (allow or deny) or not any(names.values()):
            raise ValueError("an entry needs a 'role', or 'allow' or 'deny' with the resources that they apply to")
        return [Rule(self.user, resource, name, allow, deny) for resource, given in names.items() for name in given]


class VhostDefinition(Model):
    default_queue_type: Literal["classic", "quorum"] = "classic"


class Definitions(Model):
    topics: Annotated[dict[str, Annotated[TopicDefinition, _OR_EMPTY]], _OR_EMPTY] = Field(default_factory=dict)
    queues: Annotated[dict[str, Annotated[QueueDefinition, _OR_EMPTY]], _OR_EMPTY] = Field(default_factory=dict)
    exchanges: Annotated[dict[str, ExchangeDefinition], _OR_EMPTY] = Field(default_factory=dict)
    users: Annotated[dict[str, UserDefinition], _OR_EMPTY] = Field(default_factory=dict)
    acls: list[AclDefinition] = Field(default_factory=list)
    vhosts: Annotated[dict[str, Annotated[VhostDefinition, _OR_EMPTY]], _OR_EMPTY] = Field(default_factory=dict)


def read_definitions(file: Path) -> Definitions:
    """Read and validate a file. Raises ConfigError."""
    try:
        document = parse_yaml(read(file, hint="check the path of the definitions file")) or {}
        if not isinstance(document, dict):
            raise ValueError(f"the file must be a mapping with the keys {', '.join(Definitions.model_fields)}")
        return Definitions.model_validate(document, context={"base": file.resolve().parent})
    except ValidationError as error:
        raise ConfigError(
            str(file), [line for details in error.errors() for line in explain(details, Definitions)]
        ) from None
    except ValueError as error:
        raise ConfigError(str(file), [str(error)]) from None
