"""The base class and the field types of the configuration models, with their validation and serialization."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, ValidationInfo

from raftmq.config.address import Address, is_wildcard


class Model(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, defer_build=True)

    def _ports(self) -> dict[str, int]:
        """Return the listening ports among the fields, by key. Advertised ports are not included."""
        keys = [key for key in type(self).model_fields if key.endswith("_port") and not key.startswith("advertised_")]
        return {key: port for key in keys if (port := getattr(self, key)) is not None}

    def with_port_offset(self, offset: int) -> Self:
        """Return a copy in which all listening and advertised ports are higher by `offset`."""
        ports = {key: port for key, port in self if key.endswith("_port") and port is not None}
        return self.model_copy(update={key: port + offset for key, port in ports.items()})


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
