"""The host, port and address field types of the models, with their validation and serialization."""

from __future__ import annotations

from typing import Annotated

from pydantic import BeforeValidator, Field, PlainSerializer

from raftmq.config.address import Address


def _parse_address(value: object) -> object:
    return Address.parse(value) if isinstance(value, str) else value


def _check_host(host: str) -> str:
    if not host or any(not "!" <= c <= "~" or c in "/[]" for c in host):
        raise ValueError(f"'{host}' is not a host name or IP address")
    return host


Host = Annotated[str, BeforeValidator(lambda value: _check_host(value) if isinstance(value, str) else value)]
Port = Annotated[int, Field(ge=1, le=65535)]
AddressText = Annotated[Address, BeforeValidator(_parse_address), PlainSerializer(str)]
