"""Every error class has a message and an exit code."""

from __future__ import annotations

import pytest

from raftmq.cli import exit_codes
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.config import ConfigError
from raftmq.errors import (
    AlreadyExists,
    DataLoss,
    DeadlineExceeded,
    InternalError,
    InvalidArgument,
    LeadershipLost,
    NoLeader,
    NotEnoughReplicas,
    Outcome,
    Overloaded,
    QueueFull,
    RaftmqError,
    StorageFull,
    UnknownTopic,
)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NoLeader("x"), ExitCode.UNAVAILABLE),
        (NotEnoughReplicas("x"), ExitCode.UNAVAILABLE),
        (DeadlineExceeded("x"), ExitCode.UNAVAILABLE),
        (Overloaded("x"), ExitCode.UNAVAILABLE),
        (StorageFull("x"), ExitCode.UNAVAILABLE),
        (QueueFull("x"), ExitCode.UNAVAILABLE),
        (UnknownTopic("x"), ExitCode.REFUSED),
        (AlreadyExists("x"), ExitCode.REFUSED),
        (InvalidArgument("x"), ExitCode.REFUSED),
        (DataLoss("x"), ExitCode.FAILED),
        (InternalError("x"), ExitCode.FAILED),
        (ConfigError("cluster.yml", ["x"]), ExitCode.USAGE),
        (CommandError("x", code=ExitCode.USAGE), ExitCode.USAGE),
        (ValueError("x"), ExitCode.FAILED),
    ],
)
def test_each_error_maps_to_its_exit_code(error: Exception, code: ExitCode) -> None:
    assert exit_codes.explain(error).code is code


def test_invalid_argument_message_names_the_field_once() -> None:
    nameless = InvalidArgument("is neither this nor that", field="settings.fair_by")
    named = InvalidArgument("attempts_max is 0", field="settings.attempts_max")
    assert exit_codes.explain(nameless).message == "INVALID_ARGUMENT: settings.fair_by: is neither this nor that"
    assert exit_codes.explain(named).message == "INVALID_ARGUMENT: attempts_max is 0"


def test_error_message_says_whether_the_request_may_have_succeeded() -> None:
    assert exit_codes.explain(NoLeader("none")).message == "NO_LEADER: none"
    assert (
        exit_codes.explain(LeadershipLost("gone")).message == "LEADERSHIP_LOST: gone (the request may have succeeded)"
    )
    applied = DeadlineExceeded("late", outcome=Outcome.APPLIED)
    assert exit_codes.explain(applied).message == "DEADLINE_EXCEEDED: late (it has happened)"


def test_cli_hint_for_a_timeout_is_the_hint_for_the_last_error_before_the_timeout() -> None:
    late = DeadlineExceeded("late", metadata={"last_reason": QueueFull.reason})
    assert (
        exit_codes.explain(late).hint
        == exit_codes.explain(QueueFull("x")).hint
        != exit_codes.explain(DeadlineExceeded("x")).hint
    )


def test_unexpected_exception_suggests_raftmq_debug() -> None:
    explanation = exit_codes.explain(ZeroDivisionError("division by zero"))
    assert explanation.message == "ZeroDivisionError: division by zero"
    assert "RAFTMQ_DEBUG=1" in explanation.hint


@pytest.mark.parametrize("cls", [cls for _, cls in sorted(RaftmqError.by_reason.items())])
def test_every_error_class_has_a_cli_message_and_exit_code(cls: type[RaftmqError]) -> None:
    explanation = exit_codes.explain(cls("x"))
    assert explanation.message.startswith(f"{cls.reason}: x")
    assert explanation.code in (ExitCode.FAILED, ExitCode.UNAVAILABLE, ExitCode.REFUSED)
