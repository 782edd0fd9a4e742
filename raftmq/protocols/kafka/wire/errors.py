"""Kafka's error codes, and the mapping from broker errors to them.

The codes are chosen by how clients react, not by their names. Some codes surface an error that the client could have
retried, and one permanently fails an idempotent producer.
"""

from __future__ import annotations

from enum import IntEnum

from raftmq import errors
from raftmq.errors import Outcome, RaftmqError


class ErrorCode(IntEnum):
    """The Kafka error codes that this front end returns."""

    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC = 17
    NOT_ENOUGH_REPLICAS = 19
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    NOT_CONTROLLER = 41
    INVALID_REQUEST = 42
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    DUPLICATE_SEQUENCE_NUMBER = 46
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    SECURITY_DISABLED = 54
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    SASL_AUTHENTICATION_FAILED = 58
    UNKNOWN_PRODUCER_ID = 59
    REASSIGNMENT_IN_PROGRESS = 60
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    INVALID_FETCH_SESSION_EPOCH = 71
    FENCED_LEADER_EPOCH = 74
    MEMBER_ID_REQUIRED = 79
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    NO_REASSIGNMENT_IN_PROGRESS = 85
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    RESOURCE_NOT_FOUND = 91
    DUPLICATE_RESOURCE = 92
    UNACCEPTABLE_CREDENTIAL = 93
    UNKNOWN_TOPIC_ID = 100
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FENCED_MEMBER_EPOCH = 110
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    UNSUPPORTED_ENDPOINT_TYPE = 115
    INVALID_RECORD_STATE = 121
    SHARE_SESSION_NOT_FOUND = 122
    INVALID_SHARE_SESSION_EPOCH = 123
    INVALID_REGULAR_EXPRESSION = 128
    SHARE_SESSION_LIMIT_REACHED = 133


class CloseConnection(Exception):
    """A request has failed, and closing its connection is the only way to tell the client."""


class GroupError(Exception):
    """A request about a consumer group or a share group has failed with `code`."""

    def __init__(self, code: ErrorCode, message: str | None = None) -> None:
        super().__init__(code.name)
        self.code = code
        self.message = message


_CODES: dict[type[RaftmqError], ErrorCode] = {
    errors.NotLeader: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.NoLeader: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.NotReady: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.ShuttingDown: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.NotEnoughReplicas: ErrorCode.NOT_ENOUGH_REPLICAS,
    errors.LeadershipLost: ErrorCode.REQUEST_TIMED_OUT,
    errors.DeadlineExceeded: ErrorCode.REQUEST_TIMED_OUT,
    errors.StorageFailed: ErrorCode.KAFKA_STORAGE_ERROR,
    errors.StorageFull: ErrorCode.KAFKA_STORAGE_ERROR,
    # Clients retry this code silently until their timeout, so producers wait for capacity.
    errors.Exhausted: ErrorCode.NOT_ENOUGH_REPLICAS,
    errors.OverflowDropped: ErrorCode.POLICY_VIOLATION,
    errors.TopicReadOnly: ErrorCode.POLICY_VIOLATION,
    errors.UnknownTopic: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    errors.UnknownPartition: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    errors.UnknownGroup: ErrorCode.GROUP_ID_NOT_FOUND,
    errors.MessageTooLarge: ErrorCode.MESSAGE_TOO_LARGE,
    errors.OutOfOrderSequence: ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER,
    errors.UnknownProducer: ErrorCode.UNKNOWN_PRODUCER_ID,
    errors.FencedProducer: ErrorCode.INVALID_PRODUCER_EPOCH,
    errors.TransactionAborted: ErrorCode.INVALID_PRODUCER_EPOCH,
    errors.UnknownTransaction: ErrorCode.INVALID_PRODUCER_ID_MAPPING,
    errors.CorruptBatch: ErrorCode.CORRUPT_MESSAGE,
    errors.OffsetOutOfRange: ErrorCode.OFFSET_OUT_OF_RANGE,
    errors.AlreadyExists: ErrorCode.TOPIC_ALREADY_EXISTS,
    errors.GroupNotEmpty: ErrorCode.NON_EMPTY_GROUP,
    errors.UnknownMember: ErrorCode.UNKNOWN_MEMBER_ID,
    errors.StaleMember: ErrorCode.ILLEGAL_GENERATION,
    errors.FencedMember: ErrorCode.FENCED_INSTANCE_ID,
    errors.PermissionDenied: ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
    errors.Unauthenticated: ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
    errors.Unimplemented: ErrorCode.INVALID_REQUEST,
    errors.KeyRequired: ErrorCode.INVALID_RECORD,
    errors.InvalidArgument: ErrorCode.INVALID_REQUEST,
}


def code_of(error: RaftmqError) -> ErrorCode:
    """Return the Kafka error code for `error`, or for its nearest base class that has one."""
    if isinstance(error, errors.PermissionDenied) and error.metadata.get("resource") == "topic":
        return ErrorCode.TOPIC_AUTHORIZATION_FAILED
    for kind in type(error).__mro__:
        if kind in _CODES:
            return _CODES[kind]
    if isinstance(error, errors.Unavailable):
        is_certain = error.outcome is Outcome.NOT_APPLIED
        return ErrorCode.NOT_LEADER_OR_FOLLOWER if is_certain else ErrorCode.REQUEST_TIMED_OUT
    return ErrorCode.UNKNOWN_SERVER_ERROR


def admin_error_fields(error: RaftmqError, code: ErrorCode | None = None) -> dict[str, object]:
    """Return the error fields of a response to an admin request about the whole cluster."""
    if code is None:
        is_policy = isinstance(error, errors.PreconditionFailed)
        code = ErrorCode.POLICY_VIOLATION if is_policy else code_of(error)
    return {"error_code": code, "error_message": error.message}


def fetch_error_code(error: RaftmqError) -> ErrorCode:
    """Return the Kafka error code that Fetch and ListOffsets report for a broker error.

    Transient errors become NOT_LEADER_OR_FOLLOWER, which consumers retry; they pass other codes to the application.
    """
    code = code_of(error)
    passing = (ErrorCode.REQUEST_TIMED_OUT, ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.KAFKA_STORAGE_ERROR)
    return ErrorCode.NOT_LEADER_OR_FOLLOWER if code in passing else code


def producer_id_error_code(error: RaftmqError) -> ErrorCode:
    """Return the code for InitProducerId without a transactional id. Some clients retry no other transient error."""
    code = fetch_error_code(error)
    return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS if code is ErrorCode.NOT_LEADER_OR_FOLLOWER else code


def coordinator_error_code(error: RaftmqError | GroupError) -> ErrorCode:
    """Return the code for a consumer group request. After a transient error, clients look up the coordinator again."""
    if isinstance(error, GroupError):
        return error.code
    if isinstance(error, errors.Unavailable | errors.NotLeader | errors.DeadlineExceeded | errors.Exhausted):
        return ErrorCode.COORDINATOR_NOT_AVAILABLE
    if isinstance(error, errors.PermissionDenied | errors.Unauthenticated):
        return ErrorCode.GROUP_AUTHORIZATION_FAILED
    if error.metadata.get("group_type") == "share":  # the name belongs to a share group
        return ErrorCode.GROUP_ID_NOT_FOUND
    return code_of(error)


def share_group_error_fields(error: RaftmqError | GroupError) -> dict[str, object]:
    """Return the error fields of a response about a share group as a whole."""
    if isinstance(error, errors.UnknownTopic | errors.PermissionDenied) and error.field.startswith("topics"):
        code = ErrorCode.TOPIC_AUTHORIZATION_FAILED  # a missing topic is not an error, so this one is hidden by ACLs
    elif isinstance(error, errors.UnknownTopic | errors.UnknownQueueGroup):  # it was deleted during the request
        code = ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    elif type(error) is errors.PreconditionFailed:  # a limit of groups or topics
        code = ErrorCode.GROUP_MAX_SIZE_REACHED
    else:
        code = coordinator_error_code(error)
    return {"error_code": code, "error_message": error.message}


def share_partition_error_fields(error: RaftmqError | GroupError, *, is_visible: bool = True) -> dict[str, object]:
    """Return the error fields for one topic or partition in a response about a share group. `is_visible` says whether
    the client may describe the topic.
    """
    if isinstance(error, GroupError):
        code = error.code
    elif isinstance(error, errors.PermissionDenied | errors.Unauthenticated) or not is_visible:
        code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
    elif isinstance(error, errors.UnknownQueueGroup):
        code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    else:
        code = fetch_error_code(error)
    return {"error_code": code, "error_message": error.message}


def transaction_error_code(error: RaftmqError, *, knows_fenced: bool = False) -> ErrorCode:
    """Return the Kafka error code for a broker error in a request to a transaction coordinator.

    `knows_fenced` says whether the request's version supports PRODUCER_FENCED. Clients retry or look up the coordinator
    only after certain codes. Any other code fails the transaction or the producer.
    """
    if isinstance(error, errors.NotReady):
        return ErrorCode.CONCURRENT_TRANSACTIONS
    if isinstance(error, errors.Unavailable | errors.NotLeader | errors.DeadlineExceeded | errors.Exhausted):
        return ErrorCode.COORDINATOR_NOT_AVAILABLE
    if isinstance(error, errors.PermissionDenied | errors.Unauthenticated):
        return ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED  # the only code that ends producers of all kinds at once
    code = code_of(error)
    if code is ErrorCode.INVALID_PRODUCER_EPOCH and knows_fenced:
        return ErrorCode.PRODUCER_FENCED
    if code is ErrorCode.UNKNOWN_SERVER_ERROR and isinstance(error, errors.PreconditionFailed):
        return ErrorCode.INVALID_TXN_STATE
    return code
