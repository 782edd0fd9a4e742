"""Every offered version of every message, checked against Kafka's own schemas from the kio package."""

from __future__ import annotations

import struct
from contextlib import suppress
from random import Random
from types import SimpleNamespace
from uuid import UUID

import pytest

from raftmq.protocols.kafka.request_handler import RequestHandler
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import Field, Malformed, reader, writer
from raftmq.protocols.kafka.wire.message_schemas import APIS

pytest.importorskip("kio", reason="it has no packages for this version of Python")
from kio.index import load_payload_module
from kio.serial import entity_reader, entity_writer
from kio.static.constants import EntityType

VERSIONS = [
    (api.key, version)
    for api in APIS.values()
    for version in range(api.first, api.last + 1)
    if (api.key, version) not in {(ApiKey.PRODUCE, old) for old in range(3)}  # offered, and refused: see `messages`
]
NUMBERS = {"int8": 7, "int16": 15, "int32": 31, "int64": 63}
# kio reads these as times, and as errors that Kafka has.
TIMES = ("timeout_ms", "_time_ms", "wait_ms", "_timeout", "timestamp", "lifetime_ms")

NULL_FROM = {"name": 10, "topics": 1}
"""The version from which on a field of requests may be null, where earlier ones have it, too."""


def value_of(field: Field, version: int, rng: Random) -> object:
    if field.is_nullable and version >= NULL_FROM.get(field.name, 0) and rng.random() < 0.2:
        return None
    if field.is_array:
        return [item_of(field, version, rng) for _ in range(rng.randrange(3))]
    return item_of(field, version, rng)


def item_of(field: Field, version: int, rng: Random) -> object:
    if isinstance(field.kind, tuple):
        return values_of(field.kind, version, rng)
    if field.kind == "string":
        return rng.choice(["", "orders", "Grüße", "x" * 200])
    if field.kind == "bytes":
        return rng.randbytes(rng.choice([0, 1, 200]))
    if field.kind == "uuid":
        return UUID(int=rng.getrandbits(128) | 1)
    if field.kind == "float64":
        return rng.random() * 1e9
    if field.kind == "bool":
        return rng.random() < 0.5
    if "error_code" in field.name:
        return rng.choice([0, 3, 6, 27])
    if any(time in field.name for time in TIMES):
        return rng.randrange(100_000)
    return rng.randrange(2 ** NUMBERS[field.kind])


def values_of(fields: tuple[Field, ...], version: int, rng: Random) -> dict[str, object]:
    return {field.name: value_of(field, version, rng) for field in fields if field.first <= version <= field.last}


def plain(message: object) -> object:
    """Convert a decoded message back into the form that the writer takes."""
    if isinstance(message, list):
        return [plain(item) for item in message]
    return {name: plain(item) for name, item in vars(message).items()} if hasattr(message, "__dict__") else message


@pytest.mark.parametrize(("key", "version"), VERSIONS, ids=lambda value: getattr(value, "name", str(value)))
def test_message_encoding_matches_kafkas_schemas_in_every_version(key, version):
    api = APIS[key]
    rng = Random(f"{key}/{version}")
    flexible = api.is_flexible(version)
    for kind, fields in zip((EntityType.request, EntityType.response), api.fields, strict=True):
        module = load_payload_module(key, version, kind)
        entity = next(
            value
            for name, value in vars(module).items()
            if name.endswith(kind.name.capitalize()) and getattr(value, "__type__", None) is kind
        )
        for _ in range(20):
            values = values_of(fields, version, rng)
            out: list[bytes] = []
            writer(fields, version, flexible=flexible)(values, out)
            data = b"".join(out)
            theirs, size = entity_reader(entity)(data, 0)
            assert size == len(data), "Kafka's schema reads all of it"
            written = bytearray()
            entity_writer(entity)(Buffer(written), theirs)
            assert written == data, "and writes the same"
            ours, end = reader(fields, version, flexible=flexible)(data, 0)
            assert end == len(data)
            again: list[bytes] = []
            writer(fields, version, flexible=flexible)(plain(ours), again)
            assert b"".join(again) == data, "nothing was read wrongly"


async def test_api_versions_advertises_transaction_version_2():
    handler = RequestHandler({}, None)
    session = SimpleNamespace(speaks_sasl=False, client_id="", flow=None)
    frame = await handler.handle(struct.pack(">hhih3x", ApiKey.API_VERSIONS, 3, 1, 0) + b"\0", session)
    read = entity_reader(load_payload_module(ApiKey.API_VERSIONS, 3, EntityType.response).ApiVersionsResponse)
    answer, size = read(frame, 8)
    assert size == len(frame) - 8
    (known,), (used,) = answer.supported_features, answer.finalized_features
    assert (known.name, known.min_version, known.max_version) == ("transaction.version", 1, 2)
    assert (used.name, used.max_version_level, answer.finalized_features_epoch) == ("transaction.version", 2, 0)


class Buffer:
    def __init__(self, data: bytearray) -> None:
        self.write = data.extend


@pytest.mark.parametrize("key", APIS, ids=lambda key: ApiKey(key).name)
def test_fuzzed_kafka_request_is_parsed_or_rejected(key):
    """A truncated or changed message is parsed, or raises one of the errors that close a connection."""
    api = APIS[key]
    rng = Random(key)
    for version in range(api.first, api.last + 1):
        flexible = api.is_flexible(version)
        read = reader(api.fields[0], version, flexible=flexible)
        write = writer(api.fields[0], version, flexible=flexible)
        for _ in range(50):
            out: list[bytes] = []
            write(values_of(api.fields[0], version, rng), out)
            data = bytearray(b"".join(out) or b"\0")
            for _ in range(rng.randrange(4)):
                data[rng.randrange(len(data))] = rng.randrange(256)
            del data[rng.randrange(len(data) + 1) :]
            with suppress(Malformed, IndexError, struct.error):
                read(bytes(data), 0)
