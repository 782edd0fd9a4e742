"""The keys of Kafka's APIs, and the codec of each API."""

from __future__ import annotations

from enum import IntEnum
from functools import cache, cached_property
from types import SimpleNamespace

from raftmq.protocols.kafka.wire.encoding import Field, declare, request_reader, writer


class ApiKey(IntEnum):
    """The supported Kafka APIs, by the key in the request header."""

    PRODUCE = 0
    FETCH = 1
    LIST_OFFSETS = 2
    METADATA = 3
    OFFSET_COMMIT = 8
    OFFSET_FETCH = 9
    FIND_COORDINATOR = 10
    JOIN_GROUP = 11
    HEARTBEAT = 12
    LEAVE_GROUP = 13
    SYNC_GROUP = 14
    DESCRIBE_GROUPS = 15
    LIST_GROUPS = 16
    SASL_HANDSHAKE = 17
    API_VERSIONS = 18
    CREATE_TOPICS = 19
    DELETE_TOPICS = 20
    DELETE_RECORDS = 21
    INIT_PRODUCER_ID = 22
    OFFSET_FOR_LEADER_EPOCH = 23
    ADD_PARTITIONS_TO_TXN = 24
    ADD_OFFSETS_TO_TXN = 25
    END_TXN = 26
    WRITE_TXN_MARKERS = 27
    TXN_OFFSET_COMMIT = 28
    DESCRIBE_ACLS = 29
    CREATE_ACLS = 30
    DELETE_ACLS = 31
    DESCRIBE_CONFIGS = 32
    ALTER_CONFIGS = 33
    DESCRIBE_LOG_DIRS = 35
    SASL_AUTHENTICATE = 36
    CREATE_PARTITIONS = 37
    DELETE_GROUPS = 42
    INCREMENTAL_ALTER_CONFIGS = 44
    ALTER_PARTITION_REASSIGNMENTS = 45
    LIST_PARTITION_REASSIGNMENTS = 46
    OFFSET_DELETE = 47
    DESCRIBE_CLIENT_QUOTAS = 48
    ALTER_CLIENT_QUOTAS = 49
    DESCRIBE_USER_SCRAM_CREDENTIALS = 50
    ALTER_USER_SCRAM_CREDENTIALS = 51
    DESCRIBE_CLUSTER = 60
    DESCRIBE_PRODUCERS = 61
    DESCRIBE_TRANSACTIONS = 65
    LIST_TRANSACTIONS = 66
    CONSUMER_GROUP_HEARTBEAT = 68
    CONSUMER_GROUP_DESCRIBE = 69
    SHARE_GROUP_HEARTBEAT = 76
    SHARE_GROUP_DESCRIBE = 77
    SHARE_FETCH = 78
    SHARE_ACKNOWLEDGE = 79
    DESCRIBE_SHARE_GROUP_OFFSETS = 90
    ALTER_SHARE_GROUP_OFFSETS = 91
    DELETE_SHARE_GROUP_OFFSETS = 92


class Api:
    """The request and response schemas of one Kafka API, for the protocol versions `first` to `last`.

    `fields` declares the fields of the request and then, after a line ``response:``, those of the response.
    """

    def __init__(self, key: ApiKey, first: int, last: int, *, flexible_from: int, fields: str) -> None:
        self.key = key
        self.first = first
        self.last = last
        self.flexible_from = flexible_from
        self._schema_text = fields
        self._request_reader_for = cache(
            lambda version: request_reader(self.fields[0], version, flexible=version >= flexible_from)
        )
        self.response_writer = cache(lambda version: writer(self.fields[1], version, flexible=version >= flexible_from))

    @cached_property
    def fields(self) -> tuple[tuple[Field, ...], tuple[Field, ...]]:
        """The fields of the request and of the response."""
        request, response = self._schema_text.split("response:\n")
        return declare(request), declare(response)

    def read(self, version: int, data: bytes, at: int) -> SimpleNamespace:
        """Decode the request at position `at`.

        This is thread-safe, and can raise Malformed, struct.error or IndexError.
        """
        request: SimpleNamespace = self._request_reader_for(version)(data, at)[0]
        return request

    def supports_version(self, version: int) -> bool:
        return self.first <= version <= self.last

    def is_flexible(self, version: int) -> bool:
        return version >= self.flexible_from
