"""Every error survives serialization, and errors from other sources are distinguished from raftmq's own."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq import errors
from raftmq.common import grpc_status
from raftmq.errors import Outcome, RaftmqError

EVERY_CLASS = [cls for _, cls in sorted(RaftmqError.by_reason.items())]


@pytest.mark.parametrize("outcome", list(Outcome), ids=lambda outcome: outcome.value)
@pytest.mark.parametrize("cls", EVERY_CLASS, ids=lambda cls: cls.reason)
def test_every_error_round_trips_through_a_grpc_status(cls: type[RaftmqError], outcome: Outcome) -> None:
    sent = cls("it went wrong", outcome=outcome, field="batch.header", retry_after_ms=1_500, metadata={"a": "1"})
    wire = grpc_status.encode(sent)
    received = grpc_status.decode(wire.code, wire.message, wire.trailers)
    assert type(received) is cls
    assert vars(received) == vars(sent)
    assert wire.code == cls.code
    assert not grpc_status.is_transport_error(received)


def test_grpc_error_decodes_from_its_text_trailers_without_the_binary_status_details() -> None:
    wire = grpc_status.encode(errors.NoLeader("none", field="topic"))
    plain = [(name, value) for name, value in wire.trailers if isinstance(value, str)]
    received = grpc_status.decode(wire.code, wire.message, plain)
    assert type(received) is errors.NoLeader
    assert (received.outcome, received.field) == (Outcome.NOT_APPLIED, "topic")


def test_grpc_error_text_trailers_carry_retriable_retry_after_and_short_ascii_metadata() -> None:
    """This serves languages without google.rpc.Status. A value that does not fit a trailer appears only in
    the details."""
    metadata = {
        "next_offset": "17",
        "client": "caf\N{LATIN SMALL LETTER E WITH ACUTE}",
        "host": "h" * 65,
        "Odd name": "1",
    }
    sent = errors.QuotaExceeded("slower", retry_after_ms=250, metadata=metadata)
    trailers = dict(grpc_status.encode(sent).trailers)
    assert (trailers["raftmq-retriable"], trailers["raftmq-retry-after-ms"]) == ("true", "250")
    assert {name: value for name, value in trailers.items() if "metadata" in name} == {
        "raftmq-metadata-next_offset": "17"
    }
    trailers = dict(grpc_status.encode(errors.UnknownTopic("none")).trailers)
    assert trailers["raftmq-retriable"] == "false"
    assert "raftmq-retry-after-ms" not in trailers


def test_grpc_status_message_of_an_invalid_argument_error_names_the_field_exactly_once() -> None:
    """Most clients show their users nothing else."""
    sent: RaftmqError = errors.InvalidArgument("is required", field="subscription.group")
    for _ in range(2):  # a node that forwarded the call tells it once more
        wire = grpc_status.encode(sent)
        assert wire.message == grpc_status.to_message(sent).message == "subscription.group: is required"
        sent = grpc_status.decode(wire.code, wire.message, wire.trailers)
        assert str(sent) == str(grpc_status.from_message(grpc_status.to_message(sent))) == wire.message


def test_error_decodes_despite_corrupt_status_details() -> None:
    wire = grpc_status.encode(errors.Overloaded("full", retry_after_ms=5))
    damaged = [(n, b"\xff\xff" if n == grpc_status.DETAILS_TRAILER else v) for n, v in wire.trailers]
    received = grpc_status.decode(wire.code, wire.message, damaged)
    assert type(received) is errors.Overloaded
    assert received.outcome is Outcome.NOT_APPLIED
    assert received.retry_after_ms == 0


def test_unknown_error_reason_keeps_its_code_and_outcome() -> None:
    trailers = [(grpc_status.REASON_TRAILER, "FROM_THE_FUTURE"), (grpc_status.OUTCOME_TRAILER, "NOT_APPLIED")]
    received = grpc_status.decode("UNAVAILABLE", "later", trailers)
    assert type(received) is errors.Unavailable
    assert received.outcome is Outcome.NOT_APPLIED
    assert received.metadata == {"reason": "FROM_THE_FUTURE"}


def test_unrecognized_outcome_trailer_decodes_as_unknown() -> None:
    trailers = [(grpc_status.REASON_TRAILER, "NO_LEADER"), (grpc_status.OUTCOME_TRAILER, "MAYBE")]
    assert grpc_status.decode("UNAVAILABLE", "", trailers).outcome is Outcome.UNKNOWN


@pytest.mark.parametrize(
    "code, message, expected",
    [
        ("UNAVAILABLE", "Socket closed", errors.Unavailable),
        ("CANCELLED", "", errors.Unavailable),
        ("INTERNAL", "Received RST_STREAM with error code 2", errors.Unavailable),
        ("DEADLINE_EXCEEDED", "Deadline Exceeded", errors.DeadlineExceeded),
        ("RESOURCE_EXHAUSTED", "Concurrent RPC limit exceeded!", errors.Overloaded),
        ("RESOURCE_EXHAUSTED", "Received message larger than max (9 vs. 4)", errors.MessageTooLarge),
        ("UNIMPLEMENTED", "Method not found!", errors.Unimplemented),
        ("UNIMPLEMENTED", "Received http2 header with status: 404", errors.Unavailable),
        ("UNKNOWN", "Received http2 header with status: 413", errors.MessageTooLarge),
        ("PERMISSION_DENIED", "", errors.PermissionDenied),
        ("OUT_OF_SPACE", "", RaftmqError),
    ],
)
def test_grpc_status_without_trailers_has_an_unknown_outcome(
    code: str, message: str, expected: type[RaftmqError]
) -> None:
    received = grpc_status.decode(code, message, ())
    assert type(received) is expected
    assert received.outcome is Outcome.UNKNOWN
    assert grpc_status.is_transport_error(received)


TEXTS = ["", "plain", "x" * 5_000, "\N{SNOWMAN}" * 5_000, "\ud800 lone", "line\r\nbreak\x00"]


@pytest.mark.parametrize("text", TEXTS, ids=[ascii(text[:8]) for text in TEXTS])
def test_any_error_text_fits_into_the_grpc_trailers(text: str) -> None:
    metadata = {f"{number}{text}": text for number in range(20)}
    check_size(errors.InvalidArgument(text, field=text, metadata=metadata))
    # Which has one more detail, and the longest metadata that also has trailers.
    metadata = {f"{number}" + "n" * 31: "v" * 64 for number in range(7)} | {"client": text}
    check_size(errors.QuotaExceeded(text, field=text, retry_after_ms=2**40, metadata=metadata))
    check_size(errors.QuotaExceeded(text, field=text, retry_after_ms=2**40, metadata=dict.fromkeys(metadata, text)))


def check_size(error: RaftmqError) -> None:
    wire = grpc_status.encode(error)
    # A binary trailer travels in base64, the message percent-encoded.
    assert sum(len(name) + len(value) * 4 // 3 for name, value in wire.trailers) + 3 * len(wire.message.encode()) < 8192
    for name, value in wire.trailers:
        if isinstance(value, str):
            assert all(" " <= c <= "~" for c in value), name
    assert type(grpc_status.decode(wire.code, wire.message, wire.trailers)) is type(error)


@given(st.binary(max_size=200))
def test_decoding_arbitrary_status_details_never_raises(details: bytes) -> None:
    trailers: list[tuple[str, str | bytes]] = [
        (grpc_status.REASON_TRAILER, "NO_LEADER"),
        (grpc_status.DETAILS_TRAILER, details),
    ]
    assert isinstance(grpc_status.decode("UNAVAILABLE", "", trailers), errors.NoLeader)
