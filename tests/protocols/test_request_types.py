"""The generated request types are current, and each AMQP handler is annotated with the type of its method."""

from __future__ import annotations

from raftmq.protocols.amqp.connections.channel import Channel
from raftmq.protocols.amqp.wire.methods import METHODS
from tools.request_types import class_name, generated


def test_generated_request_types_are_up_to_date() -> None:
    for path, text in generated().items():
        assert path.read_text(encoding="utf-8") == text, "run: python -m tools.request_types"


def test_each_amqp_method_handler_is_annotated_with_the_request_type_of_its_method() -> None:
    for name, handler in Channel._HANDLERS.items():
        assert name in METHODS
        assert next(iter(handler.__annotations__.values())) in ("object", f"request_types.{class_name(name)}")
