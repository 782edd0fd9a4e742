"""The base class and the field types of the configuration models, with their validation and serialization."""

from __future__ import annotations

import re
from pathlib import Path
from types import UnionType
from typing import Annotated, Self, Union, get_args, get_origin

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    ValidationInfo,
    field_validator,
)

from raftmq.config.address import Address, is_wildcard

_NUMBER = re.compile(r"-?[0-9]{1,20}(?P<fraction>\.[0-9]+)?")


class Model(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, defer_build=True)

    @field_validator("*", mode="before")
    @classmethod
    def _unquote(cls, value: object, info: ValidationInfo) -> object:
        """Accept numbers and booleans in quotes, as templates write them, where the field takes no text."""
        return _unquote_values(value, cls.model_fields[info.field_name or ""].annotation)

    def _ports(self) -> dict[str, int]:
        """Return the listening ports among the fields, by key. Advertised ports are not included."""
        keys = [key for key in type(self).model_fields if key.endswith("_port") and not key.startswith("advertised_")]
        return {key: port for key in keys if (port := getattr(self, key)) is not None}

    def with_port_offset(self, offset: int) -> Self:
        """Return a copy in which all listening and advertised ports are higher by `offset`."""
        ports = {key: port for key, port in self if key.endswith("_port") and port is not None}
        return self.model_copy(update={key: port + offset for key, port in ports.items()})


def _unquote_values(value: object, annotation: object) -> object:
    if isinstance(value, dict) and get_origin(annotation) is dict:
        key_type, _ = get_args(annotation)
        unquoted = {_unquote_values(key, key_type): item for key, item in value.items()}
        return unquoted if len(unquoted) == len(value) else value
    types = _plain_types(annotation)
    if not isinstance(value, str) or str in types:
        return value
    if bool in types and value.lower() in ("true", "false"):
        return value.lower() == "true"
    if types & {int, float} and (number := _NUMBER.fullmatch(value)):
        return float(value) if number["fraction"] else int(value)
    return value


def _plain_types(annotation: object) -> set[object]:
    """Return the members of a union, without their constraints."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        return _plain_types(arguments[0])
    return set().union(*map(_plain_types, arguments)) if origin in (Union, UnionType) else {origin or annotation}


def beside_the_file(value: Path, info: ValidationInfo) -> Path:
    """Resolve a relative path against the directory of the configuration file."""
    base: Path = (info.context or {}).get("base", Path.cwd())
    return base / value.expanduser()


def _refuse_wildcard(host: str) -> str:
    if is_wildcard(host):
        raise ValueError(f"{host} is not an address that others can connect to; put it under 'bind'")
    return host


def _parse_address(value: object) -> object:
    return Address.parse(value) if isinstance(value, str) else value


def _check_host(host: str) -> str:
    if not host or any(not "!" <= c <= "~" or c in "/[]" for c in host):
        raise ValueError(f"'{host}' is not a host name or IP address")
    return host


Host = Annotated[str, BeforeValidator(lambda value: _check_host(value) if isinstance(value, str) else value)]
ReachableHost = Annotated[Host, AfterValidator(_refuse_wildcard)]
PathText = Annotated[
    Path, Field(strict=False, validate_default=True), AfterValidator(beside_the_file), PlainSerializer(str)
]
OptionalPath = Annotated[Path, Field(strict=False), AfterValidator(beside_the_file), PlainSerializer(str)] | None
Port = Annotated[int, Field(ge=1, le=65535)]
AddressText = Annotated[Address, BeforeValidator(_parse_address), PlainSerializer(str)]
